"""The engine decisions of ``spec/engine.toml``, as hooks. They use only what a user's hooks can
use.

The decisions of the pull protocol are not here: they are rules of that protocol, which the explorer
checks too.
"""

from __future__ import annotations

from typing import Final

from kvpoll.sim.hooks.steps import (
    DecodeHooks,
    Hooks,
    Outcome,
    PrefillHooks,
    RouterHooks,
    Side,
    TransportHooks,
)
from kvpoll.sim.hooks.values import Chunk, Message, Pages, Write
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Pair
from kvpoll.statemachine.ranks.host import Request

SEND_S: Final = 1e-4
"""How long sending the frames of one message takes. Two sends on one socket within this time
overlap.
"""

# ---------------------------------------------------------------------------------------- transport


class UnguardedListener(TransportHooks):
    """A malformed message ends the listener thread."""

    def malformed(self, message: Message) -> None:
        self.stop("listener", f"a malformed {message.name} from {message.sender}")


class SharedSocket(TransportHooks):
    """Prefill's threads share one socket per peer, so concurrent messages about different rooms
    corrupt each other.
    """

    def __init__(self) -> None:
        self.latest: dict[str, tuple[float, Message]] = {}

    def send(self, message: Message) -> None:
        super().send(message)
        if NodeName.parse(message.sender).is_prefill and NodeName.parse(message.receiver).is_decode:
            sent_s, before = self.latest.get(message.receiver, (0.0, message))
            self.latest[message.receiver] = self.now, message
            if self.now - sent_s < SEND_S and before.room != message.room:
                self.mark("frames_interleaved")
                before.is_malformed = message.is_malformed = True


class TransferThreadDies(TransportHooks):
    """An exception in one write ends the transfer thread."""

    def raised(self, write: Write) -> None:
        self.stop("transfer", f"an exception for room {write.pair[0]}")


class AgentsByAddress(TransportHooks):
    """Remote agents are cached by address, so every write to a restarted peer fails."""

    def __init__(self) -> None:
        self.epochs: dict[str, int] = {}

    def post(self, write: Write) -> None:
        if self.epochs.setdefault(write.target, write.target_epoch) == write.target_epoch:
            super().post(write)
        else:
            self.mark("stale_agent")
            self.fail(write)


class OnlyFirstGroupFails(TransportHooks):
    """Only the failure of the first cache group's write is reported."""

    def ended(self, write: Write, outcome: Outcome) -> None:
        if write.group == 0 or outcome != "failed":
            super().ended(write, outcome)


# ------------------------------------------------------------------------------------------ prefill


class ShortensRejectedPrompt(PrefillHooks):
    """A prompt that is too long is cut to one token instead of being failed."""

    def reject(self, job: Job, cause: str) -> None:
        job.request = job.request._replace(input_tokens=1)


class SendsAtLaunch(PrefillHooks):
    """A chunk is sent when its forward pass starts, before it is computed."""

    def launched(self, chunk: Chunk) -> None:
        super().computed(chunk)


class EvictsUnsentPages(PrefillHooks):
    """Source pages are freed once the prompt is computed, while the transfer may still
    read them.
    """

    def computed(self, chunk: Chunk) -> None:
        super().computed(chunk)
        if chunk.last:
            self.free(chunk.job.pair, self.held(chunk.job))

    def free(self, pair: Pair, pages: Pages) -> None:
        if pages:
            super().free(pair, pages)


class FreesOnError(PrefillHooks):
    """The error path frees pages that the transfer later frees again."""

    def drop(self, job: Job, cause: str) -> None:
        if self.in_transfer(job):
            self.free(job.pair, self.held(job))
        super().drop(job, cause)


class NeverGivesWay(PrefillHooks):
    """A request that was computed ahead of decode keeps its pages when memory is short."""

    def give_way(self, job: Job) -> None:
        """Skipped."""


class SendsOnlyAfterForward(PrefillHooks):
    """Pages are sent only at the end of a forward pass, so those computed ahead of decode are never
    sent.
    """

    ends_forward = False

    def computed(self, chunk: Chunk) -> None:
        self.ends_forward = True
        super().computed(chunk)
        self.ends_forward = False

    def send(self, job: Job, pages: Pages, last: bool) -> None:
        if self.ends_forward:
            super().send(job, pages, last)


class TrimsTheBack(PrefillHooks):
    """With a cached prefix, the pages at the end of the prompt are left out instead of those at its
    start.
    """

    def send(self, job: Job, pages: Pages, last: bool) -> None:
        cached = self.cached(job)
        super().send(job, tuple(job.pages[job.pages.index(page) - cached] for page in pages), last)


class HandsOverLostPages(PrefillHooks):
    """A preempted request loses its pages and is sent without them."""

    def __init__(self) -> None:
        self.lost: set[Pair] = set()

    def preempt(self, job: Job) -> None:
        self.lost.add(job.pair)
        super().free(job.pair, self.held(job))

    def send(self, job: Job, pages: Pages, last: bool) -> None:
        super().send(job, () if job.pair in self.lost else pages, last)

    def free(self, pair: Pair, pages: Pages) -> None:
        if pair not in self.lost:
            super().free(pair, pages)


# ------------------------------------------------------------------------------------------- decode


class PromisesFromIndex(DecodeHooks):
    """Decode relies on a cached prefix even if loading it fails."""

    def load_prefix(self, job: Job, pages: Pages) -> bool:
        super().load_prefix(job, pages)
        return True


class FreesOnlyFetchedPages(DecodeHooks):
    """The pages of a cached prefix are never freed."""

    def __init__(self) -> None:
        self.prefixes: dict[Pair, int] = {}

    def publish(self, job: Job, pages: Pages) -> None:
        self.prefixes[job.pair] = self.cached(job)
        super().publish(job, pages)

    def free(self, pair: Pair, pages: Pages) -> None:
        super().free(pair, pages[self.prefixes.pop(pair, 0) :])


class KeepsSlotOnFailure(DecodeHooks):
    """A failed transfer keeps its staging slot."""

    def free_slot(self, job: Job, succeeded: bool) -> None:
        if succeeded:
            super().free_slot(job, succeeded)


class SleepsBelowMinBatch(DecodeHooks):
    """Decode admits no request until it has ``min_batch`` of them."""

    def admit(self, job: Job) -> None:
        if len(self.jobs) >= self.model.min_batch:
            super().admit(job)

    def end_turn(self) -> None:
        super().end_turn()
        for job in self.jobs:
            if job.queue == "Preallocation" and len(self.jobs) < self.model.min_batch:
                self.wait(job, "a full batch", self.upstream)


class FreesBeforeLastStep(DecodeHooks):
    """A finished request's pages are freed while an asynchronous step still writes to them."""

    def finish(self, job: Job) -> None:
        super().finish(job)
        self.release(job)


class PublishesDuringStep(DecodeHooks):
    """Pages are published while an asynchronous step still writes to them for their
    previous owner.
    """

    def publish(self, job: Job, pages: Pages) -> None:
        self.publish_now(job, pages)


class KeepsRowOwner(DecodeHooks):
    """Aux rows are not erased, although the engine's corruption check expects an empty row until
    the write lands.
    """

    def clear_row(self, row: int) -> None:
        """Skipped."""

    def publish(self, job: Job, pages: Pages) -> None:
        super().publish(job, pages)
        self.after(self.topology.decode.idle_s, self._check_owner, job)

    def _check_owner(self, job: Job) -> None:
        if (row := self.row(job)) and (row.room, row.attempt) != job.pair:
            self.fail(job, "aux_row_mismatch")


class AbortMissesRunning(DecodeHooks):
    """Aborting a running request removes it without releasing its pages."""

    def abort(self, job: Job, cause: str) -> None:
        if job.queue == "Running":
            self.forget(job)
        else:
            super().abort(job, cause)


class DropsAlone(DecodeHooks):
    """A rank drops a failed request without the agreement of its group."""

    def begin_turn(self) -> None:
        super().begin_turn()
        for job in self.jobs:
            if job.queue != "Running" and self.poll(job) == "Failed":
                self.drop(job, self.cause(job) or "failed")


class AsksPrefillAgain(DecodeHooks):
    """A preempted request is dispatched again with the same room."""

    def preempt(self, job: Job) -> None:
        self.forget(job)
        self.finish(job)
        self.retry(job.request, same_room=True)


class AwaitsSecondTransfer(DecodeHooks):
    """A preempted request waits for a second transfer, which prefill never starts."""

    def preempt(self, job: Job) -> None:
        self.forget(job)
        self.finish(job)
        self.open(job.request)


class GetsNoParameters(DecodeHooks):
    """Decode gets requests without ``kv_transfer_params``, so it computes their prompts."""

    def open(self, request: Request) -> None:
        self.open_without_transfer(request)


class MissesLoadedKV(DecodeHooks):
    """Decode does not find the KV that has arrived, and computes the prompt again."""

    def commit(self, job: Job) -> None:
        self.compute(job, "not_found")


class RetractionRaises(DecodeHooks):
    """Retracting a request raises, because the pool cannot copy its KV to the host."""

    def retract(self, job: Job) -> None:
        self.stop("NotImplementedError in a retraction")


# ------------------------------------------------------------------------------------------- router


class ReadyWithAnyWorker(RouterHooks):
    """The router is ready as soon as it has one engine, of either side."""

    def is_ready(self) -> bool:
        return any(map(self.is_available, self.topology.engines))


class RetriesSameRoom(RouterHooks):
    """After a lost connection the router retries with the same room, and cancels nothing."""

    def connection_lost(self, request: Request, side: Side) -> None:
        self.abandon(request, "connection_reset")
        self.retry(request, same_room=True)


HOOKS_OF: Final[dict[str, tuple[type[Hooks], ...]]] = {
    "listener=unguarded": (UnguardedListener,),
    "peer_socket=shared": (SharedSocket,),
    "transfer_worker=dies": (TransferThreadDies,),
    "agent_cache=by_address": (AgentsByAddress,),
    "group_failures=first_only": (OnlyFirstGroupFails,),
    "rejected_prompt=shortened": (ShortensRejectedPrompt,),
    "chunk_send=at_launch": (SendsAtLaunch,),
    "source_pages=evictable": (EvictsUnsentPages,),
    "error_release=twice": (FreesOnError,),
    "optimistic_holder=holds": (NeverGivesWay,),
    "parked_request=requeued": (SendsOnlyAfterForward,),
    "prefix_trim=back": (TrimsTheBack,),
    "prefix_promise=from_index": (PromisesFromIndex,),
    "prefix_release=fetched": (FreesOnlyFetchedPages,),
    "staging_release=on_success": (KeepsSlotOnFailure,),
    "batch_gate=sleeps": (SleepsBelowMinBatch,),
    "step_release=at_once": (FreesBeforeLastStep,),
    "step_publish=at_once": (PublishesDuringStep,),
    "aux_owner=stale": (KeepsRowOwner,),
    "abort_reach=misses_running": (AbortMissesRunning,),
    "local_failure=alone": (DropsAlone,),
    "after_preemption=asks_prefill": (AsksPrefillAgain,),
    "after_preemption=carries_on": (HandsOverLostPages, AwaitsSecondTransfer),
    "transfer_params=dropped": (GetsNoParameters,),
    "load_lookup=misses": (MissesLoadedKV,),
    "retraction=raises": (RetractionRaises,),
    "router_ready=any_worker": (ReadyWithAnyWorker,),
    "router_retry=same_room": (RetriesSameRoom,),
}
"""The hooks that carry out each answer other than the reference's."""
