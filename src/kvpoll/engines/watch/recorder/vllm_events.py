"""Turns the observations of a vLLM scheduler into trace events.

Both servers derive the room from prefill's request id. A scheduler stands for all of its workers.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Literal

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.recorder.events import ABSENT, TEXT_CHARACTERS_MAX, Events, Transfer
from kvpoll.spec import trace
from kvpoll.spec.invariants.monitor import Recent
from kvpoll.spec.vocabulary import ROOM_MAX, TERMINAL_POLLS


@dataclass(slots=True)
class Load:
    """A request that reads another engine's blocks. read: the number of its running transfer."""

    transfer: Transfer
    source: str
    read: int | None = None


def room_of(request_id: str) -> int:
    """Return the room of the lease that prefill holds for this request."""
    digest = hashlib.blake2b(str(request_id).encode(errors="replace"), digest_size=8).digest()
    return int.from_bytes(digest) % ROOM_MAX + 1


class VllmEvents(Events):
    """Follows the leases and the loads of one scheduler, by the ids of its requests."""

    def forget(self) -> None:
        self._queued: Recent[str, Transfer] = Recent()
        self._leases: Recent[str, Transfer] = Recent()
        self._loads: Recent[str, Load] = Recent()
        # The requests that have ended during their read.
        self._left: Recent[str, Load] = Recent()

    def queued(self, request_id: str) -> None:
        """Prefill has got a request that asks for a lease."""
        self._queued.remember(request_id, self._new_sender(request_id, "WaitingForInput"))

    def _new_sender(self, request_id: str, poll: str) -> Transfer:
        transfer = Transfer(self._next_incarnation(room_of(request_id)), "sender")
        self._open(transfer, request_id, "", poll)
        return transfer

    def not_leased(self, request_id: str, cause: str) -> None:
        """Such a request has ended without a lease."""
        if transfer := self._queued.pop(request_id, None):
            self._end(transfer, cause)

    def leased(self, request_id: str, digests: tuple[int, ...] = ()) -> None:
        """A finished request keeps its blocks for another engine. digests: as in ``Prompted``."""
        transfer = self._queued.pop(request_id, None)
        transfer = transfer or self._new_sender(request_id, "Transferring")
        self._leases.remember(request_id, transfer)
        self._step(transfer, "ForwardFinished", "Transferring")
        self._offer(transfer, (), [recording.ANYONE], serial=0)
        if digests:
            pair = transfer.incarnation.pair
            self._events.append(recording.Prompted(self.t, self.node, "", "lease", digests, pair))

    def lease_ended(self, request_id: str, has_expired: bool | None) -> None:
        """The blocks of a lease are freed. has_expired: None if a read may have ended it too."""
        transfer = self._leases.pop(request_id, None)
        if transfer is None:
            return
        if not has_expired:
            self._receive(transfer, recording.READ_DONE, recording.ANYONE)
        if has_expired is False:
            self._step(transfer, "StatusReceived", "Success")
        else:
            cause = recording.LEASE_EXPIRED if has_expired else recording.LEASE_MAY_HAVE_EXPIRED
            self._step(transfer, "DeadlineReached", "Failed", cause)
        self._release(transfer)
        self._step(transfer, "Cleared", ABSENT)

    def unpaired(
        self, request_id: str, leg: Literal["prefill", "decode"], digests: tuple[int, ...]
    ) -> None:
        """A request has come without ``kv_transfer_params``."""
        request_id = str(request_id)[:TEXT_CHARACTERS_MAX]
        self._events.append(recording.Prompted(self.t, self.node, request_id, leg, digests))

    def arrived(self, request_id: str, source: str, remote_id: str) -> None:
        """A request names the lease that the engine ``source`` holds for ``remote_id``."""
        transfer = Transfer(self._next_incarnation(room_of(remote_id)), "receiver")
        source = str(source)[:TEXT_CHARACTERS_MAX]
        self._loads.remember(request_id, Load(transfer, source))
        self._open(transfer, request_id, source, "Bootstrapping")
        self._receive(transfer, recording.OFFER, source)

    def reads(self, request_id: str) -> None:
        """A request has its blocks, and the workers are about to read."""
        if load := self._loads.get(request_id):
            self._step(load.transfer, "PagesAllocated", "Transferring")
            load.read = self._post(load.transfer, load.source, self.node)

    def sized(self, request_id: str, tokens: int, size_bytes: int, step_s: float) -> None:
        """A request has read this much. step_s: as in ``Sized``."""
        if load := self._loads.get(request_id):
            self._size(load.transfer, tokens, size_bytes, step_s)

    def read(self, request_id: str, is_complete: bool, cause: str = recording.READ_FAILED) -> None:
        """All workers have ended the read of a request. cause: that of a failure."""
        load = self._loads.get(request_id) or self._left.pop(request_id, None)
        if load is None or load.read is None:
            return
        self._settle(load.read, load.source, is_complete)
        load.read = None
        if load.transfer.poll == ABSENT:
            return
        if is_complete:
            self._step(load.transfer, "WriteCompleted", "Success")
        else:
            self._step(load.transfer, "WriteFailed", "Failed", cause)

    def runs(self, request_id: str, what: str | None, found: str) -> None:
        """A request starts to decode from what it has read. what: as in ``Misread``, or None."""
        load = self._loads.get(request_id)
        if load is None:
            return
        incarnation = load.transfer.incarnation
        pair = incarnation.pair
        self._events.append(trace.Committed(self.t, self.node, incarnation, (), None, pair))
        if what:
            self._events.append(trace.Misread(self.t, self.node, pair, what, found))
        self.ended(request_id)

    def ended(self, request_id: str, cause: str | None = None) -> None:
        """A request makes no further use of its transfer. cause: why, unless its read has ended."""
        load = self._loads.pop(request_id, None)
        if load is None:
            return
        if load.read is not None:
            self._settle(load.read, load.source, is_complete=False)
        self._end(load.transfer, cause)

    def left(self, request_id: str) -> None:
        """A request is aborted. Its read goes on, and keeps its blocks until ``read``."""
        if load := self._loads.pop(request_id, None):
            self._end(load.transfer, recording.ABORTED)
            if load.read is not None:
                self._left.remember(request_id, load)

    def _end(self, transfer: Transfer, cause: str | None) -> None:
        if cause and transfer.poll not in TERMINAL_POLLS:
            is_served = cause in (recording.NEEDED_NO_KV, *recording.RECOMPUTED)
            self._step(transfer, "RequestEnded", ABSENT if is_served else "Failed", cause)
        self._step(transfer, "Cleared", ABSENT)
