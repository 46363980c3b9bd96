"""The classes that a defect subclasses: the steps that it may override, and the actions that it may
call.

Every method passes the call on to ``_next``: the hooks that were installed before, and last the
simulator itself.
The first paragraph of each docstring goes into docs/hooks.md.
"""

# mypy: disable-error-code="no-any-return"

from __future__ import annotations

from collections.abc import Callable, Iterable
from random import Random
from typing import Any, Literal, TypeVar, TypeVarTuple

from kvpoll.sim.hooks.polls import KVPoll, as_poll
from kvpoll.sim.hooks.values import AuxRow, Chunk, Message, Pages, Write
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.inputs.topology import Topology
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import WriteOutcome
from kvpoll.statemachine.ranks.host import Request

Arguments = TypeVarTuple("Arguments")
Method = TypeVar("Method", bound=Callable[..., Any])

Side = Literal["prefill", "decode"]
"""The side of a transfer that a rank or a request's leg belongs to."""
Poll = (
    KVPoll | Literal["Failed", "Bootstrapping", "WaitingForInput", "Transferring", "Success"] | int
)
"""What the step ``poll`` may return: a state, its name or its number."""
Outcome = WriteOutcome


def step(method: Method) -> Method:
    """Marks a method that the simulator calls, and that hooks may override."""
    vars(method)["is_step"] = True
    return method


class Hooks:
    """The base class of all hooks. Each process gets its own instance, and a new one when it
    restarts.
    """

    _next: Any

    @property
    def node(self) -> str:
        """The name of this rank, such as ``P0/tp1``, or ``R`` for the router."""
        return self._next.node

    @property
    def now(self) -> float:
        """The simulated time in seconds."""
        return self._next.now()

    @property
    def topology(self) -> Topology:
        """The scenario's ``[topology]``."""
        return self._next.topology

    @property
    def model(self) -> Model:
        """The scenario's ``[model]``."""
        return self._next.model

    @property
    def random(self) -> Random:
        """A random generator that depends only on the seed and the process. Any other source breaks
        repeats.
        """
        return self._next.random

    @property
    def shared(self) -> dict[Any, Any]:
        """A dictionary that all hooks of one run share."""
        return self._next.shared

    def after(
        self, delay_s: float, function: Callable[[*Arguments], object], *arguments: *Arguments
    ) -> None:
        """Call a function later, unless this process has ended by then."""
        self._next.after(delay_s, function, *arguments)

    def mark(self, name: str) -> None:
        """Count a notable event, which an ``[[expect]]`` entry can require."""
        self._next.mark(name)

    def retry(self, request: Request, same_room: bool = False) -> None:
        """Have the router dispatch a request again, as ``RID-retry``, with a new room or with the
        same.
        """
        self._next.retry(request, same_room)


class SchedulerHooks(Hooks):
    """What the hooks of the prefill and the decode scheduler have in common."""

    @step
    def open(self, request: Request) -> None:
        """A request arrives at the first rank of its replica, which queues it for all ranks."""
        self._next.open(request)

    @step
    def begin_turn(self) -> None:
        """A turn of the loop begins. Does nothing by default. The loop turns only when something
        has changed.
        """
        self._next.begin_turn()

    @step
    def end_turn(self) -> None:
        """A turn has ended; of a prefill pipeline, only on stage 0. Does nothing by default."""
        self._next.end_turn()

    @step
    def poll(self, job: Job) -> Poll:
        """The scheduler reads the state of a transfer, before its group agrees on it."""
        return as_poll(self._next.poll(job))

    @step
    def allocate(self, pair: Pair, count: int) -> Pages | None:
        """Allocate ``count`` more KV pages for a request. Returns None if there are too few."""
        return self._next.allocate(pair, count)

    @step
    def free(self, pair: Pair, pages: Pages) -> None:
        """Return pages to the pool. The scheduler frees all that a request has left; freeing none
        is a double free.
        """
        self._next.free(pair, pages)

    @step
    def abort(self, job: Job, cause: str) -> None:
        """The router's cancellation reaches a request."""
        self._next.abort(job, cause)

    @step
    def drop(self, job: Job, cause: str) -> None:
        """Take a failed request out of its queue, release its transfer and answer the router with
        the cause.
        """
        self._next.drop(job, cause)

    @step
    def finish(self, job: Job) -> None:
        """A request has succeeded or stopped running: ``release`` it as soon as no step uses its
        pages.
        """
        self._next.finish(job)

    @step
    def preempt(self, job: Job) -> None:
        """The fault ``preemption`` occurs. Prefill frees the pages and computes again; decode
        recovers by itself.
        """
        self._next.preempt(job)

    @property
    def jobs(self) -> list[Job]:
        """The requests in this scheduler's queues, oldest first."""
        return self._next.jobs()

    @property
    def free_pages(self) -> int:
        """The number of free KV pages."""
        return self._next.free_pages()

    def held(self, job: Job) -> Pages:
        """The pages that are allocated to a request."""
        return self._next.held(job)

    def in_transfer(self, job: Job) -> Pages:
        """The pages that the transfer of a request has been given and has not returned."""
        return self._next.in_transfer(job)

    def cached(self, job: Job) -> int:
        """How many pages at the start of the prompt decode has not asked for, because it
        has them.
        """
        return self._next.cached(job)

    def cause(self, job: Job) -> str | None:
        """Why the transfer of a request has failed, or None."""
        return self._next.cause(job)

    def fail(self, job: Job, cause: str) -> None:
        """Fail the transfer of a request on this rank. The other side is informed."""
        self._next.fail(job, cause)

    def release(self, job: Job) -> None:
        """Release the transfer of a request now, which frees its pages."""
        self._next.release(job)

    def forget(self, job: Job) -> None:
        """Take a request out of its queue, and do nothing else."""
        self._next.forget(job)

    def wait(self, job: Job, resource: str, holders: Iterable[Pair]) -> None:
        """Record for L3 that in this turn a request waits for something that other requests must
        provide.
        """
        self._next.wait(job, resource, holders)

    def wake(self) -> None:
        """Ask for another turn."""
        self._next.wake()

    def stop(self, cause: str) -> None:
        """End this rank's loop, as an uncaught exception does. The process lives on."""
        self._next.stop(cause)


class PrefillHooks(SchedulerHooks):
    """The scheduler of one prefill rank. Its queues are Bootstrap, Waiting and Inflight."""

    @step
    def reject(self, job: Job, cause: str) -> None:
        """Fail a prompt that is longer than ``max_prompt_tokens``."""
        self._next.reject(job, cause)

    @step
    def launched(self, chunk: Chunk) -> None:
        """The forward pass of a chunk has started. Does nothing by default."""
        self._next.launched(chunk)

    @step
    def computed(self, chunk: Chunk) -> None:
        """The forward pass of a chunk has ended: count it as done, and send what can be sent. Acts
        once per chunk.
        """
        self._next.computed(chunk)

    @step
    def send(self, job: Job, pages: Pages, last: bool) -> None:
        """Hand the next pages of a prompt to the transfer."""
        self._next.send(job, pages, last)

    @step
    def give_way(self, job: Job) -> None:
        """With ``optimistic_prefill``: free the pages of a request that was computed ahead, as
        memory is short.
        """
        self._next.give_way(job)


class DecodeHooks(SchedulerHooks):
    """The scheduler of one decode rank. Its queues are Preallocation, Transfer and Running."""

    @step
    def admit(self, job: Job) -> None:
        """Allocate and publish the pages of a request that fits. If skipped, it is offered again in
        the next turn.
        """
        self._next.admit(job)

    @step
    def load_prefix(self, job: Job, pages: Pages) -> bool:
        """With ``cached_tokens``: fill these pages from the cache. Returns False if they have to be
        transferred.
        """
        return self._next.load_prefix(job, pages)

    @step
    def publish(self, job: Job, pages: Pages) -> None:
        """Ask prefill to write to these pages."""
        self._next.publish(job, pages)

    @step
    def clear_row(self, row: int) -> None:
        """Erase an aux row that a new request has been given."""
        self._next.clear_row(row)

    @step
    def check_row(self, job: Job, row: AuxRow) -> bool:
        """Check that the aux row of a finished transfer has a room and a first token. False fails
        the request.
        """
        return self._next.check_row(job, row)

    @step
    def commit(self, job: Job) -> None:
        """All ranks have seen a transfer succeed: start to decode from its pages."""
        self._next.commit(job)

    @step
    def free_slot(self, job: Job, succeeded: bool) -> None:
        """With ``staging_slots``: free the slot of a transfer that has ended."""
        self._next.free_slot(job, succeeded)

    @step
    def retract(self, job: Job) -> None:
        """The pool is full: take all pages from a running request, which waits until they fit
        again.
        """
        self._next.retract(job)

    @property
    def upstream(self) -> list[Pair]:
        """The requests that the router will send to this engine, and that have not arrived."""
        return self._next.upstream()

    def compute(self, job: Job, cause: str) -> None:
        """End a transfer with this cause, and compute the prompt here. Call it from a step that all
        ranks take, such as ``drop`` or ``commit``.
        """
        self._next.compute(job, cause)

    def open_without_transfer(self, request: Request) -> None:
        """As ``open``, but decode computes the prompt, and prefill is not told."""
        self._next.open_without_transfer(request)

    def publish_now(self, job: Job, pages: Pages) -> None:
        """As ``publish``, without waiting for a step that is in flight."""
        self._next.publish_now(job, pages)

    def row(self, job: Job) -> AuxRow | None:
        """What the aux row of a request holds. None if it has no row, or the row is erased."""
        return self._next.row(job)


class RouterHooks(Hooks):
    """The router. A request has two legs, one to each side."""

    @step
    def dispatch(self, request: Request, side: Side) -> None:
        """Send one leg to its engine. Does nothing once the client has its answer."""
        self._next.dispatch(request, side)

    @step
    def cancel(self, request: Request, side: Side, cause: str) -> None:
        """Send a cancellation of one leg."""
        self._next.cancel(request, side, cause)

    @step
    def answered(self, request: Request, side: Side, cause: str | None) -> None:
        """A leg has succeeded, or failed with a cause. Answer the client or cancel the other leg,
        as the tables specify.
        """
        self._next.answered(request, side, cause)

    @step
    def connection_lost(self, request: Request, side: Side) -> None:
        """The fault ``connection_reset`` occurs: cancel both legs, and retry with a new room."""
        self._next.connection_lost(request, side)

    @step
    def health_checked(self, engine: str, has_passed: bool) -> None:
        """A health check of an engine, such as ``P0``, has ended: count its result. Checks are sent
        only from a disturbance until the engine is healthy again.
        """
        self._next.health_checked(engine, has_passed)

    @step
    def is_available(self, engine: str) -> bool:
        """Whether an engine may get requests: it is healthy, and its circuit is not open."""
        return self._next.is_available(engine)

    @step
    def is_ready(self) -> bool:
        """What the router's own readiness check reports: each side has an available engine."""
        return self._next.is_ready()

    def abandon(self, request: Request, cause: str) -> None:
        """Answer the client with an error, and cancel nothing."""
        self._next.abandon(request, cause)


class TransportHooks(Hooks):
    """The control messages and the writes of one rank, prefill or decode."""

    @step
    def send(self, message: Message) -> None:
        """Send a message. Unlike a lost message, one that is skipped here is not noticed or
        repaired.
        """
        self._next.send(message)

    @step
    def receive(self, message: Message) -> None:
        """Handle a message that has arrived."""
        self._next.receive(message)

    @step
    def malformed(self, message: Message) -> None:
        """A message from the other side cannot be parsed, and counts as lost. Does nothing more by
        default.
        """
        self._next.malformed(message)

    @step
    def post(self, write: Write) -> None:
        """Accept a write from the rank, and submit each of its components."""
        self._next.post(write)

    @step
    def submit(self, write: Write) -> None:
        """Start to move the bytes of one component. Each submission ends by itself."""
        self._next.submit(write)

    @step
    def ended(self, write: Write, outcome: Outcome) -> None:
        """Report a submission as completed; or as failed, and later as settled or dropped when it
        reads no more.
        """
        self._next.ended(write, outcome)

    @step
    def raised(self, write: Write) -> None:
        """The fault ``write_error`` occurs in ``post``: fail the write."""
        self._next.raised(write)

    def fail(self, write: Write) -> None:
        """Report a write as failed and settled, without starting it."""
        self._next.fail(write)

    def stop(self, thread: Literal["listener", "transfer"], cause: str) -> None:
        """End a thread: the rank receives nothing more from the other side, or starts no further
        write.
        """
        self._next.stop(thread, cause)
