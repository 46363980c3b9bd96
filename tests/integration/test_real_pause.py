"""SIGSTOP of every kind of process at every poll state, and of a writer in mid-write."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from integration.real_cluster import FAST, PAGE_TOKENS, PEER, POLL_STATES, Cluster

from kvpoll.harness.cluster.pattern import is_corrupt
from kvpoll.harness.real_run import PAGE
from kvpoll.spec.trace import Fenced, Marked, Released, WritePosted, WriteSettled
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request

SUSPICION_S = 16.0
"""A silent peer is suspected by then: after two heartbeats of 4 s, and the one before them."""


def has_suspected_a_peer(cluster: Cluster) -> bool:
    return any(cluster.traced(Marked, node, mark="peer_suspected") for node in ("P0", "D0"))


def test_a_short_pause_at_any_poll_state_does_not_change_the_answer(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        for victim, (node, poll) in product(("P0", "D0", "B0"), POLL_STATES):
            request = cluster.submit_and_pause_at(node, poll)
            with cluster.paused(victim):
                cluster.resume(node)
            answer = cluster.wait_for_answer(request)
            should_succeed = poll != "Failed"
            # A busy machine can turn a short pause into a long one.
            if not has_suspected_a_peer(cluster):
                assert answer.ok is should_succeed
            cluster.wait_until_ended(request, "P0", "D0")

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_a_rank_that_resumes_after_it_was_suspected_does_no_harm(tmp_path: Path) -> None:
    """At every poll state, its peer ends the request during the pause, by suspicion or timeout."""
    with Cluster(tmp_path, speed=FAST) as cluster:
        cluster.wait_until_registered()
        cluster.serve()

        for victim, poll in POLL_STATES:
            request = cluster.submit_and_pause_at(victim, poll)
            with cluster.paused(victim):
                cluster.run_for(SUSPICION_S)
                cluster.wait_until_ended(request, PEER[victim])
            cluster.wait_for_answer(request)
            cluster.wait_until_ended(request, "P0", "D0")
            # New requests may fail until the peer's next heartbeat has been answered.
            cluster.until(lambda: cluster.wait_for_answer(cluster.submit()).ok, "a success")

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert "peer_suspected" in outcome.marks
    assert outcome.violations == {}


@pytest.mark.slow
def test_a_paused_bootstrap_server_fails_only_requests_without_a_known_route(
    tmp_path: Path,
) -> None:
    with Cluster(tmp_path, speed=FAST / 2) as cluster:
        cluster.wait_until_registered()

        with cluster.paused("B0"):
            request = cluster.submit()
            assert cluster.wait_for_answer(request).cause == "bootstrap_timeout"
            cluster.wait_until_ended(request, "P0", "D0")

        cluster.serve()  # Decode looks the route up, and keeps it.

        with cluster.paused("B0"):
            for node, poll in POLL_STATES:
                request = cluster.submit_and_pause_at(node, poll)
                cluster.resume(node)
                should_succeed = poll != "Failed"
                assert cluster.wait_for_answer(request).ok is should_succeed

        cluster.assert_recovered()
        outcome = cluster.finish()
    assert outcome.violations == {}


# -- a writer that resumes after its request was aborted

PROMPT_PAGES = 18
PROMPT_TOKENS = PROMPT_PAGES * PAGE_TOKENS
BYTES_PER_S = 6e6
"""A prompt's 9 MiB take 1.5 s and three frames of tcp, so its writer can be paused in between."""

NO_FENCE = {"fence_after_s": 600}
"""Decode could refuse bytes that come over tcp. With this it waits for the writer, as over shm."""

NO_SUSPICION = {"heartbeat_max_silent": 100}
"""Decode closes the connection of a suspected writer, and a busy machine makes the pause that long."""


@contextlib.contextmanager
def slow_cluster(
    folder: Path, transport: str, numbers: dict[str, Any] | None = None, **settings: Any
) -> Iterator[Cluster]:
    """Run two prefill ranks that write slowly, and a decode rank with pages for two prompts."""
    with Cluster(
        folder,
        transport=transport,
        bytes_per_s=BYTES_PER_S,
        speed=5.0,
        numbers=NO_SUSPICION | (numbers or {}),
        layout=replace(PAGE, head_dim=256),
        prefill=EngineShape(count=2, kv_pages=32, rows=32),
        decode=EngineShape(kv_pages=2 * PROMPT_PAGES, rows=32),
        **settings,
    ) as cluster:
        cluster.wait_until_registered("P0")
        cluster.wait_until_registered("P1")
        yield cluster


@contextlib.contextmanager
def aborted_in_mid_write(cluster: Cluster) -> Iterator[tuple[Request, tuple[int, ...]]]:
    """Keep P0 paused in the middle of a write whose client has left.

    Yields the request, and the pages of D0 that the write targets.
    """
    request = cluster.submit(PROMPT_TOKENS)
    assert request.prefill == 0
    (write,) = cluster.wait_for(WritePosted, "P0")
    pages = write.target_pages

    def has_any_page_arrived() -> bool:
        return any(tag is not None for tag in cluster.tags("D0", pages, writer="P0"))

    cluster.until(has_any_page_arrived, "the first bytes in decode's memory")
    with cluster.paused("P0"):
        assert not is_intact(cluster, request, pages), "the write has ended before the pause"
        cluster.router.client_leaves(request.rid)
        yield request, pages


def start_decoding_from_p1(cluster: Cluster) -> tuple[Request, tuple[int, ...]]:
    """Serve a request that goes on decoding for long. Return it, and its pages on D0."""
    request = cluster.submit(PROMPT_TOKENS, output=1500)
    assert request.prefill == 1
    assert cluster.wait_for_answer(request).ok
    return request, cluster.held_pages("D0")[request.pair]


def wait_for_release(cluster: Cluster, request: Request) -> Released:
    """Wait until D0 has released a request's pages."""

    def releases() -> list[Released]:
        events = cluster.traced(Released, "D0", pool="kv")
        return [event for event in events if event.incarnation.pair == request.pair]

    return cluster.until(releases, f"the release of the pages of {request.rid}")[0]


def wait_until_decoding_has_ended(cluster: Cluster) -> None:
    cluster.speed_up()
    cluster.until(lambda: not cluster.held_pages("D0"), "the release of all pages")


def is_intact(cluster: Cluster, request: Request, pages: tuple[int, ...]) -> bool:
    """Return whether these pages of D0 hold exactly what the request's prefill has computed."""
    tags = cluster.tags("D0", pages, writer=f"P{request.prefill}")
    return all(tag is not None and tag.pair == request.pair and not is_corrupt(tag) for tag in tags)


def page_bytes(cluster: Cluster, pages: tuple[int, ...]) -> list[bytes]:
    """Return the bytes of each plane of these pages of D0."""
    pool = cluster.copy_of_pool("D0")
    return [
        pool.get(plane.layer, plane.part, page).tobytes()
        for page in pages
        for plane in pool.layout.planes
    ]


@pytest.mark.parametrize(("transport", "numbers"), [("shm", {}), ("tcp", NO_FENCE)])
@pytest.mark.slow
def test_pages_stay_in_quarantine_until_their_paused_writer_has_stopped_writing(
    transport: str, numbers: dict[str, Any], tmp_path: Path
) -> None:
    with slow_cluster(tmp_path, transport, numbers=numbers) as cluster:
        with aborted_in_mid_write(cluster) as (aborted, target_pages):
            cluster.wait_for(Marked, "D0", mark="pages_quarantined")
            other, other_pages = start_decoding_from_p1(cluster)
            assert set(other_pages).isdisjoint(target_pages)
            assert cluster.held_pages("D0")[aborted.pair] == target_pages

        release = wait_for_release(cluster, aborted)
        bytes_at_release = page_bytes(cluster, release.pages)
        assert is_intact(cluster, other, other_pages)
        cluster.run_for(5.0)
        assert page_bytes(cluster, release.pages) == bytes_at_release

        cluster.assert_recovered()
        wait_until_decoding_has_ended(cluster)
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.slow
def test_a_fence_lets_decode_reuse_pages_while_their_writer_is_paused(tmp_path: Path) -> None:
    """Over tcp, decode's own process places the bytes, so it can refuse the rest of a write."""
    with slow_cluster(tmp_path, "tcp") as cluster:
        with aborted_in_mid_write(cluster) as (aborted, target_pages):
            release = wait_for_release(cluster, aborted)
            (fence,) = cluster.traced(Fenced, "D0")
            assert fence.incarnation == release.incarnation
            assert fence.t <= release.t
            assert cluster.traced(Marked, "D0", mark="pages_quarantined") == []

            other, other_pages = start_decoding_from_p1(cluster)
            assert set(other_pages) == set(target_pages)
            bytes_before_resume = page_bytes(cluster, other_pages)
            assert is_intact(cluster, other, other_pages)
            assert cluster.traced(WriteSettled, "P0") == []

        (settled,) = cluster.wait_for(WriteSettled, "P0")
        assert not settled.ok
        cluster.run_for(5.0)
        assert page_bytes(cluster, other_pages) == bytes_before_resume

        cluster.assert_recovered()
        wait_until_decoding_has_ended(cluster)
        outcome = cluster.finish()
    assert outcome.violations == {}


@pytest.mark.parametrize(
    ("defect", "transport"),
    [("pages-reused-at-once", "tcp"), ("pages-reused-after-timeout", "shm")],
)
@pytest.mark.slow
def test_a_resumed_writer_overwrites_pages_that_were_reused_too_early(
    defect: str, transport: str, tmp_path: Path
) -> None:
    """This is the control of the two tests above: it shows that their checks can fail."""
    # A writer that obeyed the abort might stop between two frames, before it has done any harm.
    profile = f"reference+{defect},failed-writes-run-on"
    with slow_cluster(tmp_path, transport, profile=profile) as cluster:
        with aborted_in_mid_write(cluster) as (aborted, target_pages):
            wait_for_release(cluster, aborted)
            other, other_pages = start_decoding_from_p1(cluster)
            assert set(other_pages) == set(target_pages)
            assert is_intact(cluster, other, other_pages)

        cluster.until(lambda: not is_intact(cluster, other, other_pages), "an overwritten page")
        outcome = cluster.finish()
    assert "S1" in outcome.violations
