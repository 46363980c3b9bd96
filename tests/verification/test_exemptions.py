"""In whole runs, an exemption hides no bug beyond its fault, and a healthy wait raises no alarm."""

import pytest
from support.generated_runs import run_sample

from kvpoll import sim
from kvpoll.sim.hooks import RouterHooks
from kvpoll.sim.inputs.scenario import names_available
from kvpoll.spec.source import BadInput
from kvpoll.testing import UncheckedWarning

PULL = {"profile": "reference", "values": {"transfer": "pull"}}


def scenario(*requests, **tables):
    listed = [{"input_tokens": 512, "output_tokens": 2} | request for request in requests]
    return {"format": 3, "workload": {"kind": "requests", "requests": listed}, **tables}


def broken(result):
    return {violation.invariant for violation in result.violations}


def test_a_drain_does_not_excuse_a_prefill_that_ignores_an_abort():
    rows = {"PeerAborted": ["+ Bootstrapping ignored"]}
    drained = scenario(
        {"at_s": 1, "output_tokens": 1500},
        {"at_s": 3},
        topology={"adapter": "vllm", "avoids_draining": False},
        timing={"hostile_s": 100},
        fault=[{"kind": "drain", "target": "D0", "at_s": 2, "for_s": 90}],
        defect={"deaf": {"title": "aborts are ignored", "sender": rows}},
    )
    assert sim.run(drained).holds
    assert "L2" in broken(sim.run(drained, profile="reference+deaf", values={"failover_wait_s": 1}))


@pytest.mark.parametrize("kind", ["message_loss", "allocation_failure", "write_error"])
def test_a_fault_that_has_used_up_its_count_excuses_no_later_request(kind):
    fault = {"kind": kind, "target": "P0", "at_s": 0.9}
    result = sim.run(scenario({"at_s": 1}, {"at_s": 20}, fault=[fault], timing={"probes": 0}))
    assert result.holds
    assert result.coverage["L8"].checked == 1
    assert result.coverage["L8"].exempted == {"own_fault": 1}


def test_the_explorer_lets_an_attempt_during_a_drain_fail_the_one_that_it_overlaps():
    shared = scenario(
        {"at_s": 1, "room": 7},
        {"at_s": 2, "room": 7},
        topology={"scheduler": "direct", "avoids_draining": False},
        timing={"probes": 0},
        faults={"drain": 1},
    )
    with pytest.warns(UncheckedWarning, match="incomplete"):
        assert not sim.explore(shared, only=["L8"], depth=9, liveness=False).counterexamples


@pytest.mark.parametrize("name", ["memory-late", "long-prompt", "link-cut", "dynamo-13691"])
def test_a_healthy_wait_under_the_pull_protocol_is_no_violation(name):
    assert sim.run(name, adapter="vllm", **PULL).holds


def test_a_pull_whose_second_rank_gets_no_pages_releases_the_lease():
    fault = {"kind": "allocation_failure", "target": "D0/tp1", "count": 1}
    assert sim.run(scenario({"at_s": 1}, topology={"decode": {"tp": 2}}, fault=[fault]), **PULL)


def test_a_hang_under_the_pull_protocol_blames_no_rank():
    class SkipsDecode(RouterHooks):
        def dispatch(self, request, side):
            if side == "prefill":
                super().dispatch(request, side)

    violated = sim.run("happy", hooks=[SkipsDecode], **PULL).outcome.violations["L1"]
    assert violated.node == "R"
    assert violated.text == "the client has no answer 240 s after admission"


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["", "engines", "field", "small", "clock", "pairing", "pull"])
def test_the_reference_holds_on_every_scenario_that_the_pull_protocol_can_run(folder):
    results = {}
    for name in names_available(folder):
        try:
            results[name] = run_sample(name, profile="reference", changes=["transfer=pull"])
        except BadInput as error:
            if "transfer=pull" not in str(error):
                raise
    # The scenarios were written for the push protocol, so some of their faults miss.
    assert any(any(result.faults_fired) for result in results.values())
    assert [name for name, result in results.items() if broken(result)] == []


@pytest.mark.parametrize("kind", ["write_fail", "write_partial", "pp_abort", "message_duplicate"])
def test_a_fault_that_hits_a_share_of_requests_excuses_only_those(kind):
    result = sim.run(
        scenario(
            *({"at_s": 2 + number, "input_tokens": 4000} for number in range(12)),
            topology={"prefill": {"pp": 2}},
            timing={"probes": 0},
            fault=[{"kind": kind, "target": "P0", "at_s": 1, "share": 0.3}],
        )
    )
    assert result.holds
    assert not result.outcome.unfired
    assert result.outcome.succeeded > 0
    assert result.coverage["L8"].checked == result.outcome.succeeded


def test_a_rival_does_not_excuse_the_failure_of_a_request_that_is_being_sent():
    rows = {
        "WriteCompleted": [
            "+ Transferring -> Failed because decode_lost: uncount_write, NotifyDecode(Failed)"
        ]
    }
    shared = scenario(
        {"at_s": 1, "room": 7},
        {"at_s": 2, "room": 7},
        topology={"link_bytes_per_s": 2e7},
        timing={"probes": 0},
        defect={"fails": {"title": "the room's holder fails", "sender": rows}},
    )
    assert sim.run(shared).holds
    assert "L8" in broken(sim.run(shared, profile="reference+fails"))


@pytest.mark.parametrize(
    "lateness",
    [
        {"kind": "router_lag", "target": "R", "decode_s": 1},
        {"kind": "leg_delay", "target": "D0", "delay_s": 1},
    ],
)
@pytest.mark.parametrize(("after_s", "cause"), [(0.5, "client_left"), (1.5, "decode_abort")])
def test_an_abort_is_a_cause_only_once_its_leg_has_arrived(lateness, after_s, cause):
    abort = {"target": "R", "at_s": 1, "share": 1, "random": False}
    racing = scenario(
        {"at_s": 2, "input_tokens": 4000},
        topology={"link_bytes_per_s": 2e7},
        timing={"probes": 0},
        fault=[
            lateness | {"at_s": 1},
            abort | {"kind": "decode_abort", "after_s": after_s},
            abort | {"kind": "client_abort", "after_s": 6},
        ],
    )
    loser = "decode_abort" if cause == "client_left" else "client_abort"
    with pytest.warns(UncheckedWarning, match=f"never fired: {loser}"):
        result = sim.run(racing)
    assert result.outcome.causes == {cause: 1}
    assert "S9" not in broken(result)
