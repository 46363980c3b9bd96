"""Simulates an engine without batching, which makes each call of a request at a moment of its own.

A call that is due (admit, publish, send, commit, release) is a deferred call of the host. The
explorer therefore tries it before and after every other event, including after the request has
failed. A call that is legal but not due (an early abort or release, a decline) is made by the fault
``engine_call``. There is one rank per replica.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import ClassVar, NamedTuple

from kvpoll.sim.schedulers.blocks import BlockPool
from kvpoll.sim.schedulers.messages import Command
from kvpoll.sim.schedulers.worker import ROOM_IN_USE, Job, Worker, WorkerEngine, rank_config
from kvpoll.spec.trace import GivenUp, Pair
from kvpoll.spec.vocabulary import DECLINED, NOBODY, NOT_SERVED, Incarnation, Poll
from kvpoll.statemachine.agreement import FAILED, SUCCESS
from kvpoll.statemachine.decisions import awaits_prefill
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.client import Entry
from kvpoll.statemachine.ranks.host import Request


class LegalCall(NamedTuple):
    """A call that an engine may make on a request: "abort", "release" or "decline"."""

    method: str
    rid: str


class Call(Job):
    """Makes a direct engine's calls for one request.

    node: its name in the lines of an order, as in "P0 r0 send".
    given: the number of pages that the rank has not returned yet.
    sent: the number of attention pages that were passed to ``send``.
    """

    def __init__(self, worker: DirectWorker, request: Request) -> None:
        super().__init__(request, NOBODY)
        self.worker = worker
        self.node = f"{worker.node} {request.rid}"
        self.given = 0
        self.sent = 0
        self.is_admitted = False
        self.is_released = False
        self.is_answered = False

    def due(self, call: Callable[[], None]) -> None:
        """Make a call later."""
        worker = self.worker
        delay_s = worker.host.jitter(worker.node, worker.engine.shape.idle_s, 0.5, 1.5)
        worker.host.after(delay_s, call)

    @property
    def is_open(self) -> bool:
        """Return whether the engine may still make calls for this request."""
        return not self.is_released and not self.worker.rank.stopped

    @abstractmethod
    def admit(self) -> None:
        """Admit the request."""

    def begin(self) -> Pair:
        """Give the request its incarnation."""
        pair = self.worker.pair_of(self.request)
        self.own = Incarnation(*pair, self.worker.rank.epoch)
        self.is_admitted = True
        self.worker.by_pair[pair] = self
        return pair

    def abort(self, cause: str = "aborted") -> None:
        """Abort the request, even if it has not been admitted yet; its release is then due."""
        self.admit()
        self.aborted = self.aborted or cause
        self.worker.rank.abort(self.own.pair, cause)
        self.due(self.release)

    def release(self) -> None:
        """Release the request, and report a failure to the router."""
        if self.is_open:
            worker = self.worker
            self.is_released = True
            poll, cause = worker.rank.report(self.entry)
            worker.rank.release(self.own.pair)
            if poll not in (FAILED, SUCCESS):
                cause = "released"
            self.ended(cause)
            worker.retire(self)

    @abstractmethod
    def ended(self, cause: str | None) -> None:
        """React to the release of the request. ``cause`` says why it failed, if it did."""

    def answer(self, side: str, cause: str | None) -> None:
        """Answer the router's leg, once."""
        if not self.is_answered:
            self.is_answered = True
            self.worker.host.leg_answered(self.worker.node, self.request, side, cause)

    def allocate(self) -> bool:
        """Allocate the prompt's pages, or wait in line for them."""
        worker = self.worker
        if not self.is_open or self.pages or self.aborted:
            return False
        needed = worker.pages_of(self.request)
        self.pages = worker.kv.reserve(self.own, needed) or ()
        if self.pages:
            return True
        if needed <= len(worker.kv.free):
            # There are enough pages, so a fault has made the allocation fail.
            worker.host.mark(worker.node, "allocation_failed")
            self.abort("allocation_failed")
        else:
            worker.awaiting_pages.append(self)
        return False

    @abstractmethod
    def start(self) -> None:
        """Allocate memory and use it."""


class PrefillCall(Call):
    """Makes prefill's calls for a request, which is computed before or after its chunks are
    sent.
    """

    worker: DirectPrefill

    def admit(self) -> None:
        if self.is_open and not self.is_admitted:
            self.request = self.worker.offer_room(self.request)
            pair = self.begin()
            self.entry = self.worker.rank.admit(
                pair, self.worker.engine.prefill_first, self.worker.named_dp(self.request)
            )
            if self.worker.engine.prefill_first:
                self.start()

    def decline(self) -> None:
        """Refuse the request instead of admitting it."""
        self.is_released = True
        pair = self.begin()
        self.worker.rank.decline(pair, NOT_SERVED, "")
        self.ended(NOT_SERVED)
        self.worker.retire(self)

    def start(self) -> None:
        if self.allocate():
            self.due(self.compute)
            if not self.worker.engine.prefill_first:
                self.due(self.send)

    def compute(self) -> None:
        """End the forward pass, which fills the pages."""
        if self.is_open:
            self.worker.compute(self, 0, self.pages)
            if self.worker.engine.prefill_first:
                self.worker.rank.computed(self.own.pair)
                self.answer("prefill", self.worker.rank.report(self.entry).cause)

    def is_computed(self) -> bool:
        """Return whether the pages may be read."""
        return self.chunks > 0

    def send(self) -> None:
        """Send the next chunk."""
        lengths = self.worker.host.topology
        end = min(len(self.pages), self.sent + lengths.chunk_tokens // lengths.page_tokens)
        pages = self.worker.kv.spread(self.pages, self.sent, end)
        if self.is_open and pages:
            self.sent = end
            self.given += len(pages)
            is_last = end == len(self.pages)
            self.worker.rank.send(self.own.pair, pages, is_last, None, self.is_computed)
            if not is_last:
                self.due(self.send)

    def ended(self, cause: str | None) -> None:
        if cause is not None or awaits_prefill(self.worker.host.profile):
            self.answer("prefill", cause)


class DecodeCall(Call):
    """Makes decode's calls for a request."""

    worker: DirectDecode

    def admit(self) -> None:
        if self.is_open and not self.is_admitted:
            pair = self.begin()
            self.entry = self.worker.rank.admit(
                pair, f"P{self.request.prefill}", self.worker.named_dp(self.request)
            )

    def decline(self) -> None:
        """Decline the request instead of admitting it."""
        self.is_released = True
        pair = self.begin()
        self.worker.rank.decline(
            pair, f"P{self.request.prefill}", self.worker.named_dp(self.request)
        )
        self.ended(DECLINED)
        self.worker.retire(self)

    def start(self) -> None:
        if self.allocate():
            pages = self.worker.kv.spread(self.pages)
            self.given = len(pages)
            self.worker.rank.publish(self.own.pair, pages)

    def commit(self) -> None:
        """Decode the first token; the release is then due."""
        if self.is_open and not self.aborted:
            self.worker.rank.commit(self.own.pair)
            self.answer("decode", None)
            self.due(self.release)

    def ended(self, cause: str | None) -> None:
        self.answer("decode", cause or self.aborted or "released")
        worker = self.worker
        worker.leave_room(self)
        if worker.blocks is not None and self.pages and not self.entry.is_committed:
            self.pages = ()  # The block pool frees them.
            worker.blocks.load_failed(self.own)
            worker.step_pins()


class DirectWorker(Worker):
    """Drives one rank of a direct engine."""

    CALL: ClassVar[type[Call]]
    jobs: dict[str, Call]  # type: ignore[assignment]
    by_pair: dict[Pair, Call]  # type: ignore[assignment]

    def __init__(self, engine: WorkerEngine, node: str) -> None:
        super().__init__(engine, node)
        self.awaiting_pages: list[Call] = []

    def accept(self, command: Command) -> None:
        match command:
            case ("open", request):
                call = self.CALL(self, request)
                self.jobs[request.rid] = call
                call.due(call.admit)
            case ("drain",):
                # The requests that came before the drain must still be served.
                for call in list(self.jobs.values()):
                    call.admit()
                self.rank.drain()
            case ("abort", rid, cause) if rid in self.jobs and self.jobs[rid].is_open:
                self.jobs[rid].abort(cause)

    def legal_calls(self) -> list[LegalCall]:
        """Return the calls that are legal now although they are not due."""
        calls = []
        for rid, call in self.jobs.items():
            if call.is_open and call.is_admitted:
                calls += [LegalCall("abort", rid), LegalCall("release", rid)]
            elif call.is_open and (isinstance(call, DecodeCall) or not self.engine.prefill_first):
                calls.append(LegalCall("decline", rid))
        return calls

    def call(self, legal_call: LegalCall) -> None:
        """Make one of the ``legal_calls``."""
        method, rid = legal_call
        refusal = DECLINED if isinstance(self.jobs[rid], DecodeCall) else NOT_SERVED
        cause = {"abort": "aborted", "release": "released", "decline": refusal}[method]
        self.host.emit(
            GivenUp(t=self.host.now, node=self.node, pair=self.jobs[rid].request.pair, cause=cause)
        )
        getattr(self.jobs[rid], method)()

    def retire(self, call: Call) -> None:
        """Forget a released request and reuse its pages, once the rank has returned them."""
        if not call.is_released or call.given or call.request.rid not in self.jobs:
            return
        del self.jobs[call.request.rid]
        del self.by_pair[call.own.pair]
        if call.pages:
            self.free(call.own)

    def free(self, own: Incarnation) -> None:
        """Reuse the pages of a request."""
        self.kv.release(own)
        awaiting_pages = self.awaiting_pages
        self.awaiting_pages = []
        for call in awaiting_pages:
            if call.is_open:
                call.due(call.start)

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        call = self.by_pair.get(own.pair)
        if call is not None:
            call.given -= len(pages)
            self.retire(call)


class DirectPrefill(DirectWorker):
    """Drives one prefill rank of a direct engine."""

    CALL = PrefillCall
    rank: Sender

    def __init__(self, engine: WorkerEngine, node: str, dp: int) -> None:
        super().__init__(engine, node)
        self.rank = Sender(self.host, self, rank_config(engine, node, dp, 0, 0))

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        call = self.by_pair.get(pair)
        if isinstance(call, PrefillCall) and call.is_open:
            if poll == "WaitingForInput":
                call.due(call.send if self.engine.prefill_first else call.start)
            elif poll in ("Success", "Failed"):
                call.due(call.release)


class DirectDecode(DirectWorker):
    """Drives one decode rank of a direct engine."""

    CALL = DecodeCall
    rank: Receiver

    def __init__(self, engine: WorkerEngine, node: str, dp: int) -> None:
        super().__init__(engine, node)
        self.rank = Receiver(self.host, self, rank_config(engine, node, dp, 0, 0))
        if engine.prefill_first:
            self.blocks = BlockPool(self.free, self._has_free_pages)

    def accept(self, command: Command) -> None:
        match command:
            case ("open", request):
                has_room = self.claim_room(request)
                if not has_room:
                    self.host.leg_answered(self.node, request, "decode", ROOM_IN_USE)
                    return
        super().accept(command)

    def _has_free_pages(self, own: Incarnation) -> bool:
        call = self.by_pair.get(own.pair)
        return call is None or not call.given

    def pages_freed(self, own: Incarnation, pages: Sequence[int], were_taken: bool) -> None:
        super().pages_freed(own, pages, were_taken)
        if self.blocks is not None and own in self.blocks.loads.pinned:
            self.step_pins()

    def step_pins(self) -> None:
        """Pin and unpin blocks, and try again later if that fails."""
        blocks = self.blocks
        if blocks is None or self.rank.stopped:
            return
        is_done = blocks.step([blocks.report()], self.kv)
        if not is_done:
            self.host.after(self.engine.shape.iteration_s, self.step_pins)

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        call = self.by_pair.get(pair)
        if isinstance(call, DecodeCall) and call.is_open:
            following = {
                "WaitingForInput": call.start,
                "Success": call.commit,
                "Failed": call.release,
            }.get(poll)
            if following is not None:
                call.due(following)

    def committed(self, entry: Entry) -> None:
        self.read_pages(self.rank, entry)
