"""The engine decisions of ``spec/engine.toml``, as hooks. They use only what a user's hooks can use.

The decisions of the pull protocol are not here: they are rules of that protocol, which the explorer checks too.
"""

from __future__ import annotations

from typing import Final

from kvpoll.sim.hooks.steps import DecodeHooks, Hooks, Outcome, PrefillHooks, RouterHooks, Side, TransportHooks
from kvpoll.sim.hooks.values import Chunk, Message, Pages, Write
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.trace import Pair
from kvpoll.statemachine.ranks.host import Request

SEND_S: Final = 1e-4
"""How long sending the frames of one message takes. Two sends on one socket within this time overlap."""

# ------------------------------------------------------------------------------------------------------ transport


class UnguardedListener(TransportHooks):
    def malformed(self, message: Message) -> None:
        self.stop("listener", f"a malformed {message.name} from {message.sender}")


class SharedSocket(TransportHooks):
    """Prefill's threads work on different rooms, so messages about one room never overlap."""

    def __init__(self) -> None:
        self.latest: dict[str, tuple[float, Message]] = {}

    def send(self, message: Message) -> None:
        super().send(message)
        if message.sender[0] + message.receiver[0] == "PD":
            sent_s, before = self.latest.get(message.receiver, (0.0, message))
            self.latest[message.receiver] = self.now, message
            if self.now - sent_s < SEND_S and before.room != message.room:
                self.mark("frames_interleaved")
                before.is_malformed = message.is_malformed = True


class TransferThreadDies(TransportHooks):
    def raised(self, write: Write) -> None:
        self.stop("transfer", f"an exception for room {write.pair[0]}")


class AgentsByAddress(TransportHooks):
    def __init__(self) -> None:
        self.epochs: dict[str, int] = {}

    def post(self, write: Write) -> None:
        if self.epochs.setdefault(write.target, write.target_epoch) == write.target_epoch:
            super().post(write)
        else:
            self.mark("stale_agent")
            self.fail(write)


class OnlyFirstGroupFails(TransportHooks):
    def ended(self, write: Write, outcome: Outcome) -> None:
        if write.group == 0 or outcome != "failed":
            super().ended(write, outcome)


# -------------------------------------------------------------------------------------------------------- prefill


class ShortensRejectedPrompt(PrefillHooks):
    def reject(self, job: Job, cause: str) -> None:
        job.request = job.request._replace(input_tokens=1)


class SendsAtLaunch(PrefillHooks):
    def launched(self, chunk: Chunk) -> None:
        super().computed(chunk)


class EvictsUnsentPages(PrefillHooks):
    def computed(self, chunk: Chunk) -> None:
        super().computed(chunk)
        if chunk.last:
            self.free(chunk.job.pair, self.held(chunk.job))

    def free(self, pair: Pair, pages: Pages) -> None:
        if pages:
            super().free(pair, pages)


class FreesOnError(PrefillHooks):
    def drop(self, job: Job, cause: str) -> None:
        if self.in_transfer(job):
            self.free(job.pair, self.held(job))
        super().drop(job, cause)


class NeverGivesWay(PrefillHooks):
    def give_way(self, job: Job) -> None:
        """Skipped."""


class SendsOnlyAfterForward(PrefillHooks):
    ends_forward = False

    def computed(self, chunk: Chunk) -> None:
        self.ends_forward = True
        super().computed(chunk)
        self.ends_forward = False

    def send(self, job: Job, pages: Pages, last: bool) -> None:
        if self.ends_forward:
            super().send(job, pages, last)


class TrimsTheBack(PrefillHooks):
    def send(self, job: Job, pages: Pages, last: bool) -> None:
        cached = self.cached(job)
        super().send(job, tuple(job.pages[job.pages.index(page) - cached] for page in pages), last)


class HandsOverLostPages(PrefillHooks):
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


# --------------------------------------------------------------------------------------------------------- decode


class PromisesFromIndex(DecodeHooks):
    def load_prefix(self, job: Job, pages: Pages) -> bool:
        super().load_prefix(job, pages)
        return True


class FreesOnlyFetchedPages(DecodeHooks):
    def __init__(self) -> None:
        self.prefixes: dict[Pair, int] = {}

    def publish(self, job: Job, pages: Pages) -> None:
        self.prefixes[job.pair] = self.cached(job)
        super().publish(job, pages)

    def free(self, pair: Pair, pages: Pages) -> None:
        super().free(pair, pages[self.prefixes.pop(pair, 0) :])


class KeepsSlotOnFailure(DecodeHooks):
    def free_slot(self, job: Job, succeeded: bool) -> None:
        if succeeded:
            super().free_slot(job, succeeded)


class SleepsBelowMinBatch(DecodeHooks):
    def admit(self, job: Job) -> None:
        if len(self.jobs) >= self.model.min_batch:
            super().admit(job)

    def end_turn(self) -> None:
        super().end_turn()
        for job in self.jobs:
            if job.queue == "Preallocation" and len(self.jobs) < self.model.min_batch:
                self.wait(job, "a full batch", self.upstream)


class FreesBeforeLastStep(DecodeHooks):
    def finish(self, job: Job) -> None:
        super().finish(job)
        self.release(job)


class KeepsRowOwner(DecodeHooks):
    """The engine's guard against corruption expects that an aux row names no request until its own write lands."""

    def clear_row(self, row: int) -> None:
        """Skipped."""

    def publish(self, job: Job, pages: Pages) -> None:
        super().publish(job, pages)
        self.after(self.topology.decode.idle_s, self._check_owner, job)

    def _check_owner(self, job: Job) -> None:
        if (row := self.row(job)) and (row.room, row.attempt) != job.pair:
            self.fail(job, "aux_row_mismatch")


class AbortMissesRunning(DecodeHooks):
    def abort(self, job: Job, cause: str) -> None:
        if job.queue == "Running":
            self.forget(job)
        else:
            super().abort(job, cause)


class DropsAlone(DecodeHooks):
    def begin_turn(self) -> None:
        super().begin_turn()
        for job in self.jobs:
            if job.queue != "Running" and self.poll(job) == "Failed":
                self.drop(job, self.cause(job) or "failed")


class AsksPrefillAgain(DecodeHooks):
    def preempt(self, job: Job) -> None:
        self.forget(job)
        self.finish(job)
        self.retry(job.request, same_room=True)


class AwaitsSecondTransfer(DecodeHooks):
    def preempt(self, job: Job) -> None:
        self.forget(job)
        self.finish(job)
        self.open(job.request)


# --------------------------------------------------------------------------------------------------------- router


class RetriesSameRoom(RouterHooks):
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
    "aux_owner=stale": (KeepsRowOwner,),
    "abort_reach=misses_running": (AbortMissesRunning,),
    "local_failure=alone": (DropsAlone,),
    "after_preemption=asks_prefill": (AsksPrefillAgain,),
    "after_preemption=carries_on": (HandsOverLostPages, AwaitsSecondTransfer),
    "router_retry=same_room": (RetriesSameRoom,),
}
"""The hooks that carry out each answer other than the reference's."""
