"""A file that an earlier release cannot read has a higher format number."""

import pytest

from kvpoll import sim
from kvpoll.sim import Run
from kvpoll.sim.inputs.scenario import load_scenario
from kvpoll.sim.inputs.scenario_text import read
from kvpoll.sim.outcomes.run_checks import compare_run
from kvpoll.sim.outcomes.run_document import document_of
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput, Source


@pytest.mark.parametrize("number", [3, 4, 5, 6])
@pytest.mark.parametrize("page_tokens", [16, 512])
def test_a_run_is_written_in_format_6_with_the_cluster_that_its_format_means(number, page_tokens):
    data = {"format": number, "title": "t", "workload": {"kind": "synthetic"}}
    old = read(data | {"topology": {"page_tokens": page_tokens}}, load())
    document = document_of(Run(load(), old, load().profile("reference"), arrivals=[]))
    assert document["format"] == 6
    topology = read(document, load()).topology
    assert topology == old.topology
    assert topology.answers_take_pages == (number >= 5)
    assert topology.router.is_blind == (number < 5)
    assert (topology.decode.kv_pages == 4096) == (number < 6 or page_tokens == 512)


@pytest.mark.parametrize(
    ("fault", "succeeds"),
    [({"kind": "write_fail", "late_s": 2}, True), ({"kind": "write_late", "late_s": 0}, False)],
)
def test_a_recorded_run_of_format_5_keeps_the_ends_of_its_writes(fault, succeeds):
    """Then ``late_s`` alone decided whether a write failed."""
    expected = {"profile": "reference+health=process_alive", "shows": ["O2"]}
    scenario = {
        "format": 5,
        "workload": {
            "kind": "requests",
            "requests": [{"at_s": 1, "input_tokens": 9, "output_tokens": 2}],
        },
        "timing": {"probes": 0},
        "fault": [fault | {"target": "P0", "share": 1.0}],
        "expect": [{"profile": "reference", "marks": [f"fault:{fault['kind']}"]}, expected],
    }
    result = sim.run(scenario)
    assert result.outcome.succeeded == succeeds
    assert compare_run(result.prepared, result.outcome)


def test_a_scenario_of_format_4_opens(tmp_path):
    path = tmp_path / "new.toml"
    path.write_text('format = 4\ntitle = "new"\nworkload = { kind = "synthetic" }\n')
    assert load_scenario(path, load()).title == "new"


def test_each_bundled_defect_with_needs_has_format_2():
    formats = {defect.entry.get("format") for defect in load().defects.values() if defect.needs}
    assert formats == {2}


def test_a_later_defect_format_is_refused_by_its_number(tmp_path):
    path = tmp_path / "later.toml"
    path.write_text('format = 4\ntitle = "later"\nunknown_key = 1\n')
    with pytest.raises(
        BadInput, match="unknown defect format 4; this kvpoll reads format = 1 to 3"
    ):
        load().read_defect(Source(str(path), path.read_text()))
