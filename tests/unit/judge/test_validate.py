"""`kvpoll validate` on traces of kvpoll: what a profile explains, what it does not, and what is no
trace at all.
"""

from __future__ import annotations

import gc
import gzip
import io
import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvpoll.cli import main
from kvpoll.judge import Verdict, judge
from kvpoll.judge import trace as trace_file
from kvpoll.judge.rooms import BITS_MAX
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import load

PROTOCOL = load()
Objects = list[dict[str, Any]]


def recording(scenario: str, label: str) -> Objects:
    """The trace of a run of seed 0: its header and its events, as objects."""
    loaded = load_scenario(find(scenario), PROTOCOL)
    said = next(said for said in loaded.expectations if said.profile.name == label)
    file = io.StringIO()
    Run(PROTOCOL, loaded, said.profile, 0, trace=file)()
    return [json.loads(line) for line in file.getvalue().splitlines()]


REFERENCE = recording("happy", "reference")
DEFECTIVE = recording("sglang-24772", "before-sglang-24772")


def copied(objects: Objects) -> Objects:
    copy: Objects = json.loads(json.dumps(objects))
    return copy


def verdict(objects: Objects, profile: str = "reference") -> Verdict:
    """The verdict on a trace with these lines, which errors call "trace"."""
    with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as file:
        file.writelines(f"{json.dumps(each)}\n" for each in objects)
        file.flush()
        trace = trace_file.Trace(file.name)
        trace.name = "trace"
        return judge(trace, PROTOCOL, PROTOCOL.profile(profile))


def line_of(objects: Objects, **fields: Any) -> int:
    """Line of the first event with these fields; as an index, it is one less."""
    return next(
        number
        for number, each in enumerate(objects, start=1)
        if all(each.get(name) == value for name, value in fields.items())
    )


# -- what is explained, and what is not


def test_a_trace_is_explained_by_its_own_profile() -> None:
    judged = verdict(REFERENCE)
    assert judged.holds and judged.lines == len(REFERENCE) and not judged.notes
    assert judged.steps == sum(each.get("event") == "Stepped" for each in REFERENCE)
    assert verdict(DEFECTIVE, "before-sglang-24772").first is None


def test_the_mended_profile_names_the_step_of_the_old_defect() -> None:
    """sglang#24772: a receiver whose set-up had failed was set to WaitingForInput all the same."""
    judged = verdict(DEFECTIVE, "after-sglang-24772")
    found = judged.first
    assert found is not None and judged.unexplained == 1
    assert judged.line == line_of(DEFECTIVE, fact="SetupFinished", poll_before="Failed")
    assert (
        found.event.startswith("D0 SetupFinished, room ")
        and "Failed/Unreserved -> WaitingForInput" in found.event
    )
    assert found.before == "Failed/Unreserved (route_refused)"
    assert found.allowed[0] == "SetupFinished is ignored in Failed/Unreserved (route_refused)"
    assert found.explained_by == ("before-sglang-24772",)
    assert set(judged.broken) == {"S3"}
    assert judged.broken["S3"].line == judged.line


Spoil = Callable[[Objects, int], object]


def spoil_field(name: str, value: Any) -> Spoil:
    return lambda objects, at: objects[at].__setitem__(name, value)


SPOILED: dict[str, tuple[dict[str, Any], Spoil, int]] = {
    "a step is missing": (
        {"fact": "RequestOpened", "role": "receiver"},
        lambda objects, at: objects.pop(at),
        1,
    ),
    "a step happens twice": (
        {"fact": "SetupFinished"},
        lambda objects, at: objects.insert(at, objects[at]),
        1,
    ),
    "another poll": (
        {"fact": "DestinationRegistered"},
        spoil_field("poll_after", "Transferring"),
        0,
    ),
    "another poll before": (
        {"fact": "DestinationRegistered"},
        spoil_field("poll_before", "Success"),
        0,
    ),
    "another lease": ({"fact": "PagesReserved"}, spoil_field("lease_after", "Exposed"), 0),
    "another action": ({"fact": "RequestOpened"}, spoil_field("actions", ["ReleasePages"]), 0),
    "no action": ({"fact": "StatusReceived"}, spoil_field("actions", []), 0),
    "a cause of nothing": ({"fact": "PagesReserved"}, spoil_field("cause", "bad luck"), 0),
    "another room's identity": (
        {"fact": "PagesReserved"},
        spoil_field("incarnation", [1, 0, 0]),
        0,
    ),
    "an unknown fact": ({"fact": "PagesReserved"}, spoil_field("fact", "PagesEaten"), 0),
    "a failure reported as success": (
        {"fact": "StatusReceived"},
        spoil_field("detail", [0, "Failed"]),
        0,
    ),
    "a detail of the wrong kind": (
        {"fact": "DestinationRegistered"},
        spoil_field("detail", "all"),
        0,
    ),
    "a detail below zero": ({"fact": "DestinationRegistered"}, spoil_field("detail", [-1, 1]), 0),
    "a detail that would fill memory": (
        {"fact": "DestinationRegistered"},
        spoil_field("detail", [10**15, 1]),
        0,
    ),
    "a mask that would fill memory": (
        {"fact": "RoutesResolved"},
        spoil_field("detail", [1 << BITS_MAX, 1]),
        0,
    ),
    "no detail": ({"fact": "StatusReceived"}, spoil_field("detail", None), 0),
}


@pytest.mark.parametrize("name", SPOILED)
def test_a_spoiled_step_is_found(name: str) -> None:
    """``later``: a missing or doubled step shows at the next event of that room, at that line or
    after it.
    """
    where, spoil, later = SPOILED[name]
    objects = copied(REFERENCE)
    at = line_of(objects, event="Stepped", **where) - 1
    spoil(objects, at)
    judged = verdict(objects)
    assert judged.unexplained == 1, "the room is believed from there on"
    assert judged.line >= at + 1 and (later or judged.line == at + 1), judged.first


def test_a_trace_may_begin_under_way() -> None:
    begun = [REFERENCE[0], *REFERENCE[line_of(REFERENCE, fact="PagesReserved") - 1 :]]
    judged = verdict(begun)
    assert judged.first is None and "rooms are older than the trace" in judged.notes[0]
    started = [
        REFERENCE[0],
        *(each for each in REFERENCE if each.get("event") == "NodeStarted"),
        *begun[1:],
    ]
    assert verdict(started).first is not None, "a node that starts in the trace has no older rooms"


def test_one_rank_alone_is_judged_by_what_it_decides() -> None:
    router = [REFERENCE[0], *(each for each in REFERENCE[1:] if each["node"] == "R")]
    assert "S9" in verdict(router).broken, "nobody in this trace commits what the router reports"
    judged = verdict([{**router[0], "part": True}, *router[1:]])
    assert judged.holds and "only some ranks" in judged.notes[0]


# -- what is no trace

HEADER = json.dumps(REFERENCE[0])
STARTED = '{"t":0,"event":"NodeStarted","node":"P0","epoch":0}'
STEPPED = json.dumps(REFERENCE[line_of(REFERENCE, event="Stepped") - 1])

BAD: dict[str, tuple[list[str], str]] = {
    "empty": ([], "1: a kvpoll trace starts with a header line"),
    "no JSON": (["hello"], "1: a kvpoll trace starts with a header line"),
    "another object": (['{"a": 1}'], "1: a kvpoll trace starts with a header line"),
    "another version": (['{"kvpoll_trace": 2}'], "1: a kvpoll trace starts with a header line"),
    "cut off": ([HEADER, STARTED, STEPPED[:60]], "3: Input data was truncated"),
    "cut off to a value": ([HEADER, "1"], "2: Expected `object`, got `int`"),
    "unknown event": (
        [HEADER, STARTED.replace("NodeStarted", "NodeStartled")],
        "2: Invalid value 'NodeStartled'",
    ),
    "missing field": (
        [HEADER, STARTED.replace(',"epoch":0', "")],
        "2: Object missing required field `epoch`",
    ),
    "unknown field": (
        [HEADER, STARTED.replace("}", ',"age":1}')],
        "2: Object contains unknown field `age`",
    ),
    "a word for a number": (
        [HEADER, STARTED.replace('"epoch":0', '"epoch":"0"')],
        "2: Expected `int`, got `str`",
    ),
    "no number": ([HEADER, STARTED.replace('"t":0', '"t":NaN')], "2: JSON is malformed"),
    "unknown role": ([HEADER, STEPPED.replace('"role": "', '"role": "X')], "2: Invalid enum value"),
    "half an identity": (
        [HEADER, STEPPED.replace(', 0, 0], "fact"', '], "fact"')],
        "2: Expected `array`",
    ),
    "time runs back": (
        [HEADER, STARTED.replace('"t":0', '"t":2'), STARTED],
        "3: 0.0 comes after 2.0",
    ),
}


@pytest.mark.parametrize("name", BAD)
def test_bad_input_is_told_by_line(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    text, said = BAD[name]
    place = tmp_path / "bad.jsonl"
    place.write_text("".join(f"{line}\n" for line in text))
    assert main(["validate", str(place)]) == 2
    [told] = capsys.readouterr().err.splitlines()
    assert told.startswith(f"kvpoll: {place}:{said}"), told


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("none.jsonl", "none.jsonl: cannot be read: No such file"),
        ("empty", "empty: the folder has no recording"),
        (
            "good.jsonl --profile referense",
            "unknown profile 'referense' (did you mean 'reference'?)",
        ),
        (
            "changed.jsonl",
            "changed.jsonl:1: unknown decision or number 'helth' (did you mean 'health'?)",
        ),
    ],
)
def test_what_cannot_be_judged_is_one_line(
    words: str,
    said: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("good.jsonl").write_text(HEADER + "\n")
    Path("empty").mkdir()
    Path("changed.jsonl").write_text(HEADER.replace('"reference"', '"reference+helth=no"') + "\n")
    assert main(["validate", *words.split()]) == 2
    [told] = capsys.readouterr().err.splitlines()
    assert told.startswith(f"kvpoll: {said}"), told


# -- the command


@pytest.fixture
def tell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Any:
    monkeypatch.chdir(tmp_path)
    for name, lines in (("good", map(json.dumps, REFERENCE)), ("bad", map(json.dumps, DEFECTIVE))):
        Path(f"{name}.jsonl").write_text("".join(f"{line}\n" for line in lines))

    def told(*words: str) -> tuple[int, list[str]]:
        status = main(["validate", *words])
        return status, capsys.readouterr().out.splitlines()

    return told


def test_what_people_see(tell: Any) -> None:
    status, lines = tell("good.jsonl")
    assert status == 0 and lines[0].startswith("explained by reference; no invariant broke (")
    assert (
        f"of {len(INVARIANTS)} invariants on this trace; not exercised: " in lines[1]
        and len(lines) == 5
    )
    _, lines = tell("good.jsonl", "--verbose")
    assert lines[3].startswith("checked 8 requests: S1 page-lifetime")
    assert any(line.startswith("warning: nothing to check for") for line in lines)
    assert lines[-1] == "kvpoll validate good.jsonl --profile reference"

    status, lines = tell("bad.jsonl", "--profile", "after-sglang-24772")
    assert status == 1
    assert lines[0].startswith("bad.jsonl:33: D0 SetupFinished, room ")
    assert "  before: Failed/Unreserved (route_refused)" in lines
    assert "  allowed: SetupFinished is ignored in Failed/Unreserved (route_refused)" in lines
    assert "  explained by: before-sglang-24772" in lines
    assert any(
        line.startswith("bad.jsonl:33: S3 breaks on D0: SetupFinished moved the room")
        for line in lines
    )


def test_one_object_for_programs(tell: Any) -> None:
    status, [line] = tell("bad.jsonl", "--profile", "after-sglang-24772", "--json")
    told = json.loads(line)
    assert (status, told["verdict"], told["lines"], told["unexplained"]) == (
        1,
        "breaks",
        len(DEFECTIVE),
        1,
    )
    assert (told["first"]["line"], told["first"]["explained_by"]) == (33, ["before-sglang-24772"])
    assert told["violations"][0]["invariant"] == "S3" and told["violations"][0]["line"] == 33


def test_archives_and_pipes(tell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    packed = gzip.compress(Path("good.jsonl").read_bytes())
    Path("packed.jsonl.gz").write_bytes(packed)
    assert tell("packed.jsonl.gz")[0] == 0
    Path("packed.jsonl.gz").write_bytes(packed[:-20])
    assert tell("packed.jsonl.gz")[0] == 2
    monkeypatch.setattr(
        "sys.stdin", SimpleNamespace(buffer=io.BytesIO(Path("good.jsonl").read_bytes()))
    )
    assert tell("-")[1][-1] == "kvpoll validate - --profile reference"


def test_an_interrupt_says_how_far_it_came(tell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(self: Any) -> Any:
        for event in whole(self):
            if self.line > 20:
                raise KeyboardInterrupt
            yield event

    whole = trace_file.Trace.__iter__
    monkeypatch.setattr(trace_file.Trace, "__iter__", interrupted)
    status, lines = tell("good.jsonl")
    assert status == 130 and lines[0] == "note: interrupted at line 21"


@pytest.mark.parametrize("lines", [REFERENCE, [{"no": "header"}]], ids=["valid", "refused"])
def test_the_file_of_a_trace_is_closed(tmp_path, recwarn, lines):
    path = tmp_path / "trace.jsonl"
    path.write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    main(["validate", str(path)])
    gc.collect()
    assert not [warning for warning in recwarn if str(path) in str(warning.message)]
