"""A page that is freed too early breaks S1, although no other request wants it."""

import pytest
from support.emulated_cuda.mutants import mutated

from kvpoll import sim
from kvpoll.sim.schedulers.simulated import Simulated
from kvpoll.sim.simulator import transport
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.ranks.host import Path
from kvpoll.statemachine.ranks.rank import Rank

DECODE_ABORT = {"kind": "decode_abort", "share": 1, "after_s": 1, "random": False}


def late_write(late_s, target="P0"):
    return {"kind": "write_late", "target": target, "share": 1, "late_s": late_s}


def one_request(*faults, **topology):
    request = {"at_s": 3, "input_tokens": 512, "output_tokens": 2}
    return {
        "format": 3,
        "topology": topology,
        "workload": {"kind": "requests", "requests": [request]},
        "timing": {"hostile_s": 90, "probes": 0},
        "fault": list(faults),
    }


def broken(scenario, **options):
    result = sim.run(scenario, **options)
    assert result.unfired == []
    return {violation.invariant for violation in result.violations}


def assert_only_the_mutant_breaks(scenario, *change):
    assert broken(scenario) == set()
    with mutated(*change):
        assert "S1" in broken(scenario)


@pytest.mark.parametrize("defect", ["pages-reused-at-once", "source-pages-reused-at-once"])
def test_pages_are_freed_under_a_late_write(defect):
    assert "S1" in broken(one_request(late_write(3), DECODE_ABORT), defects=[defect])


@pytest.mark.parametrize("kind", ["shm", "tcp", "nixl", "nvlink"])
def test_a_write_that_is_awaited_or_refused_breaks_nothing(kind):
    assert broken(one_request(late_write(60), DECODE_ABORT, transport=kind)) == set()


def test_a_read_that_outlasts_its_lease_is_safe_only_if_decode_discards_it():
    lost_heartbeats = {"kind": "message_loss", "target": "D0", "message": "Heartbeat", "count": 6}
    scenario = one_request(late_write(40), lost_heartbeats)
    assert "S1" in broken(scenario, profile="vllm-0.32")
    assert "S1" not in broken(scenario, profile="vllm-0.35")


def test_a_closed_generation_does_not_stop_a_rank_that_maps_the_pages(monkeypatch):
    """P0/tp1 writes through a mapping, as an older release does that cannot offer reads."""
    is_cut = transport.Transport._is_cut

    def path_to(host, peer, epoch):
        return Path(may_be_mapped=peer == "P0/tp1", can_offer=False)

    def is_cut_unless_mapped(self, write):
        return write.source.node != "P0/tp1" and is_cut(self, write)

    monkeypatch.setattr(Simulated, "path_to", path_to)
    monkeypatch.setattr(transport.Transport, "_is_cut", is_cut_unless_mapped)
    scenario = one_request(late_write(60), DECODE_ABORT, transport="nixl", prefill={"tp": 2})
    condition = 'route.protection in ("generations", "reads")'
    assert_only_the_mutant_breaks(scenario, Receiver._generation_closed, condition, "True")


def test_the_exit_of_a_prefill_does_not_end_the_read_of_a_failed_request():
    abort = {"kind": "prefill_abort", "share": 1, "after_s": 1}
    drain = {"kind": "drain", "target": "P0", "at_s": 3.5}
    scenario = one_request(late_write(1.07), abort, drain, transport="nvlink", ends_reads=False)
    condition = "self._may_be_reading(lost, confirmed)"
    assert_only_the_mutant_breaks(scenario, Receiver._lose_prefill, condition, "False")


def test_a_successor_does_not_end_the_write_of_a_paused_prefill():
    replace = {"kind": "stale_resume", "target": "P0", "at_s": 4, "for_s": 10}
    scenario = one_request(late_write(60), replace)
    assert_only_the_mutant_breaks(scenario, Receiver._lose_prefill, "not is_quiet", "False")


def test_a_rank_that_closes_during_a_write_sends_no_goodbye(monkeypatch):
    """An endpoint waits only briefly for its writes when it is closed."""
    start = Cluster.start

    def close(rank):
        rank.drain()
        rank.say_goodbye()

    def start_and_close_later(cluster, *arguments):
        start(cluster, *arguments)
        cluster.world.after(5, close, cluster.rank("P0"))

    monkeypatch.setattr(Cluster, "start", start_and_close_later)
    scenario = one_request(late_write(3), DECODE_ABORT)
    assert_only_the_mutant_breaks(scenario, Rank.say_goodbye, "self.is_quiet", "True")
