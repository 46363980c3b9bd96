"""SIGKILL of every kind of process at every poll state, and restarts at the same address.

The cluster runs at speed 1, so that a new process that waits for a core is not suspected.
"""

from __future__ import annotations

from collections import Counter
from itertools import product
from pathlib import Path

import pytest
from integration.real_cluster import PEER, POLL_STATES, Cluster

from kvpoll.spec.trace import NodeStarted, Resulted

STATES_THAT_NEED_THE_SERVER = [("P0", "Bootstrapping"), ("D0", "Bootstrapping")]
LEASES_THAT_KEEP_PAGES = {"Draining", "Quarantined", "Settled"}
"""Pages are kept while a write may still reach them, or while their request decodes."""


def wait_until_held_pages_are_justified(cluster: Cluster, node: str, when: str) -> None:
    def leases() -> set[str]:
        return {cluster.steps(node, pair)[-1].lease_after for pair in cluster.held_pages(node)}

    cluster.until(
        lambda: leases() <= LEASES_THAT_KEEP_PAGES, f"a reason for every page of {node} {when}"
    )


def kill_and_restart_at(cluster: Cluster, victim: str, node: str, poll: str) -> None:
    """Kill ``victim`` while ``node`` is paused at a poll state. Restart it once the request ends."""
    survivors = {"P0", "D0"} - {victim}
    request = cluster.submit_and_pause_at(node, poll)
    with cluster.fault(victim, "rank_crash"):
        cluster.kill(victim)
        cluster.resume(node)
        cluster.wait_until_ended(request, *survivors)
        cluster.wait_for_answer(request)
        for survivor in survivors:
            when = f"after {victim} was killed at {poll} of {node}"
            wait_until_held_pages_are_justified(cluster, survivor, when)
        cluster.start(victim)
    cluster.wait_until_registered()


@pytest.mark.slow
def test_the_cluster_recovers_from_a_kill_of_any_process_at_any_poll_state(tmp_path: Path) -> None:
    kills = [*product(["P0", "D0"], POLL_STATES), *product(["B0"], STATES_THAT_NEED_THE_SERVER)]
    with Cluster(tmp_path, speed=1.0) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        for victim, (node, poll) in kills:
            kill_and_restart_at(cluster, victim, node, poll)
            cluster.serve()

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}
    starts = Counter(event.node for event in outcome.traced(NodeStarted))
    assert starts["P0"] == 1 + len(POLL_STATES)
    assert starts["D0"] == 1 + len(POLL_STATES)
    assert starts["B0"] == 1 + len(STATES_THAT_NEED_THE_SERVER)


def restart_peer_unnoticed(cluster: Cluster, survivor: str, poll: str) -> None:
    """Restart the peer of a rank that is paused at a poll state, and see the request end.

    The survivor's next message comes from the new process, at the old address. So it learns of the
    restart from the epoch, and not from a timeout.
    """
    victim = PEER[survivor]
    address = cluster.members[victim].endpoint
    request = cluster.submit_and_pause_at(survivor, poll)
    with cluster.fault(victim, "quick_restart"):
        cluster.kill(victim)
        cluster.start(victim)
    assert cluster.members[victim].endpoint == address

    cluster.resume(survivor)
    cluster.wait_until_registered()
    cluster.wait_for_answer(request)
    cluster.wait_until_ended(request, survivor)


def restart_prefill_after_it_is_suspected(cluster: Cluster) -> None:
    """Keep prefill down until decode has given up on it. Requests fail in the meantime."""
    with cluster.fault("P0", "rank_crash"):
        in_flight = cluster.submit_and_pause_at("D0", "WaitingForInput")
        cluster.kill("P0")
        cluster.resume("D0")

        while_down = cluster.submit()
        assert cluster.wait_for_answer(while_down).cause == "connection_refused"
        assert cluster.wait_for_answer(in_flight).ok is False

        cluster.run_for(15.0)
        cluster.start("P0")
    cluster.wait_until_registered()


@pytest.mark.slow
def test_a_peer_that_restarts_at_its_address_serves_new_requests(tmp_path: Path) -> None:
    with Cluster(tmp_path, speed=1.0) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        for survivor, poll in POLL_STATES:
            restart_peer_unnoticed(cluster, survivor, poll)
            cluster.serve()
        restart_prefill_after_it_is_suspected(cluster)

        cluster.assert_recovered(probes=2)
        outcome = cluster.finish()
    assert outcome.violations == {}
    probe_answers = outcome.traced(Resulted)[-2:]
    assert [answer.ok for answer in probe_answers] == [True, True]
