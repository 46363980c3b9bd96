"""A simulated decode computes the prompts for which it gets no KV."""

import pytest

from kvpoll import sim
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput

PREFILL_FIRST = {"dispatch": "prefill_first"}
TOPOLOGIES = {
    "prefill first": PREFILL_FIRST,
    "groups": {"dispatch": "prefill_first", "prefill": {"tp": 2}, "decode": {"tp": 2}},
    "a small pool": {"dispatch": "prefill_first", "decode": {"tp": 2, "kv_pages": 14}},
}
FAILED_WRITES = {"kind": "write_fail", "target": "P0", "at_s": 0, "for_s": 5, "share": 1.0}


def scenario(topology, *faults, requests=1, **more):
    listed = [
        {"at_s": 0.5 + 0.9 * number, "input_tokens": 3000, "output_tokens": 8}
        for number in range(requests)
    ]
    return {
        "format": 6,
        "topology": topology,
        "model": {"recompute": True},
        "workload": {"kind": "requests", "requests": listed},
        "fault": list(faults),
    } | more


def play(played, **options):
    """Return the broken invariants, whether each request succeeded, and decode's computations."""
    events = []
    result = sim.run(played, events=events, **options)
    answers = [event.ok for event in events if isinstance(event, trace.Resulted)]
    computed = [e for e in events if isinstance(e, trace.Computed) and e.node.startswith("D")]
    return {violation.invariant for violation in result.violations}, answers, computed


@pytest.mark.parametrize("topology", TOPOLOGIES.values(), ids=TOPOLOGIES)
def test_a_failed_load_costs_no_request(topology):
    broken, answers, computed = play(scenario(topology, FAILED_WRITES))
    assert not broken and all(answers)
    assert len(computed) == topology.get("decode", {}).get("tp", 1)
    _, answers, computed = play(scenario(topology, FAILED_WRITES, model={}))
    assert not answers[0] and not computed


def test_a_healthy_pair_computes_nothing_on_decode():
    broken, answers, computed = play(scenario(PREFILL_FIRST))
    assert not broken and all(answers) and not computed


def test_an_aborted_request_is_not_computed():
    late = FAILED_WRITES | {"kind": "write_late", "late_s": 3}
    abort = FAILED_WRITES | {"kind": "decode_abort", "target": "R", "after_s": 1, "random": False}
    broken, answers, computed = play(scenario(PREFILL_FIRST, late, abort))
    assert not broken and not answers[0] and not computed


def test_loads_that_go_on_failing_are_an_outage_although_every_request_succeeds():
    restart = {"kind": "rank_crash", "target": "D0", "at_s": 3, "for_s": 2}
    broken, answers, _ = play(
        scenario(PREFILL_FIRST, restart), values={"agent_cache": "by_address"}
    )
    assert "L4" in broken and all(answers)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::kvpoll.testing.UncheckedWarning")
@pytest.mark.parametrize(("name", "seed"), [("groups", 5), ("groups", 8), ("a small pool", 24)])
def test_it_keeps_the_invariants_under_drawn_faults(name, seed):
    played = scenario(TOPOLOGIES[name], requests=30, draws_faults=True)
    broken, _, computed = play(played, seed=seed)
    assert computed and not broken


@pytest.mark.parametrize(
    ("topology", "values", "message"),
    [
        ({"prefill": {"pp": 2}, "decode": {"pp": 2}}, {}, "recompute needs pp = 1 on decode"),
        ({}, {"transfer_params": "dropped"}, "prefill_first"),
    ],
)
def test_what_cannot_be_simulated_is_refused(topology, values, message):
    with pytest.raises(BadInput, match=message):
        sim.run(scenario(topology), values=values)
