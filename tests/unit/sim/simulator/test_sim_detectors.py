"""Failure detectors: silent while all is well, suspicious after enough misses, sure after a new
process epoch.
"""

from __future__ import annotations

from typing import Any

import pytest
from support.sim_stage import Played, Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.trace import Stepped
from kvpoll.statemachine.ranks.host import Listing


class Watched:
    """Decode rank D0 with a request on P0, its detector, and what its peer table concluded."""

    def __init__(self, **values: Any) -> None:
        self.stage = Stage(
            heartbeat_interval_s=2, heartbeat_max_failure=3, heartbeat_max_silent=8, **values
        )
        self.cluster = self.stage.cluster()
        self.said: list[tuple[str, int | None]] = []
        rank = self.rank = self.cluster.rank("D0")
        rank.suspect = lambda name, epoch=None: self.said.append(("suspected", epoch))
        rank.declare_dead = lambda name, epoch: self.said.append(("dead", epoch))
        rank.concerns = lambda name, epoch: True
        self.peer = rank.peers.meet("P0", Listing(0))
        (self.detector,) = self.cluster.decode[0].detectors

    def after(self, seconds: float) -> None:
        self.stage.until(self.stage.world.now + seconds)


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_a_healthy_peer_costs_no_events(watched: Watched) -> None:
    assert watched.stage.cost(10_000) == 0
    assert watched.said == []


def test_a_disturbance_that_was_nothing_costs_one_probe(watched: Watched) -> None:
    before = watched.stage.world.env.scheduled_count()
    watched.detector.disturb()
    watched.detector.disturb()
    assert watched.stage.world.env.scheduled_count() == before + 1
    assert watched.stage.cost(10_000) == 0
    assert watched.peer.state.state == "Alive"


def test_a_peer_is_suspected_after_the_last_miss_that_is_allowed(watched: Watched) -> None:
    watched.cluster.prefill[0].crash()
    watched.after(4.0)
    assert (watched.said, watched.peer.state.state) == ([], "Suspect")
    watched.after(2.0)
    assert (watched.said, watched.peer.state.state) == ([("suspected", 0)], "Lost")
    watched.after(100.0)
    assert watched.said == [("suspected", 0)]


def test_a_closed_connection_is_retried_quickly_and_a_silent_one_is_not() -> None:
    killed, cut_off = Watched(heartbeat_retry_s=0.2), Watched(heartbeat_retry_s=0.2)
    killed.cluster.prefill[0].crash()
    killed.cluster.disturb("P0")
    killed.after(0.3)
    assert (killed.said, killed.peer.state.state) == ([], "Suspect")
    killed.after(0.31)
    assert killed.said == [("suspected", 0)]
    cut_off.stage.world.network.severed.append(("P0", "D0"))
    cut_off.cluster.disturb("P0")
    cut_off.after(14.0)
    assert cut_off.said == []


def test_a_peer_that_comes_back_in_the_same_life_is_alive_again(watched: Watched) -> None:
    """A partition: nobody died, so nobody is declared dead."""
    watched.stage.world.network.severed.append(("P0", "D0"))
    watched.cluster.disturb("P0")
    watched.after(14.0)
    assert (watched.said, watched.peer.state.state) == ([], "Suspect"), (
        "silence gets more misses than a refusal"
    )
    watched.after(2.0)
    assert watched.said == [("suspected", 0)]
    watched.stage.world.network.severed.clear()
    watched.after(2.0)
    assert (watched.said, watched.peer.state.state) == ([("suspected", 0)], "Alive")


def test_a_new_epoch_declares_the_former_life_dead(watched: Watched) -> None:
    watched.cluster.prefill[0].crash()
    watched.after(20.0)
    watched.cluster.prefill[0].start()
    watched.after(2.0)
    assert watched.said == [("suspected", 0), ("dead", 0)]
    assert [(peer.state.state, peer.epoch) for peer in watched.rank.peers.instances()] == [
        ("Alive", 1)
    ]


def test_a_restart_between_two_probes_is_seen_by_its_epoch(watched: Watched) -> None:
    """C5: a restart within the interval is invisible to a probe that carries no epoch."""
    watched.cluster.prefill[0].crash()
    watched.cluster.prefill[0].start()
    watched.after(2.0)
    assert watched.said == [("dead", 0)]


def test_probes_of_the_bootstrap_server_see_neither() -> None:
    """sglang-0.5.23 probes the server's thread: a quick restart of the ranks changes nothing that
    it sees.
    """
    watched = Watched(profile="reference+only-the-server-is-probed")
    watched.cluster.prefill[0].crash()
    watched.cluster.prefill[0].start()
    watched.after(10.0)
    assert (
        watched.said == []
        and not {"peer_suspected", "peer_died"} & watched.stage.world.marks.keys()
    )


def test_a_dead_watcher_asks_nobody(watched: Watched) -> None:
    watched.cluster.prefill[0].crash()
    watched.cluster.decode[0].crash()
    watched.after(30.0)
    assert watched.said == []


def test_detectors_of_a_rank_probe_at_their_own_phase() -> None:
    """Otherwise twelve ranks would fail their rooms in the same microsecond, which no
    cluster does.
    """
    stage = Stage(Topology(prefill=shape(), decode=shape(tp=4)))
    cluster = stage.cluster()
    for rank in cluster.decode[0].ranks.values():
        rank.peers.meet("P0", Listing(0))
    cluster.prefill[0].crash()
    stage.until(30)
    suspected = [
        event.t for event in stage.events if getattr(event, "mark", "") == "peer_suspected"
    ]
    assert len(suspected) == len(set(suspected)) >= 4
    assert max(suspected) - min(suspected) > 0.1


LATE_WRITE = """
[topology.prefill]
tp = 2
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
[timing]
hostile_s = 30
[[fault]]
kind = "write_late"
target = "P0"
for_s = 5
share = 1.0
late_s = 60
[[fault]]
kind = "quick_restart"
target = "P0"
at_s = 2
for_s = 0.5
"""


def test_the_death_of_writers_is_proof_that_they_are_quiet() -> None:
    """Decode learns of each writer's death, as a mask, and the pages are free after the last."""
    run = Played(LATE_WRITE)
    first, died = run.of(Stepped, node="D0", fact="PeerDied")
    assert (first.detail, first.lease_after, died.detail) == (0b01, "Draining", 0b10)
    assert (died.poll_before, died.poll_after, died.lease_before, died.lease_after) == (
        "Failed",
        "Retired",
        "Draining",
        "Released",
    )
    assert died.t < 2.5 + 2.1
    assert run.outcome.violations == {}


def test_without_epochs_decode_waits_for_its_own_timeout() -> None:
    """The ranks are new, the server says OK, and decode never learns that its writers are gone."""
    run = Played(LATE_WRITE, profile="sglang-0.5.23")
    assert run.of(Stepped, fact="PeerDied") == []
    failed = [
        event
        for event in run.of(Stepped, node="D0")
        if event.poll_after == "Failed" != event.poll_before
    ]
    assert [(event.fact, event.detail) for event in failed] == [("DeadlineReached", "waiting")]
    assert failed[0].t > 300
