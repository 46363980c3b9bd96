"""Results count what each invariant checked and exempted, and every exemption is declared."""

from __future__ import annotations

import inspect
import json
import tracemalloc

import pytest
from unit.spec.invariants.invariant_traces import (
    BOUNDS,
    B,
    admitted,
    end,
    failed,
    opened,
    resulted,
    severed,
)

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.spec.invariants import INVARIANTS, Coverage, judge
from kvpoll.spec.invariants.coverage import DISTINGUISHED, RunTally, scopes, unchecked


def test_an_exempted_request_is_not_counted_as_checked() -> None:
    events = [
        admitted(0, share=0.1),
        resulted(1, True),
        admitted(2, B, share=0.1),
        severed(3),
        severed(4),
    ]
    assert judge(events, BOUNDS, ["L8"]).coverage == {
        "L8": Coverage("requests", 1, {"own_fault": 1})
    }
    assert unchecked(judge(events[2:], BOUNDS, ["L8", "L11"]).coverage) == {
        "L8": "all its requests were exempt (own_fault)",
        "L11": "there were no requests in a room that was used before",
    }


def test_a_request_that_gets_more_time_on_two_ranks_is_counted_once() -> None:
    events = [
        *(opened(0, node) for node in ("P0", "D0/tp0", "D0/tp1")),
        severed(1, "P0"),
        failed(1, "P0"),
        end(9),
    ]
    assert judge(events, BOUNDS, ["L2"]).coverage == {
        "L2": Coverage("requests", 1, {}, {"cut_off": 1})
    }


def source_of(monitor: type) -> str:
    """Return the source of the modules that define a monitor and its base classes."""
    modules = [inspect.getmodule(each) for each in (monitor, *monitor.__bases__)]
    return "".join(inspect.getsource(module) for module in modules)


def test_every_declared_exemption_is_named_by_its_monitor() -> None:
    assert list(scopes()) == list(INVARIANTS)
    for name, scope in scopes().items():
        source = source_of(INVARIANTS[name].monitor)
        for exemption in (*scope.exempts, *scope.relaxes):
            assert f'"{exemption}"' in source, name


def test_every_exemption_of_a_run_is_declared() -> None:
    coverage = sim.run("main", minutes=1).coverage
    used = {name for each in coverage.values() for name in (*each.exempted, *each.relaxed)}
    assert len(used) >= 5
    for name, scope in scopes().items():
        inherited = scopes()[scope.like or name].exempts
        assert coverage[name].exempted.keys() <= {*scope.exempts, *inherited}
        assert coverage[name].relaxed.keys() <= scope.relaxes.keys()


def test_a_tally_counts_on_in_bounded_memory() -> None:
    tally = RunTally("L8")
    sizes = []
    tracemalloc.start()
    for generation in range(4):
        for number in range(DISTINGUISHED):
            tally.count((generation, number))
        sizes.append(tracemalloc.get_traced_memory()[0])
    tracemalloc.stop()
    assert tally.coverage.checked == 4 * DISTINGUISHED
    assert sizes[3] < 1.2 * sizes[1]


@pytest.mark.parametrize(
    ("at_s", "checked", "exempted", "is_unchecked"),
    [(2, 0, {"no_clock": 1}, True), (60, 1, {}, False)],
)
def test_the_explorer_checks_a_retry_that_comes_after_the_faults(
    at_s: int, checked: int, exempted: dict, is_unchecked: bool
) -> None:
    requests = [
        {"at_s": each, "input_tokens": 512, "output_tokens": 2, "room": 7} for each in (1, at_s)
    ]
    result = sim.explore(
        {"workload": {"kind": "requests", "requests": requests}, "timing": {"probes": 0}}
    )
    assert result.holds
    assert result.complete
    assert result.coverage["L11"] == Coverage("requests", checked, exempted)
    assert ("L11" in result.unchecked) == is_unchecked


@pytest.mark.parametrize(("options", "runs"), [([], 1), (["--seeds", "2", "--jobs", "1"], 2)])
def test_the_command_line_shows_the_counts(
    options: list[str], runs: int, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["run", "retry-reaches-prefill-first", *options]
    main([*command, "--json"])
    result = json.loads(capsys.readouterr().out)
    assert result["coverage"]["L11"] == {
        "unit": "requests",
        "checked": 5 * runs,
        "exempted": {"aborted": runs},
        "relaxed": {},
    }
    assert result["unchecked"]["L4"] == "there were no requests admitted after the faults had ended"
    main([*command, "--verbose"])
    text = " ".join(capsys.readouterr().out.split())
    assert f"L11 room-recovers: checked {5 * runs} requests; exempted: aborted {runs}" in text
    assert "L4 recover" in text.partition("warning: nothing to check for")[2]
