"""How a rank handles memory that does not fit, writes to end or to refuse, and a drain."""

from __future__ import annotations

from typing import Any

import pytest
from support.sim_stage import A, Stage, shape

from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.messages import Work
from kvpoll.spec.trace import Answered, Fenced, HealthReported, Released, Requested, Sent, Stepped
from kvpoll.statemachine.ranks import messages
from kvpoll.statemachine.ranks.engine import EngineShape
from kvpoll.statemachine.ranks.host import Request
from kvpoll.statemachine.ranks.messages import Destination

PAGES = 4


class Scene(Stage):
    """A cluster with one request, which the test delivers to the ranks by hand.

    problem: why the host cannot write to decode's memory.
    refuses: whether the host can refuse late writes.
    """

    def __init__(
        self,
        profile: str = "reference",
        problem: str | None = None,
        refuses: bool = False,
        **values: Any,
    ):
        super().__init__(
            Topology(prefill=EngineShape(kv_pages=64), decode=EngineShape(kv_pages=64)),
            0,
            profile,
            **values,
        )
        self.explained: list[str] = []
        self.abandoned: list[Any] = []
        self.refused: list[Any] = []

        def explain(own: Any, reason: str | None) -> None:
            if reason:
                self.explained.append(reason)

        def refuse(node: str, own: Any) -> bool:
            self.refused.append(own)
            return refuses

        world: Any = self.world
        world.problem = lambda destination: problem
        world.explain = explain
        world.abandon = lambda node, own: self.abandoned.append(own)
        world.refuse = refuse
        cluster = self.cluster()
        self.engines = cluster
        self.prefill: Any = cluster.rank("P0")
        self.scheduler: Any = cluster.worker("P0")
        self.decode: Any = cluster.rank("D0")
        tokens = PAGES * self.world.topology.page_tokens
        self.request = Request("r0", A.pair, 1.0, tokens, 4, 0, 0, 0, 0)

    def open(self) -> None:
        self.scheduler._open(self.request)

    def publish(self, count: int = PAGES) -> None:
        """Decode's metadata arrives, with so many pages."""
        self.prefill.receive(messages.Metadata(A, Destination("D0", A, 0, tuple(range(count)), 0)))

    def poll_and_cause(self) -> tuple[str, str | None]:
        """Poll and cause of the room on prefill; the scheduler clears it soon after its end."""
        steps = [
            step
            for step in self.of(Stepped, node="P0")
            if step.poll_after not in ("Retired", "Absent")
        ]
        return steps[-1].poll_after, steps[-1].cause

    def expose(self) -> None:
        """Decode's pages are known to prefill; then the client leaves."""
        self.engines.worker("D0")._open(self.request)
        self.until(self.world.now + 0.5)
        assert self.decode.rooms[A.room].local.lease == "Exposed"
        self.world.network.severed.append(("P0", "D0"))
        self.decode.deliver("AbortRequested", A, "client_left")


@pytest.mark.parametrize("profile", ["reference", "sglang-0.5.23"])
@pytest.mark.parametrize("is_early", [False, True])
def test_memory_that_cannot_be_written_to_fails_the_request_at_once(
    profile: str, is_early: bool
) -> None:
    """It fails before any KV is computed, whether decode's pages or the request come first."""
    scene = Scene(profile, problem="number of KV heads differs")
    if is_early:
        scene.publish()
        assert scene.explained == []
        scene.open()
    else:
        scene.open()
        assert scene.poll_and_cause()[0] == "Bootstrapping"
        scene.publish()
    assert scene.poll_and_cause() == ("Failed", "layout_mismatch")
    assert scene.explained == ["number of KV heads differs"]


def test_an_abort_for_the_former_prefill_process_also_ends_the_request_on_its_successor() -> None:
    """Decode knew only the process that has ended, but the request has reached its successor."""
    scene = Scene()
    scene.engines.prefill[0].crash()
    scene.engines.prefill[0].start()
    scene.prefill = scene.engines.rank("P0")
    scene.scheduler = scene.engines.worker("P0")
    scene.open()
    assert scene.poll_and_cause() == ("Bootstrapping", None)
    scene.prefill.receive(messages.Abort(A, 0, "D0", A, "prefill_lost"))
    assert scene.poll_and_cause() == ("Failed", "prefill_lost")


def test_the_memory_of_a_destination_without_pages_is_not_checked() -> None:
    scene = Scene(problem="no such memory")
    scene.open()
    scene.publish(0)
    assert scene.poll_and_cause() == ("WaitingForInput", None)
    assert scene.explained == []


def compute(scene: Scene, *chunks: int) -> None:
    """Prefill computes the prompt in chunks of so many pages."""
    job = scene.scheduler.jobs["r0"]
    job.state = job.state._replace(state="Waiting")
    scene.scheduler._reserve(job)
    first = 0
    for chunk in chunks:
        tokens = chunk * scene.world.topology.page_tokens
        scene.scheduler._send_chunk(
            job, Work("r0", first, tokens, first + tokens == scene.request.input_tokens)
        )
        first += tokens


def transferred(profile: str, published: int, chunks: tuple[int, ...]) -> Scene:
    """Decode publishes so many pages, and prefill sends these chunks."""
    scene = Scene(profile)
    scene.open()
    scene.publish(published)
    compute(scene, *chunks)
    scene.until(scene.world.now + 0.5)
    return scene


MISMATCHES = [
    (PAGES - 1, (2, 2), "prefill has 4 pages, decode published 3"),
    (PAGES - 2, (3, 1), "prefill has 3 pages or more, decode published 2"),
    (PAGES + 1, (3, 1), "prefill has 4 pages, decode published 5"),
]


def test_a_prompt_of_the_published_length_succeeds() -> None:
    scene = transferred("reference", PAGES, (3, 1))
    assert scene.poll_and_cause() == ("Success", None)


@pytest.mark.parametrize(("published", "chunks", "reason"), MISMATCHES)
def test_a_prompt_of_another_length_than_decode_has_published_fails(
    published: int, chunks: tuple[int, ...], reason: str
) -> None:
    scene = transferred("reference", published, chunks)
    assert scene.poll_and_cause() == ("Failed", "page_count_mismatch")
    assert scene.explained == [reason]


@pytest.mark.parametrize(
    ("published", "chunks"), [(PAGES, (3, 1)), *(case[:2] for case in MISMATCHES)]
)
def test_sglang_does_not_check_the_length_of_a_prompt(
    published: int, chunks: tuple[int, ...]
) -> None:
    """So decode uses pages that were never filled."""
    scene = transferred("sglang-0.5.23", published, chunks)
    assert scene.poll_and_cause() == ("Success", None)
    assert scene.explained == []


def test_the_writes_of_a_failed_request_are_given_up_once() -> None:
    scene = Scene()
    scene.open()
    scene.publish()
    compute(scene, 3)
    assert scene.abandoned == []
    scene.prefill.deliver("AbortRequested", A, "client_left")
    scene.prefill.deliver("AbortRequested", A, "again")
    assert scene.abandoned == [A]


def test_a_profile_may_leave_the_writes_of_a_failed_request_running() -> None:
    scene = Scene(failed_writes="left")
    scene.open()
    scene.publish()
    compute(scene, 3)
    scene.prefill.deliver("AbortRequested", A, "client_left")
    assert scene.poll_and_cause() == ("Failed", "client_left")
    assert scene.abandoned == []


# -- the fence


def test_a_fence_frees_the_pages_without_an_acknowledgement() -> None:
    scene = Scene(refuses=True)
    scene.expose()
    began_s = scene.world.now
    scene.until(began_s + 1.0)
    assert scene.refused == [A, A], "and once more as they are given back"
    (fence,) = scene.of(Fenced)
    (released,) = scene.of(Released, node="D0", pool="kv")
    assert fence == Fenced(pytest.approx(began_s + 0.1), "D0", A)
    assert released.t == fence.t
    assert "pages_quarantined" not in scene.world.marks


def test_a_rank_that_cannot_refuse_writes_tries_again_until_it_gets_an_acknowledgement() -> None:
    scene = Scene(drain_timeout_s=2)
    scene.expose()
    scene.until(scene.world.now + 5.0)
    assert scene.refused == [A, A, A]
    assert scene.of(Fenced) == []
    assert scene.of(Released, node="D0", pool="kv") == []
    assert scene.decode.rooms[A.room].local.lease == "Quarantined"
    scene.decode.receive(messages.AbortAck(A, 0, "P0", 0))
    scene.until(scene.world.now + 5.0)
    assert scene.refused == [A, A, A, A]
    assert scene.of(Released, node="D0", pool="kv")


def test_late_bytes_are_refused_even_after_an_acknowledgement() -> None:
    """A proxy could deliver them into reused pages. The acknowledgement frees them, not a fence."""
    scene = Scene(refuses=True)
    scene.expose()
    scene.decode.receive(messages.AbortAck(A, 0, "P0", 0))
    scene.until(scene.world.now + 1.0)
    assert scene.refused == [A]
    assert scene.of(Fenced) == []
    assert scene.of(Released, node="D0", pool="kv")


def test_neither_the_acknowledgement_nor_the_exit_of_a_successor_frees_pages() -> None:
    """The replaced process may only be paused, and could still write into them."""
    scene = Scene()
    scene.expose()
    peers = scene.decode.peers
    scene.world.survivors["P0"] = 0
    peers.heard("P0", 1)
    assert peers.find("P0", 0).is_replaced
    scene.decode.receive(messages.AbortAck(A, 0, "P0", 1))
    peers.ended("P0", 1)
    assert scene.of(Released, node="D0", pool="kv") == []
    peers.ended("P0", 0)
    assert scene.of(Released, node="D0", pool="kv")


@pytest.mark.parametrize("defect", ["pages-reused-at-once", "pages-reused-after-timeout"])
def test_a_defect_that_reuses_pages_early_asks_for_no_fence(defect: str) -> None:
    scene = Scene(f"reference+{defect}", refuses=True)
    scene.expose()
    scene.until(scene.world.now + 1.0)
    assert scene.refused == []


# -- leaving


def test_a_draining_rank_unregisters_when_decode_has_found_it_and_its_requests_go_on() -> None:
    scene = Scene()
    scene.open()
    scene.prefill.drain()
    scene.until(scene.world.now + 0.5)
    assert scene.prefill.registrar.state == "Registered", "decode still has to look it up"
    assert not scene.of(HealthReported, node="P0")[-1].healthy
    scene.publish()
    compute(scene, PAGES)
    scene.until(scene.world.now + 0.5)
    assert scene.poll_and_cause() == ("Success", None)
    assert scene.prefill.registrar.state == "Left"
    assert scene.prefill.is_drained
    (answer,) = scene.of(Answered, node="P0", route="DELETE /route")
    assert answer.status == 200
    scene.prefill.drain()
    assert len(scene.of(Requested, route="DELETE /route")) == 1


def test_a_rank_that_has_left_stays_away_when_the_server_is_restarted() -> None:
    """The old server never answered the DELETE, and the rank must not register with the new one."""
    scene = Scene()
    cluster = scene.world.cluster
    server = cluster.server_of("P0")
    server.stop()
    scene.prefill.drain()
    scene.until(scene.world.now + 1.0)
    assert scene.prefill.registrar.state == "Left"
    server.start()
    scene.until(scene.world.now + 60.0)
    assert scene.prefill.registrar.state == "Left"
    assert server.registry.ranks == ()


def test_a_rank_whose_loop_has_ended_can_unregister() -> None:
    scene = Scene("sglang-0.5.23")
    scene.prefill.stop_loop("illegal fact")
    scene.prefill.drain()
    scene.until(scene.world.now + 1.0)
    assert scene.prefill.registrar.state == "Left"
    assert len(scene.of(Requested, route="DELETE /route")) == 1


def test_a_rank_whose_process_has_ended_does_not_unregister() -> None:
    scene = Scene("sglang-0.5.23")
    scene.prefill.timers.stopped = True
    scene.prefill.drain()
    assert scene.prefill.is_drained
    assert scene.of(Requested, route="DELETE /route") == []


# -- a dead sibling


def test_decode_reports_a_dead_prefill_rank_to_its_siblings_at_once() -> None:
    """Both stages write to one decode rank. The survivor must not wait for a timeout (L2)."""
    stage = Stage(Topology(prefill=shape(pp=2, kv_pages=64), decode=shape(kv_pages=64)))
    cluster: Any = stage.cluster()
    request = Request("r0", A.pair, 1.0, 2048, 4, 0, 0, 0, 0)
    for node in ("P0/pp0", "P0/pp1", "D0"):
        cluster.worker(node)._open(request)
    while len(stage.of(Stepped, role="sender", poll_after="WaitingForInput")) < 2:
        stage.until(stage.world.now + 0.0005)
    died_s = stage.world.now
    cluster.rank("D0").peers.ended("P0/pp0", 0)
    assert "P0/pp1" in {event.to for event in stage.of(Sent, node="D0", message="Abort", t=died_s)}
    stage.until(died_s + 0.1)
    (failed,) = stage.of(Stepped, node="P0/pp1", poll_after="Failed", poll_before="WaitingForInput")
    assert failed.cause == "prefill_lost"
    released = stage.of(Released, node="D0", pool="kv")
    assert len(released) == 1, "one rank is dead, and the other has acknowledged"
