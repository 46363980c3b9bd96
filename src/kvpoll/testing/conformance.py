"""The checks that every transport must pass, as one class of pytest tests.

Each check runs a writer (prefill) and an owner of the memory (decode) as two real processes, moves
real bytes, and compares memory byte by byte. Some pause or kill a process in the middle of a write.
All of them defend invariant S1: **once the transport or the operating system has reported a write
as settled (``Progress.drained``), no byte of its pages changes**.

A check of a capability that the transport does not claim (``Caps``) is skipped with a reason.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar, Final

import numpy as np
import pytest

from kvpoll.harness.cluster.child import PRELOAD
from kvpoll.runtime import transports
from kvpoll.runtime.transports.interface import Death, Progress, Region, Transport, Wake
from kvpoll.runtime.transports.shm.memory import allocate
from kvpoll.runtime.transports.writing import descriptors
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.testing.party import Numbers, Party, SpawnedParty

PRELOAD.append(__name__)

WRITER: Final = "prefill0"
OWNER: Final = "decode0"

PATTERN_SEED: Final = 7
"""The seed of the pattern in the writer's memory."""

DONE: Final = Progress("done", drained=True, reason=None)
Ranges = tuple[Numbers, Numbers, Numbers]


class Stage:
    """A connected writer and owner. The writer's memory holds a pattern, and the owner's is blank.

    The methods raise AssertionError when the transport does not conform.

    * sizes: the bytes of each region, on both sides.
    * slow: use the suite's ``make_slow``.
    """

    def __init__(self, suite: TransportConformance, sizes: list[int], slow: bool) -> None:
        self.suite = suite
        self.sizes = sizes
        self.nbytes = sum(sizes)
        self.limit_s = suite.limit_s
        self.writer = suite.spawn()
        self.owner = suite.spawn()
        self.slow = slow
        self.owner_epoch = 1
        self.attempt = 0
        self._writes = 0
        self.writer.begin(WRITER, 1, sizes, PATTERN_SEED, slow)
        self.connect_new_owner()

    def connect_new_owner(self) -> None:
        """Start the owner's transport at ``owner_epoch``, and connect the writer to it."""
        self.descriptor, self.caps = self.owner.begin(
            OWNER, self.owner_epoch, self.sizes, None, self.slow
        )
        self._accepted: set[Incarnation] = set()
        self.peer = self.writer.connect(self.descriptor, OWNER, self.owner_epoch)

    def accept(self, incarnation: Incarnation, below: int = 1 << 62) -> None:
        """Have the owner publish its memory for an incarnation, up to the offset ``below``.

        It does so only once, so that a revoked incarnation stays revoked.
        """
        if not self.caps.one_sided and incarnation not in self._accepted:
            self._accepted.add(incarnation)
            self.owner.accept(incarnation, below)

    def post(self, copies: Ranges, *, attempt: int = 0, peer: int | None = None) -> int:
        """Post a write for this attempt of room 1, and return its handle.

        peer: by default the latest owner.
        """
        self._writes += 1
        incarnation = Incarnation(1, attempt, self.owner_epoch)
        self.accept(incarnation)
        handle = self.writer.post(
            self.peer if peer is None else peer, copies, incarnation, self._writes
        )
        assert isinstance(handle, int)
        return handle

    def ended(self, handle: int) -> Progress:
        """Wait until a write is done or has failed, and return its progress."""
        progress: Progress = self.writer.await_end(handle, self.limit_s, drained=False)
        assert progress.state != "pending", (
            f"a write must finish: still {progress} after {self.limit_s:g} s"
        )
        return progress

    def drained(self, handle: int) -> Progress:
        """Wait at most ``limit_s`` for a write to settle, and return its progress either way."""
        progress: Progress = self.writer.await_end(handle, self.limit_s, drained=True)
        return progress

    def expect_delivery(self, copies: Ranges, *, attempt: int = 0) -> None:
        """Write into blank memory, and assert that exactly these bytes arrive."""
        self.owner.blank()
        progress = self.ended(self.post(copies, attempt=attempt))
        assert progress == DONE, f"a valid write must complete and settle: it is {progress}"
        self.expect_exactly(copies, "done")

    def expect_exactly(self, copies: Ranges, state: str = "done") -> None:
        """Assert that the owner holds the bytes of these copies, and no others.

        state: the write's state, for the message.
        """
        wrong, strayed = self.owner.damage(PATTERN_SEED, self.nbytes, copies)
        assert not strayed, f"only the posted ranges may change: {strayed} bytes outside them did"
        assert not wrong, (
            f"every byte must be in place when a write is {state}: "
            f"{wrong} bytes are wrong or missing"
        )

    def expect_quiet(self, because: str) -> None:
        """Blank the owner's pages as if they were reused, and assert that they stay blank.

        An owner that can fence does so first. ``because`` completes the failure message.
        """
        if not self.caps.one_sided:
            self.owner.revoke(self.caught)
        self.owner.blank()
        self.suite.let_time_pass()
        changed = self.owner.changed()
        assert not changed, f"no byte may change after {because}: {changed} bytes were overwritten"

    def post_and_catch(self) -> int:
        """Post a write of the whole memory, and return its handle once part of it has arrived.

        The test is skipped if writes are too fast for that. The write continues, and may finish
        before the caller acts, so a check that needs it to fail must try again.
        """
        for attempt in range(self.suite.catch_attempts):
            self.owner.blank()
            handle = self.post(self.suite.scattered(self.nbytes, 1.0), attempt=attempt)
            self.attempt = attempt
            changed = self.owner.await_changed(self.nbytes // 32, self.limit_s)
            progress = self.writer.poll(handle)
            assert changed or progress.state != "pending", (
                f"a write must start to arrive within {self.limit_s:g} s"
            )
            if progress.state == "pending":
                return handle
            assert progress.state == "done", f"a valid write must complete: it is {progress}"
        pytest.skip(
            "writes finish too fast to be interrupted: define make_slow, or raise big_bytes"
        )

    @property
    def caught(self) -> Incarnation:
        """Incarnation of the write that ``post_and_catch`` returned."""
        return Incarnation(1, self.attempt, self.owner_epoch)


class TransportConformance:
    """The test suite for a transport.

    Derive a class whose name starts with ``Test``, define ``make``, and run pytest.

    These attributes may be overridden:

    * transport_name: the name of an installed transport, in place of a method ``make``.
    * in_process: the transport only works within one process, and ``drive`` advances it.
    * page_bytes, pages: the memory of the small checks.
    * big_bytes: the memory of the checks that interrupt a write.
    * catch_attempts: how often they try to.
    * limit_s: seconds after which anything counts as hanging.
    * quiet_s: seconds for which memory is watched after a write has settled.
    * poll_limit_s, close_limit_s: seconds that ``poll`` and ``close`` may take. They detect
      blocking, not slowness.
    """

    transport_name: ClassVar[str] = ""
    in_process: ClassVar[bool] = False
    page_bytes: ClassVar[int] = 4096
    pages: ClassVar[int] = 256
    big_bytes: ClassVar[int] = 16 << 20
    limit_s: ClassVar[float] = 30.0
    quiet_s: ClassVar[float] = 0.3
    poll_limit_s: ClassVar[float] = 1.0
    close_limit_s: ClassVar[float] = 10.0
    catch_attempts: ClassVar[int] = 4

    # --- what to override -------------------------------------------------------------------------

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        """Create the transport, in the process that will use it, and pass the arguments on to it.

        Raises TypeError unless this method is overridden, or ``transport_name`` is set.

        * node, epoch: this process instance.
        * wake: to be called when a write ends.
        * on_death: to be called with the node and epoch of a writer that is proven to have ended.
        """
        if self.transport_name:
            return transports.make(self.transport_name, node, epoch, wake, on_death)
        raise TypeError(
            f"{type(self).__name__} must define make(self, node, epoch, wake, on_death)"
        )

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        """Like ``make``, but if possible so slow that ``big_bytes`` take a second or longer."""
        return self.make(node, epoch, wake, on_death)

    def allocate(self, nbytes: int) -> Region:
        """Allocate ``nbytes`` of memory that a writer or an owner can register.

        Default: shareable host memory.
        """
        return allocate(nbytes)

    def drive(self) -> None:
        """Advance an in-process transport by one step. Default: no-op."""

    # --- what the checks use ----------------------------------------------------------------------

    def spawn(self) -> Any:
        """A new ``Party``: in this process if ``in_process``, otherwise in a child process."""
        return Party(self) if self.in_process else SpawnedParty(type(self), 2 * self.limit_s + 10)

    def let_time_pass(self) -> None:
        """Wait ``quiet_s``, long enough for any byte in flight to land."""
        until_s = time.monotonic() + self.quiet_s
        while time.monotonic() < until_s:
            self.drive()
            if not self.in_process:
                time.sleep(0.01)

    @contextmanager
    def stage(self, *, sizes: list[int] | None = None, slow: bool = False) -> Iterator[Stage]:
        """A connected writer and owner, until the block ends.

        * sizes: bytes of each region.
        * slow: use ``make_slow``.
        """
        default_bytes = self.big_bytes if slow else self.page_bytes * self.pages
        stage = Stage(self, sizes or [default_bytes], slow)
        try:
            yield stage
        finally:
            for party in (stage.writer, stage.owner):
                if self.in_process:
                    party.end()
                else:
                    party.kill()

    def scattered(
        self, nbytes: int, share: float, *, page_bytes: int | None = None, seed: int = 0
    ) -> Ranges:
        """Return shuffled copies of a ``share`` (0 to 1) of the pages in ``nbytes``.

        The three arrays are the source offsets, the target offsets and the lengths.
        """
        page = page_bytes or self.page_bytes
        draw = np.random.default_rng(seed)
        count = nbytes // page
        chosen = max(1, int(count * share))
        source = draw.permutation(count)[:chosen].astype(np.int64) * page
        target = draw.permutation(count)[:chosen].astype(np.int64) * page
        return source, target, np.full(chosen, page, np.int64)

    # --- bytes ------------------------------------------------------------------------------------

    def test_pages_arrive_byte_by_byte_and_nothing_else_changes(self) -> None:
        with self.stage() as stage:
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5))
            stage.expect_delivery(self.scattered(stage.nbytes, 0.25, seed=1), attempt=1)

    def test_ranges_of_any_length_arrive(self) -> None:
        lengths = np.array([1, 3, 8, 4095, 4097, 1, 65537, 12], np.int64)
        with self.stage() as stage:
            begins = np.cumsum(lengths + 13) - lengths
            stage.expect_delivery((begins, begins[::-1] + stage.nbytes // 2, lengths[::-1].copy()))

    def test_a_post_of_more_ranges_than_an_engine_queues_arrives(self) -> None:
        """Mooncake fails beyond 2048 queued ranges with part of them still being written."""
        with self.stage() as stage:
            nbytes = min(stage.nbytes, 9216 * 128)
            stage.expect_delivery(self.scattered(nbytes, 1.0, page_bytes=64))

    def test_several_regions_are_one_space(self) -> None:
        page = self.page_bytes
        with self.stage(sizes=[3 * page, 5 * page]) as stage:
            target = np.array([7, 0, 3, 2], np.int64) * page
            stage.expect_delivery(
                (np.array([0, 2, 3, 7], np.int64) * page, target, np.full(4, page, np.int64))
            )

    def test_a_write_of_nothing_is_done_at_once(self) -> None:
        nothing = np.empty(0, np.int64)
        with self.stage() as stage:
            progress = stage.writer.poll(stage.post((nothing, nothing, nothing)))
            assert progress == DONE, f"an empty write must complete at once: it is {progress}"
            assert not stage.owner.changed(), "an empty write must change nothing"

    def test_a_range_outside_the_regions_is_refused(self) -> None:
        page = self.page_bytes
        with self.stage(sizes=[4 * page, 4 * page]) as stage:
            for source, target, nbytes, what in (
                (0, 8 * page, page, "a target past the end"),
                (0, 8 * page - 8, page, "a target across the end"),
                (0, -page, page, "a target before the beginning"),
                (0, 3 * page, 2 * page, "a target across the border of two regions"),
                (8 * page, 0, page, "a source past the end"),
                (0, 0, 1 << 62, "a length beyond all memory"),
            ):
                # The first range is valid.
                copies = (
                    np.array([page, source], np.int64),
                    np.array([page, target], np.int64),
                    np.array([page, nbytes], np.int64),
                )
                progress = stage.drained(stage.post(copies))
                assert _has_failed_with_reason(progress), (
                    f"{what} must be rejected with a reason: {progress}"
                )
                assert progress.drained, (
                    f"{what} must be rejected before any byte moves, and report settled"
                )
                assert not stage.owner.changed(), (
                    f"{what} must change nothing, not even its valid ranges"
                )
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5), attempt=1)

    # --- calls ------------------------------------------------------------------------------------

    def test_wake_is_called_when_a_write_ends(self) -> None:
        with self.stage() as stage:
            handle = stage.post(self.scattered(stage.nbytes, 0.5))
            assert stage.writer.await_wake(handle, self.limit_s), (
                "wake must be called once the result can be polled"
            )

    def test_an_end_is_final(self) -> None:
        copies = self.scattered(self.page_bytes * self.pages, 0.5)
        with self.stage() as stage:
            handle = stage.post(copies)
            stage.ended(handle)
            aborted = stage.writer.abort(handle)
            assert aborted == DONE, f"abort must not affect a completed write: {aborted}"
            stage.expect_exactly(copies, "done")
            stage.expect_quiet("a write is done")
            again = stage.writer.poll(handle)
            assert again == DONE, f"a completed write must stay done: it is {again}"
            stage.writer.forget(handle)
            stage.expect_delivery(copies, attempt=1)

    def test_close_while_a_write_is_under_way(self) -> None:
        with self.stage(slow=True) as stage:
            handle = stage.post_and_catch()
            took_s, threads = stage.writer.close()
            assert took_s <= self.close_limit_s, (
                f"close must return promptly: it took {took_s:.1f} s"
            )
            assert not threads, f"close must stop all threads: {threads} are left"
            progress = stage.writer.poll(handle)
            assert progress.state != "pending", "close must end all pending writes"
            if progress.drained:
                stage.expect_quiet("a closed writer reported its write as settled")

    def test_a_descriptor_of_something_else_is_refused(self) -> None:
        with self.stage() as stage:
            for foreign in (
                b"",
                b"{}",
                b"\0" * 64,
                descriptors.encode("carrier-pigeon", descriptors.Body(OWNER, 1)),
            ):
                message = stage.writer.refuses(foreign, OWNER, 1)
                assert message is not None, (
                    f"connect must reject the descriptor {foreign!r} with TransportError"
                )
                assert "\n" not in str(message), "an error message must be one line"

    # --- abort, revoke, incarnations --------------------------------------------------------------

    def test_an_aborted_write_drains_and_is_quiet(self) -> None:
        with self.stage(slow=True) as stage:
            handle = stage.post_and_catch()
            at_once = stage.writer.abort(handle)
            if at_once.drained:
                stage.expect_quiet("abort reported the write as settled")
            progress = stage.drained(handle)
            assert progress.drained, (
                f"an aborted write must settle while both sides are running: it is {progress}"
            )
            stage.expect_quiet("an aborted write has settled")

    def test_revoked_pages_are_quiet_at_once_or_once_the_writer_says_so(self) -> None:
        with self.stage(slow=True) as stage:
            handle = stage.post_and_catch()
            is_fenced = stage.owner.revoke(stage.caught)
            assert not (is_fenced and stage.caps.one_sided), (
                "a one-sided transport cannot fence by itself"
            )
            progress = stage.drained(handle)
            assert progress.drained, (
                f"a revoked write must settle while both sides are running: it is {progress}"
            )
            self.let_time_pass()
            changed = stage.owner.changed() if is_fenced else 0
            assert not changed, (
                f"revoke reported that the pages are fenced: {changed} bytes were overwritten"
            )
            stage.expect_quiet("a revoked write has settled")
            stage.expect_delivery(self.scattered(stage.nbytes, 1 / 16), attempt=self.catch_attempts)

    def test_a_write_for_revoked_pages_places_nothing(self) -> None:
        with self.stage() as stage:
            stage.accept(stage.caught)
            is_fenced = stage.owner.revoke(stage.caught)
            progress = stage.ended(stage.post(self.scattered(stage.nbytes, 0.5)))
            if not is_fenced and progress.state == "done":
                pytest.skip("this transport does not claim to notify writers of revoked pages")
            assert progress.state == "failed", (
                f"a write to revoked pages must fail: it is {progress}"
            )
            assert not stage.owner.changed(), "a write to revoked pages must change nothing"
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5), attempt=1)

    def test_the_end_of_one_attempt_says_nothing_of_another(self) -> None:
        with self.stage(slow=True) as stage:
            for _ in range(self.catch_attempts):
                former = stage.post_and_catch()
                stage.writer.abort(former)
                if stage.drained(former).state != "done":
                    break
            stage.expect_quiet("an aborted write has settled")
            copies = self.scattered(stage.nbytes, 1 / 16, seed=3)
            stage.expect_delivery(copies, attempt=self.catch_attempts)
            progress = stage.writer.poll(former)
            assert progress.state == "failed", (
                f"the older attempt must stay failed: it is {progress}"
            )

    # --- what an endpoint relies on ---------------------------------------------------------------

    def test_two_endpoints_serve_a_request(self) -> None:
        with self.stage() as stage:
            bootstrap = stage.writer.serve("", is_prefill=True)
            stage.owner.serve(bootstrap, is_prefill=False)
            until_s = time.monotonic() + self.limit_s
            while True:
                outcomes = [stage.writer.served(), stage.owner.served()]
                for problem in outcomes:
                    assert not problem, f"two endpoints must serve a request: {problem}"
                if None not in outcomes:
                    break
                assert time.monotonic() < until_s, f"a request must end within {self.limit_s:g} s"
                time.sleep(0.002)

    def test_an_invited_writer_is_served_again_after_it_has_let_go(self) -> None:
        with self.stage() as stage:
            for attempt in range(2):
                descriptor = stage.owner.call_transport(
                    "invite", WRITER, Incarnation(1, attempt, 1)
                )
                stage.peer = stage.writer.connect(descriptor, OWNER, 1)
                stage.expect_delivery(
                    self.scattered(stage.nbytes, 0.5, seed=attempt), attempt=attempt
                )
                stage.writer.call_transport("let_go", OWNER)
            assert not stage.owner.deaths(), (
                "a writer that lets go may write again, so it must not be reported dead"
            )

    @pytest.mark.parametrize("wrong", ["pages", "writer"])
    def test_an_owner_places_only_what_it_has_published_to_that_writer(self, wrong: str) -> None:
        with self.stage() as stage:
            if stage.caps.one_sided:
                pytest.skip("the owner of a one-sided transport sees no write")
            descriptor = stage.owner.call_transport("invite", WRITER, Incarnation(1, 1, 1))
            stage.peer = stage.writer.connect(descriptor, OWNER, 1)
            stage.owner.call_transport(
                "invite", "another" if wrong == "writer" else WRITER, stage.caught
            )
            stage.accept(stage.caught, self.page_bytes if wrong == "pages" else stage.nbytes)
            second_page = np.array([self.page_bytes], np.int64)
            progress = stage.ended(stage.post((second_page, second_page, second_page)))
            problem = f"a write with the wrong {wrong} must be refused"
            assert progress.state == "failed", problem
            assert not stage.owner.changed(), problem
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5), attempt=1)

    def test_a_fenced_writer_places_nothing(self) -> None:
        """An endpoint asks only a one-sided transport. With any other it revokes the pages."""
        with self.stage() as stage:
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5))
            if stage.owner.call_transport("fence", WRITER, 1) and stage.caps.one_sided:
                stage.owner.blank()
                stage.ended(stage.post(self.scattered(stage.nbytes, 0.5), attempt=1))
                assert not stage.owner.changed(), (
                    "fence reported that this writer places no more bytes"
                )

    # --- epochs -----------------------------------------------------------------------------------

    def test_a_write_for_an_older_life_never_enters_a_newer_one(self) -> None:
        with self.stage() as stage:
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5))
            older = stage.peer
            stage.owner.end()
            # A small write may still complete until the writer has noticed the owner's end.
            until_s = time.monotonic() + self.limit_s
            while True:
                progress = stage.ended(stage.post(self.scattered(stage.nbytes, 0.5)))
                if progress.state != "done":
                    break
                assert time.monotonic() < until_s, (
                    "writes to an owner that has exited must fail: they still complete"
                )
            assert _has_failed_with_reason(progress), (
                f"the write must fail with a reason: {progress}"
            )
            stage.owner_epoch = 2
            stage.connect_new_owner()
            progress = stage.ended(stage.post(self.scattered(stage.nbytes, 0.5), peer=older))
            assert progress.state == "failed", (
                f"a write to an old epoch must fail: it is {progress}"
            )
            changed = stage.owner.changed()
            assert not changed, (
                "a write to an old epoch must not change the restarted process: "
                f"{changed} bytes changed"
            )
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5), attempt=1)

    def test_a_restarted_writer_is_served(self) -> None:
        with self.stage() as stage:
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5))
            stage.writer.end()
            stage.writer.begin(WRITER, 2, stage.sizes, PATTERN_SEED, False)
            stage.peer = stage.writer.connect(stage.descriptor, OWNER, 1)
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5, seed=1), attempt=1)

    def test_a_killed_owner_fails_its_writes_and_its_successor_is_served(self) -> None:
        self._needs_processes()
        with self.stage(slow=True) as stage:
            for _ in range(self.catch_attempts):
                handle = stage.post_and_catch()
                stage.owner.kill()
                progress = stage.ended(handle)
                stage.owner = self.spawn()
                stage.owner_epoch += 1
                stage.connect_new_owner()
                if progress.state != "done":
                    break
            assert _has_failed_with_reason(progress), (
                f"the write must fail with a reason: {progress}"
            )
            stage.expect_delivery(self.scattered(stage.nbytes, 1 / 16))

    def test_a_killed_writer_is_reported_once_and_is_quiet(self) -> None:
        self._needs_processes()
        with self.stage(slow=True) as stage:
            if not stage.caps.proves_death:
                pytest.skip("this transport does not claim to prove a writer's death")
            stage.post_and_catch()
            assert not stage.owner.deaths(), "on_death must not be called before the writer dies"
            stage.writer.kill()
            deaths = stage.owner.await_death(self.limit_s)
            assert deaths == [(WRITER, 1)], (
                f"on_death must report the writer's node and epoch: {deaths}"
            )
            stage.expect_quiet("the writer's process has exited")
            assert stage.owner.deaths() == deaths, (
                f"on_death must be called once: {stage.owner.deaths()}"
            )

    def test_a_closed_writer_is_reported_as_over(self) -> None:
        with self.stage() as stage:
            if not stage.caps.proves_death:
                pytest.skip("this transport does not claim to prove a writer's death")
            stage.expect_delivery(self.scattered(stage.nbytes, 0.5))
            assert not stage.owner.deaths(), "on_death must not be called before the writer closes"
            stage.writer.close()
            deaths = stage.owner.await_death(self.limit_s)
            assert deaths == [(WRITER, 1)], (
                f"on_death must report the node and epoch of a closed writer: {deaths}"
            )
            stage.expect_quiet("a closed writer was reported dead")

    def test_a_stopped_owner_blocks_nobody(self) -> None:
        self._needs_processes()
        with self.stage(slow=True) as stage:
            handle = stage.post_and_catch()
            stage.owner.stop()
            try:
                longest_s = stage.writer.slowest_poll_s(handle, 100)
                assert longest_s <= self.poll_limit_s, (
                    f"poll must not block: it took {longest_s:.2f} s"
                )
                stage.writer.abort(handle)
                self.let_time_pass()
            finally:
                stage.owner.resume()
            if stage.drained(handle).drained:
                stage.expect_quiet("the write to a paused owner has settled")

    def test_a_stopped_writer_is_not_dead_and_overwrites_nothing_that_was_released(self) -> None:
        """Mooncake overwrote 40 pages that were released on failure alone, NIXL 7376."""
        self._needs_processes()
        with self.stage(slow=True) as stage:
            handle = stage.post_and_catch()
            stage.writer.stop()
            try:
                is_fenced = stage.owner.revoke(stage.caught)
                self.let_time_pass()
                deaths = stage.owner.deaths()
                assert not deaths, f"a paused process must not be reported dead: {deaths}"
            finally:
                stage.writer.resume()
            progress = stage.drained(handle)
            if is_fenced:
                assert not stage.owner.changed(), "revoke reported that the pages are fenced"
            if progress.drained:
                stage.expect_quiet("the resumed writer reported its write as settled")

    def _needs_processes(self) -> None:
        if self.in_process:
            pytest.skip("needs a process for each side, to stop or kill it")


def _has_failed_with_reason(progress: Progress) -> bool:
    return progress.state == "failed" and bool(progress.reason)
