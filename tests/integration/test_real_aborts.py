"""Aborts on real processes: at every poll state, in a storm, on one stage, and in reused rooms."""

from __future__ import annotations

import random
from itertools import product
from pathlib import Path

import pytest
from integration.real_cluster import POLL_STATES, Cluster

from kvpoll.spec.trace import Resulted, Stepped
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request

ABORTERS = ("prefill", "decode", "client")


def abort(cluster: Cluster, request: Request, aborter: str) -> None:
    """Abort a request. ``aborter`` is one of ``ABORTERS``, or the name of a prefill rank."""
    if aborter == "client":
        cluster.router.client_leaves(request.rid)
    elif aborter in ("prefill", "decode"):
        cluster.abort_on(aborter, request)
    else:
        cluster.members[aborter].give_up(request, "stage_abort")


def abort_at(
    cluster: Cluster, node: str, poll: str, aborter: str, may_succeed: bool = False
) -> Request:
    """Abort a request while a rank is paused at a poll state, and return it once it has failed.

    A resumed rank may complete the request before it reads the abort. Unless ``may_succeed``, this
    then asserts that no rank has failed the request, and tries another.
    """
    for _ in range(5):
        request = cluster.submit_and_pause_at(node, poll, tokens=2048)
        abort(cluster, request, aborter)
        cluster.resume(node)
        answer = cluster.wait_for_answer(request)
        if may_succeed or not answer.ok:
            return request
        steps = [event for event in cluster.events if isinstance(event, Stepped)]
        polls = [step.poll_after for step in steps if step.incarnation.pair == request.pair]
        assert "Failed" not in polls, "the request has failed on a rank, and was served"
    raise AssertionError(f"five requests were served that {aborter} aborted at {poll} of {node}")


def wait_for_answers(cluster: Cluster, requests: list[Request], count: int) -> None:
    """Wait until timers have added ``count`` requests to the list, and each has its answer."""
    cluster.until(lambda: len(requests) == count, f"{count} requests")
    for request in requests:
        cluster.wait_for_answer(request)


def test_an_abort_at_any_poll_state_ends_both_sides_and_frees_the_pages(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        for aborter, (node, poll) in product(ABORTERS, POLL_STATES):
            # From WaitingForInput on, prefill may have written everything by the time it pauses.
            may_have_written = node == "P0" and poll != "Bootstrapping"
            may_succeed = poll == "Success" or may_have_written
            request = abort_at(cluster, node, poll, aborter, may_succeed)
            cluster.wait_until_ended(request, "P0", "D0")

        cluster.until(lambda: not cluster.held_pages("P0"), "the release of prefill's pages")
        cluster.until(lambda: not cluster.held_pages("D0"), "the release of decode's pages")
        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_an_abort_storm_over_two_engines_of_each_side_leaks_nothing(tmp_path: Path) -> None:
    """Sixty requests arrive in three seconds, and four in five are aborted within 0.4 s."""
    count = 60
    engines = EngineShape(count=2, kv_pages=64, rows=16)
    rng = random.Random(7)
    requests: list[Request] = []
    with Cluster(tmp_path, prefill=engines, decode=engines) as cluster:
        cluster.wait_until_registered("P0")
        cluster.wait_until_registered("P1")

        def submit_and_maybe_abort() -> None:
            request = cluster.submit(tokens=rng.choice([100, 512, 2048]))
            requests.append(request)
            if rng.random() < 0.8:
                aborter = rng.choice(ABORTERS)
                cluster.launcher.after(rng.uniform(0.0, 0.4), abort, cluster, request, aborter)

        for number in range(count):
            cluster.launcher.after(0.05 * number, submit_and_maybe_abort)
        wait_for_answers(cluster, requests, count)
        for request in requests:
            cluster.wait_until_ended(request, f"P{request.prefill}", f"D{request.decode}")

        cluster.assert_recovered(probes=4)
        outcome = cluster.finish()
    assert outcome.violations == {}
    failures = [answer for answer in outcome.traced(Resulted)[:count] if not answer.ok]
    assert len(failures) > 5
    assert len(failures) < count


@pytest.mark.slow
def test_all_pipeline_stages_drop_a_request_that_one_of_them_aborts(tmp_path: Path) -> None:
    """The pipeline serves the next request, unlike in sglang#26912 and sglang#34572."""
    prefill = EngineShape(sizes=Sizes(pp=4), kv_pages=64, rows=16)
    stages = [f"P0/pp{stage}" for stage in range(4)]
    with Cluster(tmp_path, prefill=prefill) as cluster:
        for stage in stages:
            cluster.wait_until_registered(stage)
        cluster.serve()

        for stage, poll in product(stages, ("Bootstrapping", "WaitingForInput")):
            request = abort_at(cluster, stage, poll, aborter=stage)
            cluster.wait_until_ended(request, *stages, "D0")
            cluster.serve(tokens=2048)

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_a_reused_room_fails_a_request_only_as_room_in_use(tmp_path: Path) -> None:
    """Half of forty requests get the room of a recent one, which may or may not have ended."""
    count = 40
    rng = random.Random(11)
    rooms: list[int] = []
    requests: list[Request] = []

    def recent_room_or_none() -> int | None:
        if rooms and rng.random() < 0.5:
            return rng.choice(rooms[-8:])
        return None

    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        cluster.router.before_dispatch.append(lambda request: rooms.append(request.pair[0]))
        cluster.router.reuse_room = recent_room_or_none

        for number in range(count):
            cluster.launcher.after(0.1 * number, lambda: requests.append(cluster.submit(output=20)))
        wait_for_answers(cluster, requests, count)

        cluster.router.reuse_room = lambda: None
        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}
    distinct_rooms = {request.pair[0] for request in requests}
    assert len(distinct_rooms) < count
    assert "rival_rejected" in outcome.marks
    causes = {answer.cause for answer in outcome.traced(Resulted) if not answer.ok}
    assert causes == {"room_in_use"}
