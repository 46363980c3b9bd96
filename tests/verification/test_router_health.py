"""The simulated router knows its engines only by health checks and failed requests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim.hooks import RouterHooks
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Admitted, Healed, HealthReported, NodeStarted, Resulted

NO_BREAKER = {"breaker_failures": 0}
QUICK_CHECKS = {"check_interval_s": 1, "check_timeout_s": 0.5, **NO_BREAKER}


def fleet(fault: dict[str, Any], prefills: int = 2, **router: float) -> dict[str, Any]:
    """Four requests a second for 30 s, with one fault."""
    requests = [
        {"at_s": (n + 0.5) / 4, "input_tokens": 512, "output_tokens": 2} for n in range(120)
    ]
    return {
        "format": 5,
        "topology": {"prefill": {"count": prefills}, "router": router},
        "workload": {"kind": "requests", "requests": requests},
        "fault": [fault],
    }


def killed(kind: str = "rank_crash", for_s: float = 20) -> dict[str, Any]:
    return {"kind": kind, "target": "P0", "at_s": 5, "for_s": for_s}


def play(scenario: dict[str, Any], **options: Any) -> tuple[sim.RunResult, list[Any]]:
    events: list[Any] = []
    return sim.run(scenario, events=events, **options), events


def sent_to(engine: str, events: list[Any]) -> list[float]:
    return [each.t for each in events if isinstance(each, Admitted) and each.prefill == (engine,)]


def readiness(events: list[Any]) -> list[tuple[float, bool]]:
    reports = [each for each in events if isinstance(each, HealthReported) and each.node == "R"]
    return [(round(each.t, 1), each.healthy) for each in reports]


def test_ten_failures_open_the_circuit_of_a_dead_prefill_and_the_other_serves() -> None:
    result, events = play(fleet(killed()))
    assert result.holds
    assert result.outcome.causes == {"connection_refused": 10}
    assert readiness(events) == [(0, True)]


def test_an_older_format_keeps_a_router_that_sends_to_the_dead_prefill() -> None:
    scenario = fleet(killed()) | {"format": 4, "topology": {"prefill": {"count": 2}}}
    result, events = play(scenario)
    assert result.outcome.causes == {"connection_refused": 40}
    assert readiness(events) == []


def test_an_open_circuit_outlasts_the_fault_and_the_probes_wait_for_it() -> None:
    result, events = play(fleet(killed(), prefills=1))
    assert result.holds
    assert result.outcome.causes == {"connection_refused": 10, "no_worker": 90}
    assert readiness(events) == [(0, True), (7.4, False), (67.4, True)]
    [healed] = [each for each in events if isinstance(each, Healed)]
    assert healed.t == pytest.approx(67.4, abs=0.1)


def test_one_failure_opens_a_half_open_circuit_again() -> None:
    result, _ = play(fleet(killed(), prefills=1, breaker_failures=4, breaker_open_s=5))
    assert result.outcome.causes["connection_refused"] == 4 + 3
    assert result.outcome.marks["circuit_opened"] == 2 * (1 + 3), "on both sides"


def test_clients_that_leave_or_abort_open_no_circuit() -> None:
    for kind in ("client_abort", "abort_storm"):
        result, _ = play(fleet({"kind": kind, "share": 1.0, "after_s": 0.0}, prefills=1))
        assert sum(result.outcome.causes.values()) == 120
        assert "circuit_opened" not in result.outcome.marks


# A check of a paused engine times out. After its pause, prefill needs a second to register again.
@pytest.mark.parametrize(
    ("kind", "noticed_s", "back_s"), [("rank_crash", 8.0, 21.0), ("pause", 8.5, 22.0)]
)
def test_three_failed_checks_take_an_engine_out_and_two_passed_ones_bring_it_back(
    kind: str, noticed_s: float, back_s: float
) -> None:
    result, events = play(fleet(killed(kind, for_s=14.7), **QUICK_CHECKS))
    assert result.holds
    times_s = sent_to("P0", events)
    assert noticed_s - 0.5 < max(t for t in times_s if t < 19) < noticed_s
    assert back_s < min(t for t in times_s if t > 19) < back_s + 0.5


@pytest.mark.parametrize("target", ["P0", "D0"])
def test_a_late_engine_first_starts_when_its_fault_ends_and_joins_at_the_next_check(
    target: str,
) -> None:
    result, events = play(fleet({"kind": "late_start", "target": target, "for_s": 12}, prefills=1))
    assert result.holds
    starts = [each for each in events if isinstance(each, NodeStarted) and each.node == target]
    assert [(each.t, each.epoch) for each in starts] == [(12, 0)]
    assert readiness(events) == [(0, False), (15, True)]
    assert all(each.ok == (each.t > 15) for each in events if isinstance(each, Resulted))


def test_a_router_without_checks_is_ready_before_a_late_engine() -> None:
    late = {"kind": "late_start", "target": "P0", "for_s": 12}
    result, _ = play(fleet(late, prefills=1, check_interval_s=0))
    assert [each.invariant for each in result.violations] == ["O2"]


class IgnoresChecks(RouterHooks):
    def health_checked(self, engine: str, has_passed: bool) -> None:
        """Skipped."""


class IgnoresRecovery(RouterHooks):
    def health_checked(self, engine: str, has_passed: bool) -> None:
        if not has_passed:
            super().health_checked(engine, has_passed)


class AlwaysReady(RouterHooks):
    def is_ready(self) -> bool:
        return True


@pytest.mark.parametrize(
    ("bug", "router", "invariant", "seen"),
    [
        (IgnoresChecks, QUICK_CHECKS, "O2", "no prefill engine is running"),
        (AlwaysReady, {}, "O2", "refuses a request"),
        (IgnoresRecovery, QUICK_CHECKS, "L4", "no_worker"),
    ],
)
def test_an_invariant_notices_a_planted_bug(
    bug: type[RouterHooks], router: dict[str, float], invariant: str, seen: str
) -> None:
    scenario = fleet(killed(), prefills=1, **router)
    assert sim.run(scenario).holds
    [violation] = sim.run(scenario, hooks=[bug]).violations
    assert violation.invariant == invariant
    assert seen in violation.text


def test_a_trace_is_validated_with_the_time_that_its_router_may_take(tmp_path: Path) -> None:
    scenario = fleet(killed(for_s=250), prefills=1, check_interval_s=100, **NO_BREAKER)
    with (tmp_path / "run.jsonl").open("w") as file:
        assert sim.run(scenario | {"timing": {"hostile_s": 260}}, record=file).holds
    assert main(["validate", str(tmp_path / "run.jsonl")]) == 0


def test_the_explorer_refuses_a_late_engine() -> None:
    with pytest.raises(BadInput, match="does not support late_start"):
        sim.explore("sglang-33740")


@pytest.mark.parametrize(
    ("scenario", "message"),
    [
        (fleet(killed(), check_failures=0), "check_failures must be above 0"),
        (fleet(killed(), breaker_failure=3), "did you mean 'breaker_failures'"),
        (fleet(killed("late_start")), "late_start begins with the run"),
    ],
)
def test_bad_settings_are_refused(scenario: dict[str, Any], message: str) -> None:
    with pytest.raises(BadInput, match=message):
        sim.run(scenario)
