"""What a stored defect means after a row that it quotes has been edited.

The rows are those of a toy role, so that an edit of the real tables leaves these tests alone.
"""

import pytest
from support.edited_tables import RowEdit, load_edited, rows_with

from kvpoll.spec.source import BadInput, Source

TOY = """
[role.toy]
title = "a toy"
states = ["Transferring", "Success", "Failed", "Retired", "Registering", "Exhausted"]

[role.toy.WriteFailed]
says = "one row with several effects"
otherwise = "ignored"
rows = [
  "Transferring -> Failed because transfer_error: CancelDeadline(transfer), NotifyDecode(Failed)",
]

[role.toy.RegistrationFailed]
says = "several rows for one state"
otherwise = "ignored"
rows = [
  "Registering if server_was_replaced: reset_attempts, ArmRetry",
  "Registering if attempts_left: ArmRetry",
  "Registering -> Exhausted: ArmRetry",
]

[role.toy.RouteRequested]
says = "one row for several states"
otherwise = "ignored"
rows = [
  "Success, Failed: AnswerNotReady",
]

[role.toy.Other]
says = "the states and words that the other rows lack"
otherwise = "ignored"
rows = [
  "Transferring -> Success: uncount_write, SendRegistration",
  "Success -> Retired",
  "Failed -> Registering",
  "Retired -> Failed",
  "Registering -> Exhausted",
]
"""


def edited(folder, *edits):
    return load_edited(folder, *edits, roles=TOY)


FAILS = "Transferring -> Failed because transfer_error"
CANCEL = "CancelDeadline(transfer)"
NOTIFY = "NotifyDecode(Failed)"
WRITE_FAILED = f"{FAILS}: {CANCEL}, {NOTIFY}"


@pytest.mark.parametrize(
    ("now", "own", "expected"),
    [
        pytest.param(
            [f"{FAILS}: {CANCEL}, CancelDeadline(bootstrap), {NOTIFY}"],
            f"{FAILS}: {CANCEL}",
            [f"{FAILS}: {CANCEL}, CancelDeadline(bootstrap)"],
            id="a new action is added",
        ),
        pytest.param(
            [f"{FAILS}: {NOTIFY}"],
            f"{FAILS}: uncount_write, {CANCEL}, {NOTIFY}",
            [f"{FAILS}: uncount_write, {NOTIFY}"],
            id="a removed action is removed",
        ),
        pytest.param(
            [f"{FAILS}: CancelDeadline(bootstrap), AnswerDecode(Failed, peer)"],
            f"{FAILS}: {CANCEL}",
            [f"{FAILS}: CancelDeadline(bootstrap)"],
            id="the successor of an action that the defect lacks is left out",
        ),
        pytest.param(
            [f"{FAILS}: AcknowledgeAbort, {CANCEL}, {NOTIFY}"],
            f"{FAILS}: {NOTIFY}, {CANCEL}",
            [f"{FAILS}: {NOTIFY}, AcknowledgeAbort, {CANCEL}"],
            id="the defect's order stays",
        ),
        pytest.param(
            [f"{FAILS}: {NOTIFY}, {CANCEL}"],
            f"{FAILS}: {CANCEL}",
            [f"{FAILS}: {CANCEL}"],
            id="a moved action does not come back",
        ),
        pytest.param(
            [f"Transferring -> Retired because decode_lost: {CANCEL}, {NOTIFY}"],
            f"{FAILS}: {CANCEL}",
            [f"Transferring -> Retired because decode_lost: {CANCEL}"],
            id="a new target and cause are taken",
        ),
        pytest.param(
            [f"Transferring -> Retired: {CANCEL}, {NOTIFY}, ArmDeadline(tombstone)"],
            f"Transferring -> Success: {CANCEL}",
            [f"Transferring -> Success: {CANCEL}"],
            id="the defect's target wins, with its effects",
        ),
        pytest.param(
            [f"{FAILS}: {NOTIFY}"],
            "Transferring ignored",
            ["Transferring ignored"],
            id="ignoring stays ignoring",
        ),
        pytest.param(
            [
                f"Transferring if abort_was_asked -> Failed: {CANCEL}, {NOTIFY}",
                f"{FAILS}: {NOTIFY}",
            ],
            f"{FAILS}: {CANCEL}",
            [f"Transferring if abort_was_asked -> Failed: {CANCEL}", FAILS],
            id="each part of a split row gets the defect",
        ),
        pytest.param(
            [f"{FAILS}: {CANCEL}"],
            f"{FAILS}: {CANCEL}",
            [f"{FAILS}: {CANCEL}"],
            id="the edit is the defect's own change",
        ),
    ],
)
def test_a_replaced_row_keeps_its_difference_and_gets_the_edit(tmp_path, now, own, expected):
    protocol = edited(tmp_path, RowEdit("toy", "WriteFailed", [WRITE_FAILED], now))
    rows = rows_with(protocol, "toy", "WriteFailed", f"- {WRITE_FAILED}", f"+ {own}")
    assert rows["Transferring"] == expected


RETRIES = "Registering if attempts_left: ArmRetry"
NEW_SERIES = "Registering if server_was_replaced: reset_attempts, ArmRetry"
GIVES_UP = "Registering -> Exhausted: ArmRetry"
NARROWED = "Registering if attempts_left, not server_was_replaced: ArmRetry"


@pytest.mark.parametrize(
    ("was", "now", "lines", "expected"),
    [
        pytest.param(
            [RETRIES],
            [NARROWED],
            [f"- {RETRIES}", "+ Registering if attempts_left ignored"],
            [NEW_SERIES, "Registering if attempts_left, not server_was_replaced ignored", GIVES_UP],
            id="a new guard is added",
        ),
        pytest.param(
            [RETRIES],
            [NARROWED],
            [f"- {RETRIES}", "+ Registering: ArmRetry", f"- {GIVES_UP}"],
            [NEW_SERIES, "Registering: ArmRetry"],
            id="a row without guards gets none",
        ),
        pytest.param(
            [RETRIES],
            [NARROWED],
            [f"- {RETRIES}", "+ Registering if server_was_replaced, attempts_left: ArmRetry"],
            [NEW_SERIES, "Registering if server_was_replaced, attempts_left: ArmRetry", GIVES_UP],
            id="the defect's guard wins over its opposite",
        ),
        pytest.param(
            [RETRIES],
            [NARROWED],
            [f"- {RETRIES}"],
            [NEW_SERIES, GIVES_UP],
            id="removing a row removes its successor",
        ),
        pytest.param(
            [RETRIES],
            ["Registering if attempts_left: count_attempt, ArmRetry"],
            [
                f"- {RETRIES}",
                f"- {GIVES_UP}",
                "+ Registering if attempts_left: SendRegistration",
                "+ Registering -> Exhausted",
            ],
            [
                NEW_SERIES,
                "Registering if attempts_left: count_attempt, SendRegistration",
                "Registering -> Exhausted",
            ],
            id="of several rows, only the one with those guards gets the edit",
        ),
        pytest.param(
            [RETRIES, GIVES_UP],
            [GIVES_UP],
            [f"- {RETRIES}", "+ Registering if attempts_left ignored"],
            [NEW_SERIES, "Registering if attempts_left ignored", GIVES_UP],
            id="the replacement of a removed row keeps its place",
        ),
        pytest.param(
            [RETRIES, GIVES_UP],
            [GIVES_UP],
            [f"- {RETRIES}"],
            [NEW_SERIES, GIVES_UP],
            id="removing a removed row changes nothing",
        ),
        pytest.param(
            [NEW_SERIES, RETRIES],
            ["Registering if attempts_left: reset_attempts, ArmRetry"],
            [f"- {RETRIES}", "+ Registering if attempts_left ignored"],
            [NEW_SERIES, "Registering if attempts_left ignored", GIVES_UP],
            id="merged rows come back",
        ),
    ],
)
def test_guards_and_places_after_an_edit(tmp_path, was, now, lines, expected):
    protocol = edited(tmp_path, RowEdit("toy", "RegistrationFailed", was, now))
    rows = rows_with(protocol, "toy", "RegistrationFailed", *lines)
    assert rows["Registering"] == expected


def test_each_state_of_a_row_follows_its_own_edit(tmp_path):
    was = "Success, Failed: AnswerNotReady"
    now = ["Success: AnswerNotReady", "Failed: AnswerUnknownRank"]
    protocol = edited(tmp_path, RowEdit("toy", "RouteRequested", [was], now))
    own = "+ Success, Failed -> Retired: AnswerNotReady"
    rows = rows_with(protocol, "toy", "RouteRequested", f"- {was}", own)
    assert rows["Success"] == ["Success -> Retired: AnswerNotReady"]
    assert rows["Failed"] == ["Failed -> Retired: AnswerUnknownRank"]


def test_edits_of_one_row_add_up(tmp_path):
    second = f"{FAILS}: uncount_write, {CANCEL}, {NOTIFY}"
    third = f"{second}, AcknowledgeAbort"
    protocol = edited(
        tmp_path,
        RowEdit("toy", "WriteFailed", [WRITE_FAILED], [second]),
        RowEdit("toy", "WriteFailed", [second], [third]),
    )
    for quoted in (WRITE_FAILED, second, third):
        own = quoted.replace(f", {NOTIFY}", "")
        rows = rows_with(protocol, "toy", "WriteFailed", f"- {quoted}", f"+ {own}")
        assert rows["Transferring"] == [f"{FAILS}: uncount_write, {CANCEL}, AcknowledgeAbort"]


def test_a_row_that_comes_back_leaves_a_later_edit_of_its_neighbour(tmp_path):
    resets = "Registering -> Exhausted: reset_attempts, ArmRetry"
    protocol = edited(
        tmp_path,
        RowEdit("toy", "RegistrationFailed", [RETRIES, GIVES_UP], [GIVES_UP]),
        RowEdit("toy", "RegistrationFailed", [GIVES_UP], [resets]),
    )
    own = "Registering if attempts_left ignored"
    rows = rows_with(protocol, "toy", "RegistrationFailed", f"- {RETRIES}", f"+ {own}")
    assert rows["Registering"] == [NEW_SERIES, own, resets]


def test_a_row_comes_back_although_another_defect_has_replaced_the_row_below(tmp_path):
    protocol = edited(
        tmp_path, RowEdit("toy", "RegistrationFailed", [RETRIES, GIVES_UP], [GIVES_UP])
    )
    changes = {
        "first": (GIVES_UP, "Registering -> Exhausted"),
        "second": (RETRIES, "Registering if attempts_left ignored"),
    }
    profile = protocol.profile("reference")
    for name, (old, new) in changes.items():
        text = f'title = "{name}"\ntoy.RegistrationFailed = ["- {old}", "+ {new}"]'
        profile = profile.with_defects([protocol.read_defect(Source(f"{name}.toml", text))])
    rows = profile.roles["toy"].rows("Registering", "RegistrationFailed")
    assert [row.defect for row in rows] == ["", "second", "first"]


def test_a_word_stays_usable_after_its_last_row(tmp_path):
    edit = RowEdit("toy", "RegistrationFailed", [RETRIES, GIVES_UP], [GIVES_UP])
    own = "Exhausted if attempts_left ignored"
    rows = rows_with(edited(tmp_path, edit), "toy", "RegistrationFailed", f"+ {own}")
    assert rows["Exhausted"][0] == own


def test_a_row_that_never_existed_is_still_refused(tmp_path):
    with pytest.raises(BadInput, match=r"mine\.toml:3: Transferring has no such row"):
        rows_with(edited(tmp_path), "toy", "WriteFailed", f"- {FAILS}")


def test_a_removed_row_must_be_declared_with_the_row_below(tmp_path):
    edit = RowEdit("toy", "RegistrationFailed", [RETRIES], [])
    with pytest.raises(BadInput, match=r"superseded\.toml:\d+: .* add the row below it"):
        edited(tmp_path, edit)
