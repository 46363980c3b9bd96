"""The switches change exactly one thing each, and only a real failure counts as a catch."""

import os
import signal

from tools.mutation import trials, unit_tests
from tools.mutation.switches import Switches

SOURCE = """
def keep(kept, host, number):
    host.mark("ignored")
    if number > 0 and not number % 2:
        kept.append(number or None)
"""


def kept_by(switches):
    namespace = {}
    switches.execute(SOURCE, "<example>", "example", namespace)

    def kept(*numbers):
        result = []
        for number in numbers:
            namespace["keep"](result, type("Host", (), {"mark": str}), number)
        return result

    return kept


def test_each_operand_is_forced_both_ways_and_each_call_removed():
    switches, results = Switches(), {}
    kept = kept_by(switches)
    assert kept(-2, 1, 2) == [2]
    for number, mutant in switches.mutants.items():
        switches.active = number
        results[mutant.name] = kept(-2, 1, 2)
    assert results == {
        "example keep: number > 0 -> false": [],
        "example keep: number > 0 -> true": [-2, 2],
        "example keep: not number % 2 -> false": [],
        "example keep: not number % 2 -> true": [1, 2],
        "example keep: kept.append(number or None) -> removed": [],
    }


def test_only_a_check_that_passes_unchanged_and_fails_with_the_mutant_catches_it():
    switches = Switches()
    kept = kept_by(switches)
    checks = {
        "broken": lambda: f"always {kept(-2, 1, 2)}",
        "blind": lambda: kept(-2, 1, 2) * 0 or "",
        "odd": lambda: "kept" if kept(1) else "",
        "even": lambda: "" if kept(2) else os._exit(1),
    }
    baselines = dict(zip(checks, trials.baselines(switches, list(checks.values())), strict=True))
    assert sorted(trials.chosen(3, baselines, 60)) == ["blind", "odd"]
    everything = {name: (check, baselines[name]) for name, check in checks.items()}
    assert [trials.first_catch(switches, mutant, everything) for mutant in (1, 3, 4)] == [
        "",
        "odd: kept",
        "even: hang",
    ]


def test_a_check_that_only_runs_out_of_wall_time_catches_nothing(monkeypatch):
    switches = Switches()
    kept = kept_by(switches)
    monkeypatch.setattr(trials, "WALL_S", 0.2)
    checks = {"waits": (lambda: "" if kept(2) else signal.pause(), trials.Baseline("", 0.0, 0))}
    assert trials.first_catch(switches, 4, checks) == ""


def test_each_unit_test_of_the_package_is_used_or_has_a_reason():
    patterns = [*unit_tests.IN_VIRTUAL_TIME, *unit_tests.IN_REAL_TIME, *unit_tests.LEFT_OUT]
    assert [each for each in patterns if not unit_tests.files([each])] == []
    others = set(unit_tests.files(["unit/**/test_*.py", "verification/test_*.py"])) - set(
        unit_tests.files(patterns)
    )
    assert [
        each.name for each in others if "kvpoll.statemachine" in each.read_text(encoding="utf-8")
    ] == []
