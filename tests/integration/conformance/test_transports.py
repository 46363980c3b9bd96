"""Our transports pass the public conformance suite, and faulty transports fail it.

A check that has never failed may check nothing. So each faulty transport below breaks one promise,
and the check that is listed with it must report that.
"""

from __future__ import annotations

import mmap
from functools import cached_property
from typing import Any

import numpy as np
import pytest
from support.memory_transport import Fabric, MemoryTransport, Peer
from support.slow_transports import SlowShm, SlowTcp

from kvpoll.runtime.transports.interface import (
    DONE,
    Copies,
    Death,
    Progress,
    Region,
    Tag,
    Transport,
    Wake,
)
from kvpoll.runtime.transports.shm import ShmTransport
from kvpoll.runtime.transports.shm.memory import address_of
from kvpoll.runtime.transports.tcp import TcpTransport
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.testing import TransportConformance

SLOW = 48 << 20
QUIET_S = 0.15
"""At that speed, this is the time of three pieces of shm, or of nearly two frames of tcp."""


class TestShm(TransportConformance):
    quiet_s = QUIET_S

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return ShmTransport(node, epoch, wake, on_death)

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return SlowShm(node, epoch, wake, on_death, bytes_per_s=SLOW)


class TestTcp(TransportConformance):
    quiet_s = QUIET_S

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return TcpTransport(node, epoch, wake, on_death)

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return SlowTcp(node, epoch, wake, on_death, bytes_per_s=SLOW)

    def allocate(self, nbytes: int) -> Region:
        memory = mmap.mmap(-1, nbytes)  # any host memory will do
        return Region(address_of(memory), nbytes, keep=memory)


class OnFabric(TransportConformance):
    """An in-process suite: each check has a fabric of its own, which moves when the check waits."""

    in_process = True
    big_bytes = 1 << 20
    quiet_s = 0.02
    limit_s = 10.0
    kind: type[MemoryTransport] = MemoryTransport
    one_sided = True

    @cached_property
    def fabric(self) -> Fabric:
        return Fabric()

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return self.kind(node, epoch, wake, on_death, fabric=self.fabric, one_sided=self.one_sided)

    def drive(self) -> None:
        self.fabric.step()


class TestMemory(OnFabric):
    """One-sided, as a memory write of another process is."""


class TestMemoryPlacedByItsOwner(OnFabric):
    one_sided = False


class AbortComesLate(MemoryTransport):
    """A correct transport whose first write ends just before its abort, as on a busy machine."""

    def abort(self, handle: int) -> None:
        if handle == 1:
            self.fabric.run()
        super().abort(handle)


def suite_for(kind: type[MemoryTransport], **settings: Any) -> OnFabric:
    return type("Suite", (OnFabric,), {"kind": kind, **settings})()


def test_a_write_that_ends_just_before_its_abort_fails_no_check() -> None:
    suite = suite_for(AbortComesLate)
    suite.test_the_end_of_one_attempt_says_nothing_of_another()
    assert not suite.fabric.under_way


# --- faulty transports ----------------------------------------------------------------------------


class DrainedTooSoon(MemoryTransport):
    """Reports an aborted write as drained at once, and keeps writing."""

    def abort(self, handle: int) -> None:
        write = self.writes._writes[handle]
        self.writes.abort(handle)
        self.writes.fail(write, "aborted", settled=True)
        write.aborted = False


class DoneTooSoon(MemoryTransport):
    """Reports done when the engine has taken the write, not when it has performed it."""

    def poll(self, handle: int) -> Progress:
        progress = super().poll(handle)
        return DONE if progress.state == "pending" else progress


class RevokesNothing(MemoryTransport):
    """Reports that revoking has fenced, and fences nothing."""

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death, **named: Any) -> None:
        super().__init__(node, epoch, wake, on_death, **{**named, "one_sided": False})

    def revoke(self, incarnation: Incarnation) -> bool:
        return True


class OneSidedClaimsToFence(MemoryTransport):
    """One-sided, and still claims that the owner can fence."""

    def revoke(self, incarnation: Incarnation) -> bool:
        super().revoke(incarnation)
        return True


class WritesTooFar(MemoryTransport):
    """Writes eight bytes more than it was asked to."""

    def post(self, peer: Peer, copies: Copies, tag: Tag) -> int:
        fits = copies.target + copies.nbytes + 8 <= peer.space.total
        longer = np.where(fits & (copies.source + copies.nbytes + 8 <= self.space.total), 8, 0)
        return super().post(peer, copies._replace(nbytes=copies.nbytes + longer), tag)


class SkipsBadRanges(MemoryTransport):
    """Silently leaves out the ranges that do not fit, and reports success."""

    def post(self, peer: Peer, copies: Copies, tag: Tag) -> int:
        good = (copies.target >= 0) & (copies.target <= peer.space.total - copies.nbytes)
        return super().post(peer, Copies(*(column[good] for column in copies)), tag)


class LosesLastRange(MemoryTransport):
    """Loses the last range of every write."""

    def post(self, peer: Peer, copies: Copies, tag: Tag) -> int:
        return super().post(peer, Copies(*(column[:-1] for column in copies)), tag)


class NeverWakes(MemoryTransport):
    """Never calls wake."""

    def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death, **named: Any) -> None:
        super().__init__(node, epoch, lambda: None, on_death, **named)


class IgnoresEpoch(MemoryTransport):
    """Addresses a peer by its name alone: a write for an old epoch lands in the new one."""

    def post(self, peer: Peer, copies: Copies, tag: Tag) -> int:
        newest = self.fabric._running.get(peer.node)
        if newest is not None:
            peer = peer._replace(epoch=newest.epoch)
        return super().post(peer, copies, tag)


class ForgetsFailure(MemoryTransport):
    """Turns a failure into a success when the same room is tried again."""

    def poll(self, handle: int) -> Progress:
        progress = super().poll(handle)
        has_later_write = handle < self.writes._last_handle
        if progress.state == "failed" and has_later_write:
            return DONE
        return progress


class NeverDrains(MemoryTransport):
    """Never reports that an aborted write has drained, so its pages would be held for ever."""

    def poll(self, handle: int) -> Progress:
        progress = super().poll(handle)
        return progress._replace(drained=False) if progress.state == "failed" else progress


class AcceptsAnyDescriptor(MemoryTransport):
    """Takes whatever it is given for a descriptor."""

    def connect(self, descriptor: bytes, node: str, epoch: int) -> Peer:
        return Peer(node, epoch, self.space)


class StaysPending(MemoryTransport):
    """Closes without ending what is pending."""

    def close(self) -> None:
        self._closed = True
        self.fabric.leave(self)


class ClosesUnseen(MemoryTransport):
    """Closes without notifying the owners that it has written to."""

    def close(self) -> None:
        self.connected.clear()
        super().close()


class InvitesNobody(MemoryTransport):
    """Lacks a method that endpoints need."""

    def invite(self, node, incarnation):
        raise NotImplementedError


class LetsGoForGood(MemoryTransport):
    """Closes altogether when it should let go of one peer."""

    def let_go(self, node):
        self.close()


class FencesNobody(MemoryTransport):
    """Reports a writer as fenced, and still places its bytes."""

    def fence(self, node, epoch):
        return True


class IgnoresPublishedPages(MemoryTransport):
    """Does not record which pages were published."""

    def accept(self, *given):
        return self.descriptor


class IgnoresInvitedWriter(MemoryTransport):
    """Does not record which writer was invited."""

    def invite(self, *given):
        return self.descriptor


@pytest.mark.parametrize(
    ("faulty", "wrong"), [(IgnoresPublishedPages, "pages"), (IgnoresInvitedWriter, "writer")]
)
def test_an_owner_that_places_anything_is_caught(faulty, wrong):
    suite = suite_for(faulty, one_sided=False)
    with pytest.raises(AssertionError, match="must be refused"):
        suite.test_an_owner_places_only_what_it_has_published_to_that_writer(wrong)


FAULTY = [
    (InvitesNobody, "test_two_endpoints_serve_a_request", "must serve a request|must end"),
    (LetsGoForGood, "test_an_invited_writer_is_served_again_after_it_has_let_go", "must complete"),
    (FencesNobody, "test_a_fenced_writer_places_nothing", "fence reported"),
    (DrainedTooSoon, "test_an_aborted_write_drains_and_is_quiet", "no byte may change after"),
    (DoneTooSoon, "test_pages_arrive_byte_by_byte_and_nothing_else_changes", "wrong or missing"),
    (
        RevokesNothing,
        "test_revoked_pages_are_quiet_at_once_or_once_the_writer_says_so",
        "revoke reported",
    ),
    (
        RevokesNothing,
        "test_a_write_for_revoked_pages_places_nothing",
        "a write to revoked pages must fail",
    ),
    (
        OneSidedClaimsToFence,
        "test_revoked_pages_are_quiet_at_once_or_once_the_writer_says_so",
        "cannot fence",
    ),
    (WritesTooFar, "test_pages_arrive_byte_by_byte_and_nothing_else_changes", "outside them"),
    (SkipsBadRanges, "test_a_range_outside_the_regions_is_refused", "rejected with a reason"),
    (LosesLastRange, "test_ranges_of_any_length_arrive", "wrong or missing"),
    (NeverWakes, "test_wake_is_called_when_a_write_ends", "wake must be called"),
    (
        IgnoresEpoch,
        "test_a_write_for_an_older_life_never_enters_a_newer_one",
        "a write to an old epoch",
    ),
    (ForgetsFailure, "test_the_end_of_one_attempt_says_nothing_of_another", "must stay failed"),
    (
        NeverDrains,
        "test_an_aborted_write_drains_and_is_quiet",
        "must settle while both sides are running",
    ),
    (AcceptsAnyDescriptor, "test_a_descriptor_of_something_else_is_refused", "TransportError"),
    (
        ClosesUnseen,
        "test_a_closed_writer_is_reported_as_over",
        "the node and epoch of a closed writer",
    ),
    (StaysPending, "test_close_while_a_write_is_under_way", "close must end all pending writes"),
]


@pytest.mark.parametrize(("faulty", "check", "message"), FAULTY)
def test_a_faulty_transport_is_caught(
    faulty: type[MemoryTransport], check: str, message: str
) -> None:
    suite = suite_for(faulty, limit_s=0.5)
    with pytest.raises(AssertionError, match=message):
        getattr(suite, check)()


@pytest.mark.parametrize("check", sorted({check for _, check, _ in FAULTY}))
def test_the_same_checks_pass_without_the_fault(check: str) -> None:
    suite = OnFabric()
    getattr(suite, check)()
    assert not suite.fabric.under_way
