"""Real ranks find each other despite a late or restarted bootstrap server, or a broken link."""

from __future__ import annotations

from pathlib import Path

import pytest
from integration.real_cluster import FAST, Cluster
from support.tcp_sockets import reset_connections, unread_bytes

from kvpoll.spec.trace import Answered, Delivered, Marked, Resulted, Sent


def test_a_request_that_arrives_before_the_bootstrap_server_is_served(tmp_path: Path) -> None:
    """Prefill retries its registration, and decode its lookup (sglang#25125)."""
    longer_than_a_start = {"bootstrap_timeout_s": 70, "topology_attempts": 70}
    with Cluster(
        tmp_path, late_servers=frozenset({"B0"}), numbers=longer_than_a_start, speed=1.0
    ) as cluster:
        with cluster.fault("B0", "bootstrap_late"):
            request = cluster.submit()
            cluster.wait_for(Answered, "D0", status="refused")
            cluster.wait_for(Answered, "P0", status="refused")
            cluster.start("B0")
        assert cluster.wait_for_answer(request).ok

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}
    assert "registration_retried" in outcome.marks


@pytest.mark.slow
def test_decode_finds_a_prefill_that_has_restarted_with_its_server(tmp_path: Path) -> None:
    """That happens when the server is in the engine's process tree. The new server is empty."""
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()

        for poll in ("Bootstrapping", "WaitingForInput"):
            in_flight = cluster.submit_and_pause_at("D0", poll)
            with cluster.fault("P0", "rank_crash"):
                cluster.kill("B0")
                cluster.kill("P0")
                cluster.resume("D0")
                assert cluster.wait_for_answer(in_flight).ok is False
                cluster.wait_until_ended(in_flight, "D0")

                cluster.start("B0")
                before_prefill = cluster.submit()
                cluster.start("P0")
            cluster.wait_until_registered()
            cluster.wait_for_answer(before_prefill)
            cluster.wait_until_ended(before_prefill, "D0")
            cluster.serve()

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_prefill_registers_again_with_a_server_that_restarted_during_its_pause(
    tmp_path: Path,
) -> None:
    """Decode restarts too, so it has no cached route and must ask the empty server (C5)."""
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        with cluster.fault("B0", "bootstrap_amnesia"), cluster.paused("P0"):
            cluster.kill("B0")
            cluster.kill("D0")
            cluster.start("B0")
            cluster.start("D0")
            request = cluster.submit()
            cluster.wait_for(Answered, "D0", status=503)
        cluster.wait_until_registered()
        cluster.wait_for_answer(request)
        cluster.wait_until_ended(request, "P0", "D0")

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


# -- a status that is lost with its connection


def delivered_serials(cluster: Cluster) -> set[int]:
    """Return the serials of the messages from P0 that D0 has read."""
    return {event.serial for event in cluster.traced(Delivered, "D0", sender="P0")}


def unread_statuses(cluster: Cluster) -> list[Sent]:
    """Return the statuses that P0 has sent, and D0 has not read."""
    delivered = delivered_serials(cluster)
    sent = cluster.traced(Sent, "P0", to="D0", message="Status*")
    return [status for status in sent if status.serial not in delivered]


def lose_the_status_of_a_request(cluster: Cluster) -> Resulted:
    """Reset decode's connection while prefill's Success is unread. Return the client's answer.

    Both processes keep running, and the next connection shows decode that a message is missing.
    """
    port = cluster.members["D0"].control_port
    request = cluster.submit_and_pause_at("P0", "Transferring")
    with cluster.paused("D0"):
        unread_before = unread_bytes(port)
        cluster.resume("P0")
        cluster.until(lambda: unread_statuses(cluster), "prefill's status")
        cluster.until(lambda: unread_bytes(port) > unread_before, "the status in decode's socket")
        (status,) = unread_statuses(cluster)

        drop = cluster.begin_fault("D0", "message_drop")
        try:
            reset_count = reset_connections(cluster.pid("D0"), port)
        except PermissionError:
            pytest.skip("this kernel or container forbids pidfd_getfd, which borrows a socket")
        assert reset_count > 0
    cluster.end_fault(drop)

    cluster.wait_for(Marked, "D0", mark="link_restored")
    cluster.launcher.change_speed(FAST)
    answer = cluster.wait_for_answer(request)
    assert status.serial not in delivered_serials(cluster), "decode has read it before the reset"
    cluster.wait_until_ended(request, "P0", "D0")
    return answer


@pytest.mark.slow
def test_a_status_that_is_lost_with_its_connection_is_sent_again(tmp_path: Path) -> None:
    """Decode publishes its pages again, and prefill repeats its answer."""
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        answer = lose_the_status_of_a_request(cluster)
        assert answer.ok is True
        assert answer.cause is None

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_a_lost_status_that_is_not_sent_again_times_the_request_out(tmp_path: Path) -> None:
    with Cluster(tmp_path, profile="reference+lost-messages-stay-lost") as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        answer = lose_the_status_of_a_request(cluster)
        assert answer.ok is False
        assert answer.cause == "waiting_timeout"

        cluster.assert_recovered()
        cluster.finish()  # The defect may violate invariants, but no process may have crashed.
