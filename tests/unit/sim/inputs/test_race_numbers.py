"""A race is found by the number of its issue and of its fix."""

import pytest

from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.outcomes.catalogue import known_races, link
from kvpoll.sim.outcomes.race_search import search
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput


@pytest.fixture(scope="module")
def races():
    return known_races(load())


@pytest.mark.parametrize(
    ("number", "name"),
    [
        (26912, "sglang-26912"),
        (27028, "sglang-26912"),
        (23430, "sglang-25125"),
        (21297, "sglang-21299"),
    ],
)
def test_each_spelling_finds_the_race(races, number, name):
    for prefix in ("", "#", "sglang-", "SGLang#", "https://github.com/sgl-project/sglang/pull/"):
        reference = f"{prefix}{number}"
        assert find(reference).stem == name
        assert name in [race.name for race in search(races, [reference]).matches]


def test_the_report_of_every_race_leads_to_a_race_of_that_report(races):
    reports = {race.name: race.upstream for race in races}
    for report in reports.values():
        assert reports[find(report).stem] == report
        assert find(link(report)) == find(report)


@pytest.mark.parametrize("name", ["vllm-27028", "sglang-2702", "7028", "runs/27028"])
def test_another_number_or_project_is_not_taken_for_it(name):
    with pytest.raises(BadInput, match="unknown scenario"):
        find(name)


def test_a_run_by_number_replays(tmp_path):
    trace = str(tmp_path / "trace.jsonl")
    assert main(["run", "sglang#23430", "--record", trace]) == 0
    assert main(["replay", trace]) == 0
