"""A file that an earlier release cannot read has a higher format number."""

from dataclasses import replace

import pytest

from kvpoll.sim import Run
from kvpoll.sim.inputs.scenario import find, load_scenario
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source


@pytest.mark.parametrize(
    ("step", "number"),
    [
        ("a deadline of P0 passes: bootstrap of room 1/0", 3),
        ("a deadline of P0 passes before all others: bootstrap of room 1/0", 4),
        ("the cluster starts without B0", 4),
    ],
)
def test_a_scenario_is_written_in_the_lowest_format_that_has_its_steps(step, number):
    scenario = replace(load_scenario(find("happy"), load()), order=(step,))
    assert document_of(Run(load(), scenario, load().profile("reference")))["format"] == number


def test_a_scenario_of_format_4_opens(tmp_path):
    path = tmp_path / "new.toml"
    path.write_text('format = 4\ntitle = "new"\nworkload = { kind = "synthetic" }\n')
    assert load_scenario(path, load()).title == "new"


def test_each_bundled_defect_with_needs_has_format_2():
    formats = {defect.entry.get("format") for defect in load().defects.values() if defect.needs}
    assert formats == {2}


def test_a_later_defect_format_is_refused_by_its_number(tmp_path):
    path = tmp_path / "later.toml"
    path.write_text('format = 3\ntitle = "later"\nunknown_key = 1\n')
    with pytest.raises(
        BadInput, match="unknown defect format 3; this kvpoll reads format = 1 or 2"
    ):
        load().read_defect(Source(str(path), path.read_text()))
