"""A file that an earlier release cannot read has a higher format number."""

import pytest

from kvpoll.sim import Run
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source


@pytest.mark.parametrize("number", [3, 4, 5])
def test_a_run_is_written_in_format_5_with_the_cluster_that_its_own_format_means(number):
    old = read({"format": number, "title": "t", "workload": {"kind": "synthetic"}}, load())
    document = document_of(Run(load(), old, load().profile("reference"), arrivals=[]))
    assert document["format"] == 5
    topology = read(document, load()).topology
    assert topology == old.topology
    assert topology.answers_take_pages == (number == 5)
    assert topology.router.is_blind == (number < 5)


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
