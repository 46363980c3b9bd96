"""What the spec declares, and what its loader refuses.

Every mistake gets one line of error with the file, the line, the cause and the fix.
"""

from __future__ import annotations

import itertools
import re
from pathlib import Path
from typing import NamedTuple

import pytest
from builders.protocol_pages import COMMAND, documents, write_docs
from builders.state_svg import svg

from kvpoll import sim
from kvpoll.reports.diagrams import mermaid
from kvpoll.spec.protocol import SPEC, Profile, Protocol, load, parse, with_profiles
from kvpoll.spec.source import BadInput, Source, nearest
from kvpoll.spec.vocabulary import POLL_NUMBERS, TERMINAL_POLLS, UNPOLLED
from kvpoll.statemachine import STARTS, Machine, Machines

TEXT = (SPEC / "protocol.toml").read_text(encoding="utf-8")
ROOT = Path(__file__).resolve().parents[3]
REFERENCE = load().profile("reference")


def changed(old: str, new: str, after: str = "") -> tuple[str, int]:
    """Replace the first ``old`` after ``after`` in the spec. Return the text and the line."""
    begin = TEXT.index(old, TEXT.index(after))
    return TEXT[:begin] + new + TEXT[begin + len(old) :], TEXT.count("\n", 0, begin) + 1


def refusal(text: str) -> str:
    with pytest.raises(BadInput) as refused:
        parse(Source("protocol.toml", text))
    assert "\n" not in str(refused.value)
    return str(refused.value)


# --- the bundled files ----------------------------------------------------------------------------


def test_every_machine_can_be_made_under_every_profile() -> None:
    assert {"reference", "sglang-0.5.23", "before-sglang-24772"} <= load().profiles.keys()
    for profile in load().profiles.values():
        assert Machines(load(), profile).router.role is profile.roles["router"]


def test_every_defect_can_stand_alone() -> None:
    """None needs another, so a user may add it to any profile that does not contradict it."""
    for name, defect in load().defects.items():
        alone = load().profile(f"reference+{name}")
        assert alone.digest != REFERENCE.digest, f"{name} changes nothing"
        assert defect.title
        assert defect.source
        Machines(load(), alone)


def test_the_states_of_a_room_are_poll_values() -> None:
    for name in ("sender", "receiver"):
        role = REFERENCE.roles[name]
        assert set(role.states) <= POLL_NUMBERS.keys() | UNPOLLED
        assert set(role.terminal) == TERMINAL_POLLS


ADDED_DEFECTS = {
    "before-sglang-21299": 1,
    "after-sglang-21299": 0,
    "before-sglang-22901": 1,
    "after-sglang-22901": 0,
    "before-sglang-24772": 1,
    "after-sglang-24772": 0,
    "before-sglang-25125": 1,
    "after-sglang-25125": 0,
    "before-sglang-27028": 1,
    "after-sglang-27028": 1,
}
"""The profile of a race -> how many defects it has that SGLang 0.5.23 lacks."""


@pytest.mark.parametrize(("name", "added_count"), ADDED_DEFECTS.items())
def test_the_profile_of_a_race_differs_from_sglang_only_in_its_own_defect(
    name: str, added_count: int
) -> None:
    """Any other defect of SGLang that it leaves out needs a stated reason."""
    of_sglang = {defect.name for defect in load().profile("sglang-0.5.23").defects}
    profile = load().profiles[name]
    own = {defect.name for defect in profile.defects}
    assert len(own - of_sglang) == added_count
    assert of_sglang - own == profile.without.keys()
    assert all(profile.without.values())


def test_every_profile_of_a_race_is_compared_with_sglang() -> None:
    of_races = {name for name in load().profiles if name.startswith(("before-", "after-"))}
    assert of_races == ADDED_DEFECTS.keys()


def test_every_timeout_and_limit_is_read_by_some_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """A setting that nothing reads would be accepted and documented, and have no effect."""
    read = set[str]()
    number = Profile.number

    def recording(profile: Profile, name: str) -> float:
        read.add(name)
        return number(profile, name)

    monkeypatch.setattr(Profile, "number", recording)
    request = {"at_s": 1.0, "input_tokens": 512, "output_tokens": 2, "room": 7}
    one_request = {"workload": {"kind": "requests", "requests": [request]}}
    late = {"kind": "write_late", "target": "P0", "share": 1.0, "late_s": 3.0, "for_s": 1.2}
    abort = {"kind": "decode_abort", "share": 1.0, "after_s": 0.5, "for_s": 1.2}
    reused_room = {
        "workload": {"kind": "requests", "requests": [request, request | {"at_s": 1.6}]},
        "fault": [late, abort],
    }
    sim.run("main", minutes=0.5)
    sim.run("unheard-request")
    sim.run(one_request, values={"transfer": "pull"})
    sim.run(reused_room, adapter="sglang")
    sim.run(reused_room | {"topology": {"transport": "nixl"}})
    for kind in ("rank_crash", "false_suspicion"):
        sim.run(
            one_request | {"fault": [{"kind": kind, "target": "P0", "at_s": 1.01, "for_s": 20}]}
        )
    assert load().numbers.keys() - read == set()


# --- labels ---------------------------------------------------------------------------------------


def test_a_label_names_a_profile_and_all_that_is_changed_in_it() -> None:
    profile = load().profile(
        "reference+waiting_timeout_s=30,set-up-overwrites-failed,dp_lookup=query"
    )
    assert profile.name == "reference+set-up-overwrites-failed,dp_lookup=query,waiting_timeout_s=30"
    assert profile["dp_lookup"] == "query"
    assert profile.number("waiting_timeout_s") == 30.0
    assert [defect.name for defect in profile.defects] == ["set-up-overwrites-failed"]
    assert load().profile(profile.name).digest == profile.digest
    assert load().profile("reference+dp_lookup=derive").name == "reference", "nothing is changed"


@pytest.mark.parametrize(
    ("label", "cause"),
    [
        ("sglang-0.5.32", "unknown profile 'sglang-0.5.32' (did you mean 'sglang-0.5.23'?)"),
        (
            "reference+set-up-overwrite",
            "unknown defect 'set-up-overwrite' (did you mean 'set-up-overwrites-failed'?)",
        ),
        (
            "reference+dp_lokup=query",
            "unknown decision or number 'dp_lokup' (did you mean 'dp_lookup'?)",
        ),
        ("reference+dp_lookup=ask", "dp_lookup cannot be 'ask' (valid: derive, query)"),
        ("reference+drain_timeout_s=-5", "drain_timeout_s must be a non-negative number, got '-5'"),
        (
            "reference+drain_timeout_s=5 s",
            "drain_timeout_s must be a non-negative number, got '5 s'",
        ),
    ],
)
def test_a_label_with_an_unknown_name_or_a_bad_value_is_refused(label: str, cause: str) -> None:
    with pytest.raises(BadInput) as refused:
        load().profile(label)
    assert str(refused.value) == cause


def test_timeouts_in_the_wrong_relation_are_refused_with_the_invariant_at_risk() -> None:
    """With these, prefill would give up on a decode that still waits for memory."""
    with pytest.raises(BadInput) as refused:
        load().sound(load().profile("reference+admission_timeout_s=200"))
    assert str(refused.value) == (
        "admission_timeout_s (200) must be less than bootstrap_timeout_s (120); "
        "lower the first or raise the second. Otherwise L7 (honest-timer) can break: "
        "A timeout starts only once the peer that it blames is able to act."
    )


def test_a_defects_timeout_in_the_wrong_relation_is_named_on_its_line() -> None:
    mine = with_defect("[numbers]\nadmission_timeout_s = 200")
    with pytest.raises(BadInput, match=r"^mine.toml:3: admission_timeout_s \(200\) must be less"):
        mine.sound(mine.profile("reference+mine"))


def test_a_limit_is_waived_for_a_profile_that_breaks_its_invariant_anyway() -> None:
    with pytest.raises(BadInput, match=r"\(30 \+ 5 = 35\) must be .* \(15 \* 1 = 15\).* L4"):
        load().sound(load().profile("reference+topology_attempts=15"))
    sglang = load().sound(load().profile("sglang-0.5.23"))
    assert sglang.number("topology_attempts") == 15


# --- defects --------------------------------------------------------------------------------------


def with_defect(rows: str, name: str = "mine", protocol: Protocol | None = None) -> Protocol:
    known = protocol or load()
    return known.with_defects(
        [known.read_defect(Source(f"{name}.toml", f'title = "{name}"\n{rows}'))]
    )


KEEPS_THE_OTHER_LEG = """
[router]
LegFailed = [
  "- Waiting -> Answered because detail: AnswerClient(failed), CancelLeg(other_leg)",
  "+ Waiting -> Answered because detail: AnswerClient(failed)  # nobody cancels the other leg",
]
"""


def test_a_defect_changes_a_step_and_leaves_the_reference_as_it_was() -> None:
    protocol = with_defect(KEEPS_THE_OTHER_LEG)
    leg_fails = (STARTS["router"], "LegFailed", ("prefill", "why"))
    _, actions = Machine("router", protocol.profile("reference+mine")).step(*leg_fails)
    assert actions == (("AnswerClient", "failed"),)
    _, actions = Machine("router", protocol.profile("reference")).step(*leg_fails)
    assert actions == (("AnswerClient", "failed"), ("CancelLeg", "decode"))


def test_a_new_row_replaces_a_removed_one_or_else_comes_first() -> None:
    protocol = with_defect("""
[sender]
PeerAborted = [
  "+ Failed if abort_was_asked ignored",
  "- Failed if no_write_outstanding: note_abort, AcknowledgeAbort(peer)",
  "+ Failed if not no_write_outstanding: AcknowledgeAbort(peer)",
]
Cleared = ["+ Failed ignored"]
""")
    sender = protocol.profile("reference+mine").roles["sender"]
    rows = [str(row) for row in sender.rows("Failed", "PeerAborted")]
    assert rows == [
        " if abort_was_asked ignored",
        " if not no_write_outstanding: AcknowledgeAbort(peer)",
        ": note_abort",
    ]
    assert [str(row) for row in sender.rows("Failed", "Cleared")] == [" ignored"], (
        "the former rows are unreachable"
    )
    assert sender.rows("Success", "PeerAborted") == REFERENCE.roles["sender"].rows(
        "Success", "PeerAborted"
    )


# The case, the defect's text, the line of the error, and its cause.
DEFECTS = [
    ("role", "[recever]", 2, "unknown key or role 'recever' (did you mean 'receiver'?)"),
    ("key", 'brakes = ["S1"]', 2, "unknown key or role 'brakes' (did you mean 'breaks'?)"),
    ("fact", "[router]\nClientLeaves = []", 3, "unknown key 'ClientLeaves' (did you mean 'ClientLeft'?)"),
    ("invariant", 'breaks = ["S31"]', 2, "unknown invariant 'S31' (did you mean 'S3'?)"),
    ("state", '[router]\nClientLeft = ["+ Wating ignored"]', 3, "unknown state 'Wating' (did you mean 'Waiting'?)"),
    (
        "action", '[router]\nClientLeft = ["+ Waiting: AnswrClient"]', 3,
        "unknown action 'AnswrClient' (did you mean 'AnswerClient'?)",
    ),
    ("sign", '[router]\nClientLeft = ["Waiting ignored"]', 3, "a defect row must begin with + or -"),
    ("decision", 'decisions = { helth = "process_alive" }', 2, "unknown decision or number 'helth' (did you mean 'health'?)"),
    ("answer", 'decisions = { health = "alive" }', 2, "health cannot be 'alive' (did you mean 'process_alive'?)"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("text", "line", "cause"), [case[1:] for case in DEFECTS], ids=[case[0] for case in DEFECTS]
)
def test_a_mistake_in_a_defect_is_named_on_its_line(text: str, line: int, cause: str) -> None:
    with pytest.raises(BadInput) as refused:
        with_defect(text)
    assert str(refused.value) == f"mine.toml:{line}: {cause}"


TAKEN_OUT = '"- Waiting -> Answered because detail: AnswerClient(failed), CancelLeg(other_leg)"'


@pytest.mark.parametrize(
    ("rows", "error"),
    [
        ('"- Waiting -> Answered: CancelLeg"', "mine.toml:3: Waiting has no such row on LegFailed"),
        (
            TAKEN_OUT,
            "mine.toml:2: role 'router': no row handles LegFailed in Waiting; add a row, or mark it ignored or illegal",
        ),
        (
            f'{TAKEN_OUT}, "+ Waiting ignored"',
            "mine.toml:3: Waiting has no such row on LegFailed any more: contradicts defect 'other' (other.toml:5)",
        ),
        ('"+ Waiting ignored"', "mine.toml:3: contradicts defect 'other' (other.toml:6)"),
        (
            '"+ Waiting ignored", "+ Waiting: CancelLeg"',
            "mine.toml:3: unreachable in Waiting: a row above it has no guards",
        ),
    ],
)
def test_defects_that_contradict_the_protocol_or_each_other_are_both_named(
    rows: str, error: str
) -> None:
    protocol = with_defect(
        f"[router]\nLegFailed = [{rows}]", protocol=with_defect(KEEPS_THE_OTHER_LEG, "other")
    )
    with pytest.raises(BadInput) as refused:
        protocol.profile("reference+other,mine" if "other" in error else "reference+mine")
    assert str(refused.value) == error


def test_two_defects_that_set_one_timeout_differently_contradict_each_other() -> None:
    protocol = with_defect("numbers = { drain_timeout_s = 7 }")
    protocol = with_defect("numbers = { drain_timeout_s = 8 }", "other", protocol)
    with pytest.raises(BadInput) as refused:
        protocol.profile("reference+mine,other")
    assert (
        str(refused.value)
        == "other.toml:2: drain_timeout_s contradicts defect 'mine' (mine.toml:2)"
    )


def test_a_defect_cannot_take_the_name_of_another() -> None:
    with pytest.raises(
        BadInput,
        match=r"^health-says-alive.toml:1: defect 'health-says-alive' is already defined \(/",
    ):
        with_defect("", "health-says-alive")


# --- profiles -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        ('base = "refrence"', "2: unknown profile 'refrence' (did you mean 'reference'?)"),
        (
            'defects = ["set-up"]',
            "2: unknown defect 'set-up' (did you mean 'set-up-overwrites-failed'?)",
        ),
        (
            "numbers = { drain_s = 3 }",
            "1: unknown decision or number 'drain_s' (did you mean 'drain_timeout_s'?)",
        ),
        ('without = { set-up = "why" }', "2: unknown defect of the base 'set-up' (valid: )"),
    ],
)
def test_a_mistake_in_a_profile_is_named_on_its_line(entry: str, cause: str) -> None:
    with pytest.raises(BadInput) as refused:
        with_profiles(load(), Source("profiles.toml", f'[mine]\n{entry}\ntitle = "mine"'))
    assert str(refused.value).startswith(f"profiles.toml:{cause}")


# --- mistakes in the protocol ---------------------------------------------------------------------

SENDER = "[role.sender]"
ROUTER = "[role.router]"

# The case, the correct text, the mistake, the header that they follow, and the error's cause.
ON_THE_LINE = [
    ("section", "[bounds]", "[bound]", "", "unknown key 'bound' (did you mean 'bounds'?)"),
    ("poll", "[poll]", "[poll]\nOdd = 7", "", f"the poll values must match the engines': {POLL_NUMBERS}"),
    ("state left", '"Transferring -> Failed', '"Transfering -> Failed', SENDER, "unknown state 'Transfering' (did you mean 'Transferring'?)"),
    ("state reached", "-> Failed because transfer", "-> Fialed because transfer", SENDER, "unknown state 'Fialed' (did you mean 'Failed'?)"),
    ("lease", "Success with Exposed", "Success with Exposd", SENDER, "unknown state 'Exposd' (did you mean 'Exposed'?)"),
    ("action", "NotifyDecode(Success)", "NotifDecode(Success)", SENDER, "unknown action 'NotifDecode' (did you mean 'NotifyDecode'?)"),
    ("no row", "Waiting -> Answered", "Waiting => Answered", ROUTER, "'Waiting => Answered: AnswerClient(ok)' is not a valid row; write "),
    ("no effect", '"Answered ignored"', '"Answered"', ROUTER, "'Answered' is not a valid row; write "),
    ("out of reach", '"Answered ignored"', '"Waiting ignored"', ROUTER, "unreachable in Waiting: a row above it has no guards"),
    ("a pair elsewhere", "Unreserved -> Reserved", "Failed with Unreserved -> Released", SENDER, "'Poll with Lease' is a row of `pairs`, and only there"),
    ("a pair that rests", "Failed with Exposed -> Draining", "Failed with Exposed ignored", SENDER, "a row of pairs must lead to another state"),
    ("number", "value = 5, says", 'value = "5", says', "", "`value` must be a non-negative number, got '5'"),
    ("bound", "recover_s = 60", "recover_s = -60", "", "`recover_s` must be a non-negative number, got -60"),
    ("limit", "< bootstrap_timeout_s", "< bootstrap_s", "[limits]", "unknown number 'bootstrap_s' (did you mean 'bootstrap_timeout_s'?)"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("old", "new", "after", "cause"),
    [case[1:] for case in ON_THE_LINE],
    ids=[case[0] for case in ON_THE_LINE],
)
def test_a_mistake_is_named_on_its_line(old: str, new: str, after: str, cause: str) -> None:
    text, line = changed(old, new, after)
    error = refusal(text)
    assert error.startswith(f"protocol.toml:{line}: {cause}"), error


def test_a_fact_that_no_row_handles_in_some_state_is_refused() -> None:
    text, _ = changed(
        '"Absent, Announced, Success', '"Announced, Success', "[role.sender.AbortRequested]"
    )
    error = "role 'sender': no row handles AbortRequested in Absent; add a row, or mark it ignored or illegal"
    assert refusal(text).endswith(error)
    text, _ = changed('"Unknown, Known -> Known', '"Unknown, Known if rank_is_known -> Known')
    assert "no row handles DpRankRegistered in Unknown when no guard holds" in refusal(text)


def test_an_unreachable_state_is_refused() -> None:
    text = TEXT.replace(
        'states = ["Waiting", "Answered"]', 'states = ["Waiting", "Answered", "Limbo"]'
    )
    text = text.replace('"Answered ignored"', '"Answered, Limbo ignored"')
    assert refusal(text).endswith("role 'router': no row ever leads to state 'Limbo'")


def test_an_exit_from_a_terminal_state_is_refused() -> None:
    text, line = changed('"Answered ignored"', '"Answered -> Waiting"', ROUTER)
    assert refusal(text).endswith(
        f"terminal state 'Answered' has an exit to 'Waiting' (protocol.toml:{line})"
    )


@pytest.mark.parametrize(
    ("old", "new", "kind"),
    [("was_last_write", "was_last_rite", "guard"), ("uncount_write", "discount_write", "update")],
)
def test_a_machine_refuses_a_word_that_no_code_implements(old: str, new: str, kind: str) -> None:
    text, line = changed(old, new, SENDER)
    error = rf"^protocol.toml:{line}: unknown {kind} '{new}' \(did you mean"
    with pytest.raises(BadInput, match=error):
        Machine("sender", parse(Source("protocol.toml", text)).profile("reference"))


NEW_DECISION = '[decision.mood]\nasks = "?"\ngood = "1"\nbad = "2"\n'


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("[numbers]", f"{NEW_DECISION}[numbers]", "carries out mood = 'bad'"),
        ("stops_scheduler =", "ends_scheduler =", "lacks the answer 'stops_scheduler'"),
    ],
    ids=["a new decision", "a renamed answer"],
)
def test_the_machines_refuse_decisions_that_differ_from_the_code(
    old: str, new: str, cause: str
) -> None:
    text, _ = changed(old, new)
    protocol = parse(Source("protocol.toml", text))
    with pytest.raises(BadInput, match=cause):
        Machines(protocol, protocol.profile("reference"))


# --- files that are not TOML ----------------------------------------------------------------------


def test_toml_that_does_not_parse_names_its_line() -> None:
    text, line = changed('title = "', "title = ", SENDER)
    assert refusal(text).startswith(f"protocol.toml:{line}: not valid TOML: ")
    assert refusal('[role.sender]\nstates = ["Absent",\n').startswith(
        "protocol.toml:3: not valid TOML: "
    )


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match="cannot be read: No such file or directory; check the path"):
        Source(tmp_path / "gone.toml")


def test_a_binary_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "binary.toml").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(BadInput, match=":1: is not UTF-8 text; save it as UTF-8"):
        Source(tmp_path / "binary.toml")


def test_nearest_lists_up_to_twelve_valid_names_when_nothing_is_close() -> None:
    assert nearest("zzz", ["b", "a"]) == " (valid: a, b)"
    thirteen_names = map(str, range(13))
    assert nearest("zzz", thirteen_names) == " (valid: 0, 1, 10, 11, 12, 2, 3, 4, 5, 6, 7, 8, ...)"


# --- pages that show the spec ---------------------------------------------------------------------


def test_a_comment_changes_no_digest_and_a_row_does() -> None:
    """Committed results belong to the tables, not to their text."""
    text, _ = changed("# nobody else knows the addresses", "# another reason")
    commented = parse(Source("protocol.toml", f"# new\n{text}"))
    assert commented.profile("reference").digest == REFERENCE.digest
    text, _ = changed("uncount_write, CancelDeadline(transfer), ", "uncount_write, ", SENDER)
    assert parse(Source("protocol.toml", text)).profile("reference").digest != REFERENCE.digest


def test_generated_pages_are_fresh_and_none_is_left_over(tmp_path: Path) -> None:
    pages = documents(load())
    for name, text in pages.items():
        assert (ROOT / name).read_text(encoding="utf-8") == text, f"{name} is stale: run {COMMAND}"
    found = {f"docs/diagrams/{path.name}" for path in (ROOT / "docs" / "diagrams").iterdir()}
    assert found == {name for name in pages if name.startswith("docs/diagrams/")}
    assert {path.relative_to(tmp_path).as_posix() for path in write_docs(tmp_path)} == pages.keys()


def test_pictures_follow_the_profile() -> None:
    sglang = load().profile("sglang-0.5.23").roles["router"]
    assert mermaid(REFERENCE.roles["router"]).splitlines() == [
        "stateDiagram-v2",
        "  direction LR",
        '  state "Waiting" as Waiting',
        '  state "Answered" as Answered',
        "  Waiting --> Answered: DecodeAnswered<br/>LegFailed<br/>ClientLeft",
        "  [*] --> Waiting",
    ]
    assert "Waiting --> HalfFailed: LegFailed\n" in mermaid(sglang)
    assert ">HalfFailed<" in svg(sglang, "sglang")


LETTER_WIDTH = 0.61
"""The widest that a monospaced letter is, as a share of its font size."""

LINE_HEIGHT = 11
SVG_TEXT = re.compile(r'<text x="(\d+)" y="(\d+)" [^>]*size="(\d+)"[^>]*>([^<]+)<')


class TextBox(NamedTuple):
    y: int
    left: int
    right: float

    def overlaps(self, other: TextBox) -> bool:
        is_on_one_line = abs(self.y - other.y) < LINE_HEIGHT
        return is_on_one_line and other.left < self.right and self.left < other.right


def text_boxes(picture: str) -> list[TextBox]:
    return [
        TextBox(int(y), int(x), int(x) + len(text) * int(size) * LETTER_WIDTH)
        for x, y, size, text in SVG_TEXT.findall(picture)
    ]


def test_texts_of_a_picture_never_overlap() -> None:
    for profile in load().profiles.values():
        for role in profile.roles.values():
            boxes = text_boxes(svg(role, profile.name))
            assert len(boxes) > len(role.states) / 2
            pairs = itertools.combinations(boxes, 2)
            overlapping = [(one, other) for one, other in pairs if one.overlaps(other)]
            assert overlapping == [], (role.name, profile.name)


def test_a_protocol_file_gets_the_bundled_attempts_and_endings_unless_it_has_its_own() -> None:
    """The files of earlier releases have neither."""
    assert "[role.ending]" not in TEXT
    assert parse(Source("mine.toml", TEXT)).roles["ending"] == REFERENCE.roles["ending"]

    bundled = (SPEC / "endings.toml").read_text(encoding="utf-8")
    table = bundled[bundled.index("[role.ending]") :]
    own_table = table.replace("Listed: KeepListed", "Listed ignored")
    ending = parse(Source("mine.toml", TEXT + own_table)).roles["ending"]
    assert [row.end for row in ending.rows("Listed", "ListingDue")] == ["ignored"]


def test_a_limit_stays_waived_beside_a_defect_that_no_longer_lists_its_invariant() -> None:
    profile = load().profile("reference+routes-outlive-their-process,topology_attempts=3")
    assert load().sound(profile) is profile
