"""A defect that was written for a release still opens, also after rows have been edited."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.edited_tables import RowEdit, load_edited, rows_with
from support.release_source import COMMITS, unpacked

from kvpoll.spec.protocol import Protocol, load
from kvpoll.spec.source import BadInput, Source
from kvpoll.statemachine.words import GUARDS, UPDATES

HERE = Path(__file__).parent
TABLES = [
    (role, table)
    for path in sorted(HERE.glob("*/tables.json"))
    for role, table in json.loads(path.read_text(encoding="utf-8")).items()
]

QUARANTINE = (
    "Draining if timer_is_drain -> Quarantined: "
    "QuarantinePages, NotifyPrefill(Abort), ArmDeadline(drain)"
)
COMPLETES = "Empty, Partial, Ready if registration_completes -> Ready: list_rank, AnswerRoute"
EXHAUSTS = "Registering -> Exhausted: ArmRetry"
IS_NEW = "Alive, Suspect, Lost if epoch_is_new -> Alive: note_epoch, DeclareReplaced"
IS_ALIVE = "Alive, Suspect, Lost -> Alive: note_epoch"

EDITS = [
    RowEdit(
        "receiver", "DeadlineReached", [QUARANTINE], [QUARANTINE.replace("QuarantinePages, ", "")]
    ),
    RowEdit(
        "registry",
        "RankRegistered",
        [COMPLETES],
        [
            "Empty, Ready if registration_completes -> Ready: list_rank, AnswerRoute",
            "Partial if registration_completes, not is_draining -> Ready: list_rank, AnswerRoute",
        ],
    ),
    RowEdit(
        "registration",
        "RegistrationFailed",
        [EXHAUSTS],
        ["Registering if not attempts_left -> Exhausted: ArmRetry", "Registering: ArmRetry"],
    ),
    RowEdit(
        "sender",
        "pairs",
        ["Failed with Exposed -> Draining"],
        ["Failed with Exposed -> Draining: CancelDeadline(transfer)"],
    ),
    RowEdit("peer", "ProbeAnswered", [IS_NEW, IS_ALIVE], [IS_ALIVE]),
]
"""One edit of each kind, all to rows that released defects quote."""


def unquotable_rows(protocol: Protocol) -> Iterator[str]:
    """Yield each released row that a defect can no longer replace, with the error."""
    distinct = dict.fromkeys(
        (role, fact, row)
        for role, table in TABLES
        for fact, rows in table["rows"].items()
        for row in rows
    )
    for role, fact, row in distinct:
        try:
            rows_with(protocol, role, fact, f"- {row}", f"+ {row}")
        except BadInput as error:
            yield f'role = "{role}", fact = "{fact}", was = ["{row}"] ({error})'


def lost_words(protocol: Protocol) -> set[str]:
    """Return the released words that a defect can no longer use."""
    lost = set()
    for role, table in TABLES:
        words = table["words"]
        for kind in words:
            lost |= set(words[kind]) - protocol.words_of(role, kind)
        lost |= set(words["guard"]) - GUARDS.keys()
        lost |= set(words["update"]) - UPDATES.keys()
    return lost


def test_a_defect_can_quote_every_released_row() -> None:
    assert TABLES
    rows = list(unquotable_rows(load()))
    remedy = "Stored defects quote these rows. Add an [[edit]] for each to spec/superseded.toml:"
    assert not rows, "\n".join([remedy, *rows])


def test_a_defect_can_use_every_released_word() -> None:
    remedy = "keep the code of these words, and their last rows in spec/superseded.toml"
    assert lost_words(load()) == set(), remedy


def test_an_edit_that_is_not_declared_is_noticed(tmp_path: Path) -> None:
    row = "Alive, Suspect -> Suspect: count_miss"
    edit = RowEdit("peer", "ProbeMissed", [row], ["Alive, Suspect: count_miss"])
    [complaint] = unquotable_rows(load_edited(tmp_path, edit, declared=False))
    assert complaint.startswith(f'role = "peer", fact = "ProbeMissed", was = ["{row}"]')


def test_the_remedy_is_named_if_a_bundled_defect_quotes_the_row(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=r"add an \[\[edit\]\] to spec/superseded\.toml"):
        load_edited(tmp_path, EDITS[0], declared=False)


def test_declared_edits_keep_every_released_row_and_word(tmp_path: Path) -> None:
    protocol = load_edited(tmp_path, *EDITS)
    assert list(unquotable_rows(protocol)) == []
    assert lost_words(protocol) == set()


def defects_in(path: Path) -> Iterator[tuple[Source, tuple[str, ...]]]:
    """Yield the defects of a defect file, scenario or counterexample that change rows."""
    text = path.read_text(encoding="utf-8")
    if not re.search(r'"[-+] [A-Z]', text):
        return
    source = Source(path.name, text)
    if "defect" in source.data:
        yield from ((source, ("defect", name)) for name in source.data["defect"])
    else:
        yield source, ()


@pytest.mark.slow
def test_every_released_defect_opens_before_and_after_edits(tmp_path_factory) -> None:
    paths = list(HERE.rglob("*.toml"))
    for commit in ("fe572e7", *COMMITS):
        release = unpacked(commit, tmp_path_factory.mktemp("release"))
        paths += release.glob("spec/defects/*.toml")
        paths += release.glob("sim/scenarios/**/*.toml")
    distinct = {path.read_bytes(): path for path in paths}
    stored = [defect for path in distinct.values() for defect in defects_in(path)]
    assert len(stored) > 50

    edited = load_edited(tmp_path_factory.mktemp("spec"), *EDITS)
    migrated_roles = set()
    for source, place in stored:
        before = load().read_defect(source, place)
        load().profile("reference").with_defects([before])
        after = edited.read_defect(source, place)
        edited.profile("reference").with_defects([after])
        migrated_roles |= {role for role in after.lines if after.lines[role] != before.lines[role]}
    assert migrated_roles == {edit.role for edit in EDITS}
