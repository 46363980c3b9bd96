"""Deep queues in the simulator: its index changes no run, slices harm none, and a fleet holds."""

import pytest
from support.markers import quick

from kvpoll import sim
from kvpoll.sim.schedulers import deep_queues
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.statemachine.ranks import timers

SHAPES = [
    ({}, {}),
    ({"tp": 2}, {"tp": 2}),
    ({"tp": 2, "pp": 2}, {}),
    ({"dp": 2, "pp": 2}, {"pp": 2}),
]
CASES = [(seed, adapter) for seed in range(len(SHAPES)) for adapter in ("sglang", "vllm")]


def overloaded(seed, adapter, **options):
    prefill, decode = SHAPES[seed % len(SHAPES)]
    scenario = {
        "topology": {"prefill": {**prefill, "kv_pages": 60}, "decode": {**decode, "slots": 6}},
        "workload": {
            "kind": "poisson",
            "rate_per_s": 10,
            "input_tokens": 9000,
            "output_tokens": 40,
        },
        "timing": {"hostile_s": 15},
    }
    return sim.run(scenario, adapter=adapter, faults="swarm", seed=seed, **options)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "adapter"), CASES)
def test_the_index_of_deep_queues_changes_no_event(monkeypatch, seed, adapter):
    plain = []
    with monkeypatch.context() as patch:
        patch.setattr(Scheduler, "may_index", False)
        overloaded(seed, adapter, events=plain)

    indexed = []
    used = []
    keep = deep_queues.DeepQueues.keep
    monkeypatch.setattr(deep_queues, "DEEP", 3)
    monkeypatch.setattr(deep_queues.DeepQueues, "keep", lambda *given: used.append(keep(*given)))
    overloaded(seed, adapter, events=indexed)
    assert used
    for plain_event, indexed_event in zip(plain, indexed, strict=True):
        assert indexed_event == plain_event


@pytest.mark.parametrize(
    ("seed", "adapter"), quick(CASES, (0, "vllm"), (1, "sglang"), (3, "sglang"))
)
def test_other_events_may_come_between_the_slices_of_a_mass_event(monkeypatch, seed, adapter):
    next_slice = timers.Timers._next_slice
    postponed = []

    def recording_next_slice(self):
        postponed.extend(self._unfinished)
        return next_slice(self)

    monkeypatch.setattr(timers, "SLICE", 1)
    monkeypatch.setattr(timers, "SLICE_PAUSE_S", 0.005)
    monkeypatch.setattr(timers.Timers, "_next_slice", recording_next_slice)
    assert not overloaded(seed, adapter).violations
    assert postponed


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["sglang", "vllm"])
def test_a_fleet_with_thousands_queued_holds_while_engines_are_replaced(adapter):
    result = sim.run("fleet-queued", adapter=adapter)
    assert not result.violations
    assert result.outcome.succeeded > 2000
    assert result.outcome.marks["peer_died"] > 32
