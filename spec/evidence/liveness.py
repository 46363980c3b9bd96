"""The evidence against the liveness invariants. A "part" occurs only inside other evidence."""

from __future__ import annotations

from kvpoll.spec.evidence.rendering import Evidence, Pair

# -- L1 bounded-end, L2 propagate, L3 no-cycle


class StillOpen(Evidence, frozen=True):
    """A rank has not ended a request."""

    TEXT = "the room has not ended {age_s:g} s after admission"
    PLAIN = "the request is still open on this rank {age_s:g} s after admission"
    age_s: float


class StillQueued(StillOpen, frozen=True):
    """A real engine's scheduler keeps a request in a queue. poll: its last one, if any."""

    TEXT = (
        "the room has not ended {age_s:g} s after admission; it waits in the {queue} queue{status}"
    )
    PLAIN = "the request is still in the {queue} queue{status} {age_s:g} s after admission"
    queue: str
    poll: str | None

    @property
    def status(self) -> str:
        """Describe the poll, if there is one."""
        return f" with the status {self.poll}" if self.poll else ""


class NeverOpened(Evidence, frozen=True):
    """A rank has not got a request."""

    TEXT = "the room was never opened {age_s:g} s after admission"
    PLAIN = "this rank has still not opened the request {age_s:g} s after admission"
    age_s: float


class Unanswered(Evidence, frozen=True):
    """A client has no response."""

    TEXT = "the client has no answer {age_s:g} s after admission"
    age_s: float


class NotNotified(Evidence, frozen=True):
    """A rank goes on with a request that has failed on others."""

    TEXT = "still live {bound_s:g} s after it could know that {failed:,} failed"
    PLAIN = (
        "this rank was still waiting {bound_s:g} s after it could have learned that {failed:,} "
        "failed"
    )
    bound_s: float
    failed: tuple[str, ...]


class NotNotifiedAfterHandshake(NotNotified, frozen=True):
    """The same, although both sides knew each other before the failure."""

    TEXT = "still live {bound_s:g} s after it could know that {failed:,} failed after the handshake"
    PLAIN = (
        "this rank was still waiting {bound_s:g} s after it could have learned that {failed:,} "
        "failed after the handshake"
    )


class Deadlock(Evidence, frozen=True):
    """Requests wait for what the others hold."""

    TEXT = (
        "{request:request} waits for {resource}, which depends on {holder:request}; that waits on "
        "{holder_node} for {holder_needs}, and none of {count} requests can go on"
    )
    request: Pair
    resource: str
    holder: Pair
    holder_node: str
    holder_needs: str
    count: int


# -- L4 recover, L5 reaper-free, L6 non-blocking, L7 honest-timer


class ProbeFailed(Evidence, frozen=True):
    """A request fails after the faults have ended."""

    TEXT = "request {rid}, admitted after the faults, failed: {cause}"
    rid: str
    cause: str | None


class ProbeUnanswered(Evidence, frozen=True):
    """A request hangs after the faults have ended."""

    TEXT = "request {rid}, admitted after the faults, has no answer after {bound_s:g} s"
    rid: str
    bound_s: float


class ProbeComputedByDecode(Evidence, frozen=True):
    """A request is served without a transfer after the faults have ended."""

    TEXT = "request {rid}, admitted after the faults, got no KV: {decode} computed its prompt"
    rid: str
    decode: str


class NeverHealed(Evidence, frozen=True):
    """An explored cluster can stay down for ever."""

    TEXT = "the faults have stopped, but the restarts are never done"


class NotReaped(Evidence, frozen=True):
    """A node keeps entries whose time is over."""

    TEXT = "{count} expired entries were not removed"
    count: int


class StepBlocked(Evidence, frozen=True):
    """A scheduler waited for a peer. on: the call, or its source line."""

    TEXT = "one step waited {blocked_s:g} s for {on} (at most {bound_s:g} s)"
    blocked_s: float
    on: str
    bound_s: float


class BlamedUnaskedPeer(Evidence, frozen=True):
    """Decode timed out before it had published its pages."""

    TEXT = "gave up waiting for a peer that had not been told where to write"
    PULL = "gave up waiting for a peer that had not been asked for the KV yet"


class BlamedOwnMemory(Evidence, frozen=True):
    """Decode reported an admission timeout while it waited for prefill."""

    TEXT = "blamed its own memory for a timeout, although it had published its pages"


class BlamedWaitingPeer(Evidence, frozen=True):
    """Prefill timed out on decode ranks that had no pages yet."""

    TEXT = "gave up on {peers:,}, which was only waiting for its own memory"
    peers: tuple[str, ...]


# -- L8 no-needless-failure, L9 no-stall


class NeedlessFailure(Evidence, frozen=True):
    """A request failed that no fault had hit."""

    TEXT = "request {rid} failed ({cause}), and nothing had been done to it"
    PLAIN = "request {rid} failed ({cause}), although no fault or abort affected it"
    rid: str
    cause: str | None


class NeedlessDummyFailure(NeedlessFailure, frozen=True):
    """The same on a rank that decode does not wait for."""

    TEXT = (
        "request {rid} failed on a rank that sends no KV ({cause}), and nothing had been done to it"
    )
    PLAIN = (
        "request {rid} failed on a rank that sends no KV ({cause}), although no fault or abort "
        "affected it"
    )


class LacksRoutes(Evidence, frozen=True):
    """Part: decode is still looking prefill up."""

    TEXT = "it has not found the prefill ranks that hold the request"


class LacksMetadata(Evidence, frozen=True):
    """Part: prefill does not know where to write."""

    TEXT = "it has not received the pages that decode has published"
    PULL = "it has not heard from decode"


class LacksWrite(Evidence, frozen=True):
    """Part: prefill has the KV and its destination, and posts nothing."""

    TEXT = "it has not started to write what it has computed"
    PULL = "decode has not started to read what it has computed"


class LacksStatus(Evidence, frozen=True):
    """Part: decode still waits for a prefill that has finished."""

    TEXT = "it has not heard that prefill succeeded"
    PULL = "prefill has finished, but this rank has not"


class NoProgress(Evidence, frozen=True):
    """A rank waits only for a message."""

    TEXT = "no progress for {bound_s:g} s: {reason}"
    bound_s: float
    reason: Evidence


class DeathUnnoticed(Evidence, frozen=True):
    """A rank goes on waiting for a dead peer."""

    TEXT = "still live {bound_s:g} s after {peer} stopped"
    bound_s: float
    peer: str


# -- L10 isolation, L11 room-recovers, L12 client-leaves


class BystanderFailed(Evidence, frozen=True):
    """A request failed for an earlier or distant fault."""

    TEXT = "request {rid} failed ({cause}), although its own ranks and links were healthy"
    rid: str
    cause: str | None


class BystanderStalled(Evidence, frozen=True):
    """A request waits because of an earlier or distant fault."""

    TEXT = (
        "request {rid} has not moved for {bound_s:g} s, although its own ranks and links are "
        "healthy"
    )
    rid: str
    bound_s: float


class RetryFailed(Evidence, frozen=True):
    """A clean retry failed in an idle room."""

    TEXT = "retry {rid} failed ({cause}), although all earlier attempts in its room had ended"
    rid: str
    cause: str | None


class ComputedForNobody(Evidence, frozen=True):
    """Prefill goes on computing after a disconnect."""

    TEXT = "the prompt is still computed {bound_s:g} s after its client left"
    bound_s: float


class OpenForNobody(Evidence, frozen=True):
    """A rank keeps a request after a disconnect."""

    TEXT = "the request is still open {bound_s:g} s after its client left"
    bound_s: float
