"""The committed matrix speaks of the protocol as it is."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from kvpoll.reports.pages import matrix
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load

COMMITTED = json.loads(Path(matrix.__file__).parent.with_name("matrix.json").read_text(encoding="utf-8"))


def test_the_matrix_is_of_these_tables_and_the_reference_breaks_in_no_cell() -> None:
    protocol = load()
    assert COMMITTED["spec"] == matrix.profile_digests(protocol), "the tables have changed: run make matrix"
    assert COMMITTED["protocol"] == matrix.protocol_digest(), "the protocol's code has changed: run make matrix"
    assert not COMMITTED["left"]
    of_reference = [each for each in COMMITTED["found"] if each["profile"] == "reference" and not each["transport"]]
    assert len(of_reference) > 10 and not any(each["broken"] for each in of_reference)
    assert not [each for each in COMMITTED["found"] if each.get("not_played")], "every counterexample replays"
    assert matrix.page(COMMITTED) == Path(matrix.__file__).parent.with_name("matrix.md").read_text(encoding="utf-8")


def test_the_digest_of_the_protocol_follows_its_code_and_not_its_docstrings(tmp_path: Path) -> None:
    def digest(text: str) -> str:
        (tmp_path / "sender.py").write_text(text, encoding="utf-8")
        return matrix.protocol_digest([tmp_path])

    plain = digest("def f(x):\n    return x > 1\n")
    assert digest('import os\ndef f(x):\n    """Why."""\n    # because\n    return x > 1\n') == plain
    assert digest("def f(x):\n    return x >= 1\n") != plain


def test_no_transport_costs_safety_and_only_those_without_proof_leak_pages() -> None:
    broken = {each["transport"]: set() for each in COMMITTED["found"] if each["transport"]}
    for each in COMMITTED["found"]:
        broken.get(each["transport"], set()).update(each["broken"])
    assert broken == {"shm": set(), "tcp": set(), "nixl": set(), "unfenced": {"R1"}, "nvlink": set()}


def test_every_invariant_that_a_defect_is_said_to_break_is_broken_where_it_is() -> None:
    protocol = load()
    for defect in protocol.defects.values():
        having = {profile.name for profile in protocol.profiles.values() if defect in profile.defects}
        having &= COMMITTED["spec"].keys()
        broken = {name for each in COMMITTED["found"] if each["profile"] in having for name in each["broken"]}
        assert not having or set(defect.breaks) <= broken, defect.name


@pytest.mark.parametrize(("name", "is_whole"), [("shared-room-small", False), ("one-room-small", True)])
def test_the_monitors_of_today_find_what_the_matrix_says(name: str, is_whole: bool) -> None:
    """A monitor that has gone blind changes no table."""
    protocol, label = load(), "sglang-0.5.23"
    (said,) = [each for each in COMMITTED["found"] if (each["scenario"], each["profile"]) == (name, label)]
    found = explore(load_scenario(find(name), protocol), protocol, protocol.profile(label), Limits(matrix.STATES))
    assert said["whole"] == is_whole and set(found.broken) == set(said["broken"])


def test_every_scenario_has_a_task_for_each_adapter_and_equal_settings_are_explored_once() -> None:
    todo = matrix.tasks(["late-write", "notices"], ["reference"])
    for adapter in ADAPTERS:
        assert matrix.Task("explored", "notices", "reference", adapter=adapter) in todo
        assert matrix.Task("run", "sglang-21299", "reference", adapter=adapter) in todo
    batches = matrix.batches(todo, {("notices", "reference"): 100.0})
    assert sorted(task for batch in batches for task in batch) == sorted(todo)
    assert [matrix.Task("explored", "late-write", "reference", name) for name in ("", "shm")] in batches
    assert [batch[0].scenario for batch in batches[:3]] == ["notices"] * 3, "the longest come first"


def test_the_page_shows_each_adapter() -> None:
    todo = [matrix.Task("explored", "one-room-small", "reference", adapter=name) for name in ("", *ADAPTERS)]
    found = [matrix.perform(task) for task in (*todo, matrix.Task("run", "sglang-24772", "reference", adapter="vllm"))]
    page = matrix.page({"spec": {"reference": ""}, "found": found, "seconds": 1, "jobs": 1, "left": 0})
    assert len({each["states"] for each in found[:3]}) == 3
    assert "| | reference | as vLLM | as SGLang |" in page
    assert "| one-room-small | " + " | ".join(f"holds ({each['states']:,})" for each in found[:3]) + " |" in page
    assert "| sglang-24772 (simulated) | - | holds | - |" in page
