"""Shrinking: the search by itself, cases and their text, and the command as a user meets it."""

from __future__ import annotations

import dataclasses
import itertools
import json
import random
import shlex
import tomllib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, cast
from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.quick_and_slow import given_quick_and_slow
from support.sim_stage import PROTOCOL, Stage

from kvpoll.cli import main
from kvpoll.sim.campaigns.shrink import BUDGET, DONE, INTERRUPTED, Judge, shrink, size_of
from kvpoll.sim.inputs.faults import draw_fault, kinds
from kvpoll.sim.inputs.scenario import Scenario, Timing, find, load_scenario, parse_scenario
from kvpoll.sim.inputs.scenario_text import Document, read, write
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.outcomes.run_document import document_of, expected_of
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import Source
from kvpoll.spec.trace import Delivered, Violated
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.engine import EngineShape

# --------------------------------------------------------------------------------------- the search


class Question:
    """A judge that looks at the document and runs nothing."""

    def __init__(self, document: Document, fails: Callable[[Document], bool]) -> None:
        self.document = {"title": "x", "workload": {"kind": "requests", "requests": []}, **document}
        self.protocol, self.violation = PROTOCOL, Violated(20.0, "R", "S1", None, "")
        self.unfired: set[str] = set()
        self.victim = None
        self.fails = fails
        self.asked: list[str] = []

    def __call__(self, document: Document, scenario: Scenario) -> bool:
        self.asked.append(write(document))
        return self.fails(document)


def lines(numbers: Iterable[int]) -> list[str]:
    return [f"R dispatches: r{number}" for number in numbers]


READ: dict[str, Scenario] = {}


def read_once(document: Document, protocol: Protocol) -> Scenario:
    """Most of a search without runs is spent on reading candidates, and the examples of a property
    share many.
    """
    if (key := repr(document)) not in READ:
        READ[key] = read(document, protocol)
    return READ[key]


def shrunk(numbers: Iterable[int], fails: Callable[[set[str]], bool]) -> set[str]:
    """The lines of an order that are left of those with these numbers."""
    question = Question(
        {"order": lines(numbers)}, lambda document: fails({*document.get("order", ())})
    )
    with mock.patch("kvpoll.sim.campaigns.shrink.read", read_once):
        found = shrink(cast(Judge, question))
    assert (found.ended, found.crashed, found.tried) == (DONE, 0, len(question.asked))
    assert len(question.asked) == len(set(question.asked)), "nothing is tried twice"
    return {*found.document.get("order", ())}


@pytest.mark.slow
@settings(deadline=None)
@given(st.sets(st.integers(0, 40)), st.data())
def test_what_is_needed_is_found_exactly(parts: set[int], data: st.DataObject) -> None:
    needed = set(lines(data.draw(st.sets(st.sampled_from(sorted(parts)))) if parts else ()))
    assert shrunk(parts, lambda kept: needed <= kept) == needed


@pytest.mark.slow
@settings(deadline=None)
@given(st.sets(st.integers(0, 30), min_size=1), st.integers(1, 7))
def test_without_any_one_part_it_does_not_fail_any_more(parts: set[int], modulus: int) -> None:
    """Also where more is not worse: a question that is not monotone still leaves a 1-minimal
    answer.
    """

    def fails(kept: set[str]) -> bool:
        return sum(int(line[15:]) for line in kept) % modulus == sum(parts) % modulus and bool(kept)

    found = shrunk(parts, fails)
    assert fails(found)
    assert not any(fails(found - {line}) for line in found)


def test_a_fault_less_is_worth_more_requests() -> None:
    """Either a fault or two requests make it fail. The fault goes, whatever else that leaves."""
    requests = [
        {"at_s": float(number), "input_tokens": 9000, "output_tokens": 70} for number in range(5)
    ]
    document = {
        "workload": {"kind": "requests", "requests": requests},
        "fault": [{"kind": "dp_override", "at_s": 2.5}],
    }
    question = Question(
        document, lambda each: bool(each.get("fault")) or len(each["workload"]["requests"]) > 1
    )
    found = shrink(cast(Judge, question)).document
    assert not found.get("fault")
    assert (
        found["workload"]["requests"] == [{"at_s": 0.0, "input_tokens": 1, "output_tokens": 1}] * 2
    )


def test_one_that_crashes_does_not_count() -> None:
    def fails(document: Document) -> bool:
        return 3 / len(document["order"]) > 0

    found = shrink(cast(Judge, Question({"order": lines(range(8))}, fails)))
    assert len(found.document["order"]) == 1 and found.crashed


@pytest.mark.parametrize("budget_s, ended", [(9e9, INTERRUPTED), (0.0, BUDGET)])
def test_whatever_ends_it_the_best_so_far_is_kept(budget_s: float, ended: str) -> None:
    def fails(document: Document) -> bool:
        if len(question.asked) == 3:
            raise KeyboardInterrupt
        return "R dispatches: r0" in document.get("order", ())

    question = Question({"order": lines(range(64))}, fails)
    found = shrink(cast(Judge, question), budget_s=budget_s)
    assert found.ended == ended
    assert len(found.document["order"]) == (64 if ended == BUDGET else 32)


# ------------------------------------------------------------------------------ runs and their text

SHAPES = st.builds(
    EngineShape,
    count=st.integers(1, 2),
    sizes=st.sampled_from([Sizes(), Sizes(dp=2), Sizes(dp=2, tp=2), Sizes(tp=2)]),
    kv_pages=st.integers(1, 5000),
    skew=st.floats(0, 1),
)
TOPOLOGIES = st.builds(
    Topology,
    prefill=SHAPES,
    decode=SHAPES,
    jitter=st.floats(0, 3),
    latency_s=st.floats(0, 0.1),
    dp_attention=st.booleans(),
    load_balance=st.sampled_from(["follow_bootstrap_room", "total_tokens"]),
).filter(lambda topology: topology.check() is None)
REQUESTS = st.lists(
    st.tuples(
        st.floats(0, 20), st.integers(1, 9000), st.integers(1, 99), st.none() | st.floats(0, 9)
    ),
    max_size=9,
)
TIMINGS = st.builds(Timing, hostile_s=st.floats(0.1, 99), probes=st.integers(0, 9))


@st.composite
def runs(draw: st.DrawFn) -> Run:
    """Any run whose requests and faults are known one by one."""
    topology = draw(TOPOLOGIES)
    seed = draw(st.integers(0, 99))
    names = draw(st.lists(st.sampled_from(sorted(kinds())), max_size=5))
    faults = tuple(
        dataclasses.replace(
            draw_fault(random.Random(f"{seed}/{n}"), kinds()[name], topology, 20.0),
            id=f"{name}-{n}",
        )
        for n, name in enumerate(names)
    )
    arrivals = [
        Arrival(t, i, o, None, None if stay is None else t + stay)
        for t, i, o, stay in sorted(draw(REQUESTS), key=lambda each: each[0])
    ]
    changes = draw(
        st.sampled_from(["", "+dp_lookup=query", "+set-up-overwrites-failed,register_attempts=3"])
    )
    story = "".join(
        letter
        for letter in draw(st.text(max_size=300))
        if letter.isprintable() or letter in " \n\t"
    )
    scenario = Scenario(
        draw(st.text(min_size=1, max_size=40)),
        lambda rng, until_s: arrivals,
        story=story,
        topology=topology,
        timing=draw(TIMINGS),
        faults=faults,
    )
    return Run(PROTOCOL, scenario, PROTOCOL.profile(f"sglang-0.5.23{changes}"), seed)


@given_quick_and_slow(runs(), examples=60)
def test_the_text_of_a_run_read_again_is_the_run(run: Run) -> None:
    document = document_of(run)
    text = write(document, ["where it comes from " * 20, "  a line to paste"])
    again = parse_scenario(Source("case.toml", text), PROTOCOL, "case")
    assert (again.topology, again.timing, again.faults) == (
        run.scenario.topology,
        run.scenario.timing,
        run.scenario.faults,
    )
    assert (again.title, again.story.split(), again.seed) == (
        run.scenario.title,
        run.scenario.story.split(),
        run.seed,
    )
    assert again.requests == tuple(run.scenario.workload(random.Random(), 0.0))
    assert again.profile == run.profile.name
    assert document_of(Run(PROTOCOL, again, run.profile)) | {"story": ""} == document | {
        "story": ""
    }


def test_a_document_runs_as_the_scenario_that_it_was_made_from() -> None:
    scenario = load_scenario(find("sglang-21299"), PROTOCOL)
    profile = scenario.expectations[0].profile
    run = Run(PROTOCOL, scenario, profile, 3)
    written = read(document_of(run) | {"expect": [expected_of(run(), "S7")]}, PROTOCOL)
    again = [
        Run(PROTOCOL, written, profile),
        Run(PROTOCOL, dataclasses.replace(written, seed=1), profile, 2),
    ]
    first, *others = map(_shown, [run, *again])
    assert others == [first] * 2
    [expectation] = written.expectations
    assert expectation.violates[0] == "S7"
    assert set(expectation.violates) == set(first[0])


def _shown(run: Run) -> tuple[Any, ...]:
    outcome = run()
    return outcome.violations, outcome.counts, outcome.marks, outcome.events, outcome.ttft_s


LEAVING = """\
title = "a client leaves"
[workload]
kind = "requests"
requests = [
  { at_s = 1.0, input_tokens = 4000, output_tokens = 900, leaves_at_s = 1.05 },
  { at_s = 0.5, input_tokens = 4000, output_tokens = 900 },
  { at_s = 1.0, input_tokens = 100, output_tokens = 1, leaves_at_s = 400 },
]
[timing]
hostile_s = 60
"""


def test_the_client_that_the_file_names_leaves_and_no_other() -> None:
    scenario = parse_scenario(Source("case.toml", LEAVING), PROTOCOL, "case")
    assert scenario.requests is not None and [
        request.leaves_at_s for request in scenario.requests
    ] == [None, 1.05, 400]
    outcome = Run(PROTOCOL, scenario, PROTOCOL.profile("reference"))()
    assert (outcome.causes, outcome.succeeded, outcome.violations) == ({"client_left": 1}, 6, {})


@pytest.mark.parametrize(
    "old, new, told",
    [
        (
            "leaves_at_s = 1.05",
            "leaves_at_s = 0.5",
            "case.toml:5: leaves_at_s must not be before at_s",
        ),
        (
            "leaves_at_s = 1.05",
            'leaves_at_s = "x"',
            "case.toml:5: `leaves_at_s` must be a non-negative number, got 'x'",
        ),
        (
            "[workload]",
            "seed = 1.5\n[workload]",
            "case.toml:2: `seed` must be a non-negative integer, got 1.5",
        ),
        (
            "[workload]",
            "seed = -1\n[workload]",
            "case.toml:2: `seed` must be a non-negative integer, got -1",
        ),
    ],
)
def test_what_is_wrong_with_the_new_keys_is_said(old: str, new: str, told: str) -> None:
    with pytest.raises(ValueError) as error:
        parse_scenario(Source("case.toml", LEAVING.replace(old, new)), PROTOCOL, "case")
    assert str(error.value) == told


# ------------------------------------------------------------------------------- order on a channel


def test_a_message_never_overtakes_another_of_its_channel_not_even_by_the_last_bit() -> None:
    """A stateful test found it: messages that wait for one moment were ordered by how their delays
    were rounded.
    """
    stage = Stage()
    network, world = stage.world.network, stage.world
    world.env.run(until=0.1)
    network.delays.append(("P0", 0.3, True))
    events: list[Any] = []
    world.stream.subscribe(Delivered, events.append)

    def talk() -> Iterator[Any]:
        for number in range(400):
            network.send("P0", "D0", "Step", Incarnation(number, 0, 0), lambda: None)
            yield world.env.timeout(0.0007)

    world.env.process(talk())
    world.env.run(until=2.0)
    sent = [event.incarnation.room for event in events if event.message == "Step"]
    assert sent == list(range(400))


# ---------------------------------------------------------------------------------- runs made small


RACES = [
    ("sglang-21299", "before-sglang-21299", "S7", 18),
    ("sglang-22901", "before-sglang-22901", "S6", 8),
    ("sglang-24772", "before-sglang-24772", "S3", 6),
    ("sglang-24772", "sglang-0.5.23+set-up-overwrites-failed", "S10", 6),
    ("sglang-25125", "before-sglang-25125", "L4", 6),
    ("sglang-26912", "before-sglang-27028", "R1", 10),
    ("sglang-29725", "sglang-0.5.23", "L1", 10),
]
"""Race, profile, invariant, and how many facts of the violating request are enough to tell it; of
both requests, where they are queued in another order on each decode rank (sglang#21299).
"""


@pytest.mark.parametrize(
    "name, label, invariant, story",
    [
        pytest.param(*race, marks=[pytest.mark.slow] * (race[2] not in ("S3", "L4")))
        for race in RACES
    ],
    ids=[f"{race[0]} {race[2]}" for race in RACES],
)
def test_a_known_race_is_told_in_few_steps(
    name: str, label: str, invariant: str, story: int
) -> None:
    scenario = load_scenario(find(name), PROTOCOL)
    said = scenario.expectation(label)
    assert said is not None
    judge = Judge(Run(PROTOCOL, scenario, said.profile), invariant)
    found = shrink(judge)
    assert (found.ended, found.crashed) == (DONE, 0)
    size = size_of(found.document, judge)
    assert size.story <= story
    # it needs a request that fills decode, an abort, and messages out of order
    if name == "sglang-26912":
        assert (size.faults, size.departures <= 3, size.requests <= 3) == (2, True, True)
    elif name == "sglang-21299":  # Messages out of order are enough.
        assert (size.faults, size.departures, size.requests) == (0, 1, 2)
    else:
        assert (size.faults <= 1, size.departures, size.requests <= 2) == (True, 0, True)


# -------------------------------------------------------------------------------------- the command


@pytest.fixture
def tell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Any:
    monkeypatch.chdir(tmp_path)

    def told(*words: str) -> tuple[int, str, str]:
        status = main(words)
        return status, *capsys.readouterr()

    return told


BEFORE = ("sglang-24772", "--profile", "before-sglang-24772", "--seed", "3")


def test_the_written_scenario_replays_as_it_expects(tell: Any) -> None:
    status, out, _ = tell("shrink", *BEFORE)
    lines = out.splitlines()
    path = Path("shrunk-sglang-24772-seed3-S3.toml")
    assert status == 0
    assert lines[0].startswith("a request moved backwards or out of a final state (S3), at 1.00")
    assert lines[1] == "shrunk to 1 fault, 0 reordered messages, 1 request, 2 ranks"
    assert lines[-1] == f"kvpoll run ./{path} --profile before-sglang-24772 --seed 0"
    assert path.read_text().startswith(
        "# Written by `kvpoll shrink`, from\n#   kvpoll run sglang-24772 --profile"
    )
    assert "\nformat = 6\n" in path.read_text(), (
        "without it the file is read as one of an earlier release"
    )
    status, out, _ = tell(*shlex.split(lines[-1])[1:])
    assert (status, f"exactly as {path.stem} expects" in out) == (1, True)
    status, out, _ = tell("reproduce", str(path))
    assert (status, "all 2 runs exactly as expected" in out) == (0, True)


@pytest.mark.slow
def test_a_line_and_a_trace_are_shrunk_like_the_run_itself(tell: Any) -> None:
    line = shlex.join(["kvpoll", "run", *BEFORE])
    tell("run", *BEFORE, "--record", "trace.jsonl")
    found = []
    for what in (BEFORE, (line,), ("trace.jsonl",)):
        status, out, _ = tell("shrink", *what, "--invariant", "S3", "--out", "x.toml", "--json")
        assert status == 0
        found.append((json.loads(out), Path("x.toml").read_text()))
    assert found[1:] == found[:1] * 2
    said = found[0][0]
    assert (said["invariant"], said["ended"], said["reference_holds"]) == ("S3", "done", True)
    assert said["after"]["story"] == 4


def test_what_was_set_is_kept_in_the_label(tell: Any) -> None:
    run = ("sglang-29725", "--profile", "sglang-0.5.23", "--set", "dp_lookup=query")
    status, out, _ = tell("shrink", *run, "--out", "x.toml")
    line = out.splitlines()[-1]
    assert (status, line) == (
        0,
        "kvpoll run ./x.toml --profile sglang-0.5.23+dp_lookup=query --seed 0",
    )
    assert tell(*shlex.split(line)[1:])[0] == 1


@pytest.mark.slow
def test_faults_that_a_seed_drew_become_faults_of_the_file(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # the budget counts runs, whatever the machine's load
    clock = mock.Mock(monotonic=itertools.count(0, 0.5).__next__)
    monkeypatch.setattr("kvpoll.sim.campaigns.shrink.time", clock)
    status, out, _ = tell(
        "shrink", "--minutes", "0.3", "--profile", "sglang-0.5.23", "--budget", "9", "--json"
    )
    said = json.loads(out)
    assert status == 0
    assert said["before"]["faults"] == 36
    assert said["after"]["faults"] < 26
    assert (
        len(tomllib.loads(Path(said["scenario"]).read_text())["fault"]) == said["after"]["faults"]
    )
    assert tell(*shlex.split(said["repeat"])[1:])[0] == 1


def test_an_interrupt_writes_the_best_so_far(tell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = 0

    def judged(self: Judge, document: Document, *more: Any, **named: Any) -> bool:
        nonlocal asked
        asked += 1
        if asked == 3:
            raise KeyboardInterrupt
        return real(self, document, *more, **named)

    real = Judge.__call__
    monkeypatch.setattr(Judge, "__call__", judged)
    status, out, _ = tell("shrink", *BEFORE, "--out", "x.toml")
    assert (status, out.splitlines()[0]) == (130, "interrupted: this is the smallest run so far")
    assert tell("run", "./x.toml", "--profile", "before-sglang-24772")[0] == 1


HOLDS = "`kvpoll run happy --profile reference --seed 0`; give a run that breaks it (`kvpoll run --seeds` finds some)"
WRONG = [
    (["happy"], f"nothing to shrink: every invariant holds in {HOLDS}"),
    (["happy", "--invariant", "S3"], f"nothing to shrink: S3 holds in {HOLDS}"),
    (["happy", "--invariant", "s3"], "--invariant: unknown invariant 's3' (did you mean 'S3'?)"),
    (
        ["kvpoll run happy", "--seed", "3"],
        "--seed cannot be combined with a quoted command or a trace",
    ),
    (["kvpoll run happy --sed 3"], "shrink: cannot repeat 'kvpoll run happy --sed 3'"),
    (
        ["t.jsonl"],
        "t.jsonl:1: the header has no command to repeat; only traces of `kvpoll run --record` can be replayed",
    ),
    (["u.jsonl"], 'u.jsonl:1: a kvpoll trace starts with a header line {"kvpoll_trace": 1, ...}'),
    ([*BEFORE, "--out", "x.txt"], "--out x.txt: must end in .toml"),
    ([*BEFORE, "--out", "t.jsonl/x.toml"], "t.jsonl/x.toml: cannot be written: "),
    ([*BEFORE, "--budget", "0"], "argument --budget: must be a number above 0, got '0'"),
]


@pytest.mark.parametrize("words, told", WRONG, ids=[" ".join(words) for words, _ in WRONG])
def test_what_cannot_be_shrunk_is_one_line_and_status_2(
    tell: Any, words: list[str], told: str
) -> None:
    Path("t.jsonl").write_text('{"kvpoll_trace": 1}\n')
    Path("u.jsonl").write_text("{}\n")
    status, out, err = tell("shrink", *words)
    assert (status, out, len(err.splitlines())) == (2, "", 1)
    assert err.startswith(f"kvpoll: {told}")
