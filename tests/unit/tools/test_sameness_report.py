"""How ``make sameness`` names branches, and when it fails."""

from __future__ import annotations

from pathlib import Path

from tools.sameness.branches import CALLED, Branch, Ran, branches
from tools.sameness.sameness import Measured, complaints, only_on_engines, read_reasons, report

TEXT = """class A:
    def f(self, x):
        if x:
            x = 1
        if x:
            return 2
        try:
            return x()
        except TypeError:
            return 3

def g():
    for each in ():
        print(each)
"""
F, G = "a.py A.f", "a.py g"


def test_branches_are_named_by_their_text_and_not_by_their_line() -> None:
    ran = branches("a.py", TEXT, Ran({3, 5, 7, 8, 9, 10}, [(3, 5), (5, 7)]))
    assert ran == {
        Branch(F, each)
        for each in (CALLED, "if x: false", "if x: false #2", "except TypeError: entered")
    }
    assert ran < branches("a.py", TEXT) == branches("a.py", "\n\n" + TEXT)
    assert Branch(G, "for each in (): exhausted") in branches("a.py", TEXT) - ran


def test_a_function_that_is_never_simulated_is_one_entry() -> None:
    engines = {
        Branch(F, CALLED),
        Branch(F, "if x: true"),
        Branch(G, CALLED),
        Branch(G, "for each in (): exhausted"),
    }
    assert only_on_engines(engines, {Branch(F, CALLED)}) == [
        Branch(F, "if x: true"),
        Branch(G, CALLED),
    ]


def test_every_entry_needs_a_reason_and_every_reason_an_entry() -> None:
    reasons = read_reasons('["a.py g"]\ncalled = "Only for metrics."')
    assert complaints([Branch(G, CALLED)], reasons) == []
    assert complaints([Branch(F, CALLED)], reasons) == [
        'no simulation runs this, and it has no reason: ["a.py A.f"] "called"',
        'this reason has no entry: ["a.py g"] "called"',
    ]


def test_a_failed_measurement_fails_the_report_and_an_edited_branch_does_not(
    tmp_path: Path,
) -> None:
    offer = Branch("scheduling/room_choice.py RoomChoice.offer", CALLED)
    Measured("-m pytest", 1, {offer, Branch(G, CALLED)}).store(tmp_path / "vllm.json")
    page, wrong = report(
        Measured("", 0, set()), {"vllm": Measured.load(tmp_path / "vllm.json")}, {offer: "Because."}
    )
    assert wrong == ["vllm: its command ended with status 1"]
    assert (
        "| `scheduling/room_choice.py RoomChoice.offer` | `called` | Because. |" in page
        and "no longer exist: 1." in page
    )
