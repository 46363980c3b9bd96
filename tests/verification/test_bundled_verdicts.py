"""`kvpoll run` has a verdict on every bundled scenario that draws its faults from a budget.

The tests of the races check the other files, whose ``[[expect]]`` requires each fault to fire.
"""

import pytest
from support.snippets import ROOT

from kvpoll.cli import main

WITH_BUDGET = [
    path.stem
    for path in sorted(ROOT.glob("sim/scenarios/**/*.toml"))
    if "\n[faults]\n" in path.read_text(encoding="utf-8")
]


@pytest.mark.parametrize("name", WITH_BUDGET)
def test_a_drawn_fault_fires(name):
    assert main(["run", name]) == 0
