"""The long searches run a new sample for each commit, and never forget a case that has failed."""

import sys

import pytest
from support.generated_runs import run_sample
from support.waivers import is_reused_room_misled
from tools import generated, sampling

from kvpoll.spec import trace

NAMES = [f"case {number}" for number in range(100)]


@pytest.fixture
def kept(tmp_path, monkeypatch):
    monkeypatch.setattr(sampling, "KEPT", tmp_path)
    return tmp_path


def test_a_seed_selects_its_share_of_the_cases():
    first, again, other = (sampling.Sample("x", seed, 0.3).among(NAMES) for seed in (1, 1, 2))
    assert len(first) == 30
    assert first == again != other
    assert sampling.Sample("x", 1, 1.0).among(NAMES) == NAMES


def test_a_failed_case_is_kept_once(kept):
    sample = sampling.Sample("x", 1, 0.0)
    for name in ("a case", "another", "a case"):
        sample.keep(name)
    assert sample.kept() == ["a case", "another"]
    assert sample._replace(search="y").kept() == []


@pytest.mark.slow
def test_a_failed_scenario_fails_later_samples_without_its_generator(kept, monkeypatch, capsys):
    def status(*runs):
        monkeypatch.setattr(generated, "sampled_runs", lambda sample: list(runs))
        monkeypatch.setattr(sys, "argv", ["generated", "--first-seed", "0", "--jobs", "1"])
        return generated.main()

    healthy = ("swarm-100552", 100552, "sglang")
    assert status(healthy) == 0
    assert not list(kept.iterdir())
    monkeypatch.setattr(generated, "is_reused_room_misled", lambda *run: False)
    assert status(("swarm-891810", 891810, "sglang")) == 1
    capsys.readouterr()
    monkeypatch.delattr(generated, "swarm_with_failovers")
    assert status() == 1
    assert "L9 on P0/dp0/tp0" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("seed", [881091, 891810])
def test_the_waiver_of_a_reused_room_has_a_bound(seed):
    scenario, events = generated.swarm_with_failovers(seed), []
    run_sample(scenario, adapter="sglang", events=events)
    (violation,) = (each for each in events if isinstance(each, trace.Violated))
    assert is_reused_room_misled(scenario, "sglang", events)
    assert not is_reused_room_misled(scenario, None, events)
    assert not is_reused_room_misled(scenario, "sglang", [*events, violation])
    hung = [e for e in events if not (isinstance(e, trace.Resulted) and e.pair == violation.pair)]
    assert not is_reused_room_misled(scenario, "sglang", hung)
