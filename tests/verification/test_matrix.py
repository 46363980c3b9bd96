"""Checks a sample of the matrix on today's code, and the verdicts of the last whole matrix.

The whole matrix takes over an hour, so only the release check requires it to be up to date.
"""

from __future__ import annotations

import cProfile
import json
import pstats
import sys
import tomllib
from pathlib import Path

import pytest
from builders import matrix_page
from tools.matrix import matrix
from tools.matrix.matrix import Task
from tools.matrix_sample import QUICK_CELLS, SLOW_CELLS, counts_and_verdicts, name_of, recorded
from tools.mutation.mutants import MUTANTS, made

from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import load

REPORTS = Path(__file__).resolve().parents[2] / "reports"
COMMITTED = json.loads((REPORTS / "results" / "matrix.json").read_text(encoding="utf-8"))
RESULTS = {matrix.task_of(each): each for each in COMMITTED["found"]}


@pytest.mark.parametrize(
    "task",
    [*QUICK_CELLS, *(pytest.param(task, marks=pytest.mark.slow) for task in SLOW_CELLS)],
    ids=name_of,
)
def test_a_cell_has_its_committed_counts_and_verdicts(task):
    result = matrix.perform(task)
    remedy = "the behaviour has changed; if that is intended, run make matrix-sample"
    assert counts_and_verdicts(result) == recorded(task), remedy
    if task.profile == "reference":
        assert not result["broken"]
    else:
        assert result["broken"]
    assert not result.get("not_played")
    if task.how == "explored" and task.profile == "reference" and not task.adapter:
        assert not result["unfired"], "a fault that never strikes"


def test_a_change_of_the_code_that_leaves_the_tables_alone_changes_a_cell():
    task = Task("explored", "dp-plain-replicas", "reference")
    [mutant] = [
        each for each in MUTANTS if each.description == "a finished transfer keeps its source pages"
    ]
    with made(mutant):
        assert counts_and_verdicts(matrix.perform(task)) != recorded(task)


def test_the_matrix_is_complete_and_the_reference_breaks_in_no_cell() -> None:
    assert not COMMITTED["left"]
    of_reference = [
        each
        for each in COMMITTED["found"]
        if each["profile"] == "reference" and not each["transport"]
    ]
    assert not any(each["broken"] for each in of_reference)
    assert not [each for each in COMMITTED["found"] if each.get("not_played")], (
        "every counterexample replays"
    )


def test_the_page_of_the_matrix_is_current() -> None:
    page = (REPORTS / "results" / "matrix.md").read_text(encoding="utf-8")
    assert page == matrix_page.page(COMMITTED)


MAY_NOT_APPLY = {"S2", "S7", "L2", "L3", "L4", "L11", "R2", *matrix.CLOCKED}


@pytest.mark.parametrize(
    ("name", "has_failure"),
    [
        ("one-room-small", True),
        ("notices", True),
        ("shared-room-small", True),
        ("two-rooms-small", True),
        ("peer-restart-small", True),
        ("drain", True),
        ("dp-plain-replicas", False),
        ("prefill-first", True),
        ("false-suspicion", True),
        ("write-unsettled", True),
        ("any-call", True),
        ("stale-resume", True),
    ],
)
def test_the_reference_is_explored_to_the_end_and_checked_for_every_invariant_that_applies(
    name, has_failure
):
    result = RESULTS[Task("explored", name, "reference")]
    assert result["whole"]
    assert result["unjudged"].keys() <= MAY_NOT_APPLY
    is_propagation_checked = "L2" not in result["unjudged"]
    assert is_propagation_checked == has_failure


def test_no_transport_costs_safety_and_only_an_unfenced_one_leaks_pages() -> None:
    broken = {each["transport"]: set() for each in COMMITTED["found"] if each["transport"]}
    for each in COMMITTED["found"]:
        if each["transport"]:
            broken[each["transport"]].update(each["broken"])
    assert broken == {
        "shm": set(),
        "tcp": set(),
        "nixl": set(),
        "unfenced": {"R1"},
        "nvlink": set(),
    }


def test_every_invariant_that_a_defect_lists_breaks_under_a_profile_with_that_defect() -> None:
    protocol = load()
    digests = matrix.profile_digests(protocol)
    for defect in protocol.defects.values():
        having = {
            profile.name for profile in protocol.profiles.values() if defect in profile.defects
        }
        # A profile that has changed since is checked with the next whole matrix.
        having &= {name for name, _ in COMMITTED["spec"].items() & digests.items()}
        broken = {
            name
            for each in COMMITTED["found"]
            if each["profile"] in having
            for name in each["broken"]
        }
        if having:
            assert set(defect.breaks) <= broken, defect.name


def test_every_scenario_has_a_task_for_each_adapter_and_equal_settings_are_explored_once() -> None:
    todo = matrix.tasks(["late-write", "notices"], ["reference"])
    for adapter in ADAPTERS:
        assert matrix.Task("explored", "notices", "reference", adapter=adapter) in todo
        assert matrix.Task("run", "sglang-21299", "reference", adapter=adapter) in todo
    batches = matrix.batches(todo, {("notices", "reference"): 100.0})
    assert sorted(task for batch in batches for task in batch) == sorted(todo)
    equal_settings = [Task("explored", "late-write", "reference", name) for name in ("", "shm")]
    assert equal_settings in batches
    assert [batch[0].scenario for batch in batches[:3]] == ["notices"] * 3, "the longest come first"


def test_the_page_shows_each_adapter() -> None:
    todo = [
        matrix.Task("explored", "one-room-small", "reference", adapter=name)
        for name in ("", *ADAPTERS)
    ]
    found = [
        RESULTS[task]
        for task in (*todo, matrix.Task("run", "sglang-24772", "reference", adapter="vllm"))
    ]
    page = matrix_page.page(
        {
            "spec": {"reference": ""},
            "invariants": list(INVARIANTS),
            "found": found,
            "seconds": 1,
            "jobs": 1,
            "left": 0,
        }
    )
    assert len({each["states"] for each in found[:3]}) == 3
    assert "| | reference | as vLLM | as SGLang |" in page
    cells = " | ".join(f"holds ({each['states']:,})" for each in found[:3])
    assert f"| one-room-small | {cells} |" in page
    assert "| sglang-24772 (simulated) | - | holds | - |" in page


def test_a_change_of_anything_that_a_cell_runs_makes_the_matrix_stale_for_a_release():
    root = REPORTS.resolve().parent
    rules = tomllib.loads((root / "tests/tools/release/parts.toml").read_text())["narrow"]
    [rule] = [each for each in rules if "matrix-1" in each["parts"]]
    with cProfile.Profile() as profile:
        matrix.perform(Task("run", "sglang-24772", "reference"))
        matrix.perform(Task("explored", "one-room-small", "sglang-0.5.23"), states=100)
    called = {Path(file) for file, _, _ in pstats.Stats(profile).stats}
    called = {file for file in called if not file.is_relative_to(sys.prefix)}
    own = {file.resolve() for file in called if file.is_relative_to(REPORTS.parent)}
    assert root / "statemachine/prefill/sender.py" in own
    for file in own:
        assert any(file.is_relative_to(root / watched) for watched in rule["files"]), file


def test_the_page_does_not_say_that_an_invariant_holds_which_never_ran() -> None:
    older = COMMITTED | {"invariants": [code for code in INVARIANTS if code != "S12"]}
    [row] = [line for line in matrix_page.page(older).splitlines() if line.startswith("| S12")]
    assert "holds" not in row


def test_the_page_does_not_say_holds_for_a_violation_that_did_not_replay() -> None:
    result = RESULTS[Task("explored", "drain", "reference")] | {"not_played": ["S12"]}
    page = matrix_page.page(COMMITTED | {"found": [result]})
    [row] = [line for line in page.splitlines() if line.startswith("| S12")]
    assert "**not replayed**" in row
    assert "holds" not in row
    assert "not replayed (" in page
