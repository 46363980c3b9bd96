"""The steps of a scenario's ``order``, with one class for each kind of step.

The explorer labels its moves with these values, and ``sim/simulator/ordered.py`` executes them. A
file stores each step as a line of text. ``SENTENCE`` is the form of that line, and so a released
file format: ``order_text.py`` writes and parses lines from it, and defines how each ``{field}`` is
written. For example::

    R dispatches: r0
    P0 hears R: open r0 + P0 begin_turn
    a deadline of P0 passes: bootstrap of room 1001/0

"R" is the router and "B0" a bootstrap server. A *process* is an engine, or those of its ranks that
take their turns together. The classes are structs because the explorer makes one for each outcome,
and a frozen dataclass takes several times as long to create.
"""

from __future__ import annotations

from enum import StrEnum
from typing import ClassVar, Final

from msgspec import Struct

GAP: Final = "a gap"
"""Takes the place of a lost message on a channel. Its arrival shows the loss to the receiver."""

LINK_RESTORED: Final = "link restored"
"""The first message on a link that has recovered."""


# -- what steps refer to


class Phrase(Struct, frozen=True):
    """A value that an order stores as text."""

    SENTENCE: ClassVar[str]


class PendingCall(Phrase, frozen=True):
    """A function call that a process has scheduled.

    * name: as in ``sim/simulator/call_names.py``, such as "P0/tp1 begin_turn".
    * index: which of the pending calls with that name it is.
    * may_be_absent: the step is skipped if no such call is pending.
    """

    SENTENCE = "{name}{index}{may_be_absent}"
    name: str
    index: int = 0
    may_be_absent: bool = False


class HttpRequest(Phrase, frozen=True):
    """An unanswered request to a bootstrap server.

    * route: such as "GET /route".
    * detail: the rank that the request asks about, if any.
    * caller: the rank that has sent it, if its engine has several.
    * index: which of the requests that agree in all of these it is.
    """

    SENTENCE = "{route}{detail}{caller}{index}"
    route: str
    detail: str | None = None
    caller: str | None = None
    index: int = 0


class WriteId(Phrase, frozen=True):
    """One chunk on its way to a decode rank, whether prefill writes it or decode reads it."""

    SENTENCE = "chunk {chunk} of room {room}/{attempt} to {target}"
    chunk: int
    room: int
    attempt: int
    target: str


class TimerId(Phrase, frozen=True):
    """One of a room's timers."""

    SENTENCE = "{timer_name} of room {room}/{attempt}"
    timer_name: str
    room: int
    attempt: int


class OrderStep(Phrase, frozen=True, kw_only=True):
    """One step of an order.

    then: the pending calls that run right after it, because no invariant can observe when they do.
    A line lists each after a " + ".
    """

    then: tuple[PendingCall, ...] = ()


# -- requests


class Dispatch(OrderStep, frozen=True):
    """A client's request arrives at the router."""

    SENTENCE = "R dispatches: {rid}"
    rid: str


class Misroute(OrderStep, frozen=True):
    """The router sends a request to a DP rank that is ``shift`` away from its usual one."""

    SENTENCE = "R dispatches astray: {rid} by {shift}"
    rid: str
    shift: int


class ReuseRoom(OrderStep, frozen=True):
    """The router gives a request the room of an earlier one."""

    SENTENCE = "R reuses a room: {rid} in {room}"
    rid: str
    room: int


class ClientLeaves(OrderStep, frozen=True):
    """A client closes its connection."""

    SENTENCE = "a client leaves: {rid}"
    rid: str


class AbortingSide(StrEnum):
    """Who aborts a request."""

    PREFILL = "prefill"
    DECODE = "decode"
    BOTH = "everybody"


class Abort(OrderStep, frozen=True):
    """One side aborts a request, or both do."""

    SENTENCE = "{side} gives up: {rid}"
    side: AbortingSide
    rid: str


class AbortStage(OrderStep, frozen=True):
    """The rank ``target`` of one pipeline stage aborts a request that the others still run."""

    SENTENCE = "a stage of {process} gives up: {target} {rid}"
    process: str
    target: str
    rid: str


class EngineCall(OrderStep, frozen=True):
    """A direct engine makes a call that is legal but not due, such as "release"."""

    SENTENCE = "the engine of {process} calls: {method} {rid}"
    process: str
    method: str
    rid: str


# -- messages


class ReceiveCommands(OrderStep, frozen=True):
    """The router's next commands reach an engine.

    commands: describes each, such as "open r0". A channel keeps its order, so only their number
    matters.
    """

    SENTENCE = "{node} hears R{is_duplicated}: {commands}"
    node: str
    commands: tuple[str, ...]
    is_duplicated: bool = False


class ReceiveResponse(OrderStep, frozen=True):
    """An engine's response reaches the router. ``cause`` is None if it is the first token."""

    SENTENCE = "R hears {process}: {cause} of {rid}"
    process: str
    rid: str
    cause: str | None = None


class ReceiveMessage(OrderStep, frozen=True):
    """The next message from ``sender`` reaches ``node``.

    * message: its name in traces, or ``GAP`` or ``LINK_RESTORED``.
    * is_duplicated: it also stays on its channel, and so arrives again.
    """

    SENTENCE = "{node} hears {sender}{is_duplicated}: {message}"
    node: str
    sender: str
    message: str
    is_duplicated: bool = False


class LoseMessage(OrderStep, frozen=True):
    """The next message from ``process`` to ``peer`` is lost."""

    SENTENCE = "the link from {process} to {peer} loses: {message}"
    process: str
    peer: str
    message: str


class BreakLink(OrderStep, frozen=True):
    """A link loses the messages in flight in both directions, and recovers."""

    SENTENCE = "{node} and {other_node} are cut off"
    node: str
    other_node: str


class BeginPartition(OrderStep, frozen=True):
    """Prefill and decode can no longer reach each other."""

    SENTENCE = "a partition begins"


class EndPartition(OrderStep, frozen=True):
    """The partition ends. The messages that it has held back either arrive or are lost."""

    SENTENCE = "the partition ends: its messages {loses_messages}"
    loses_messages: bool


class SuspectFalsely(OrderStep, frozen=True):
    """The ranks of a process miss the heartbeats of the live engine ``peer``."""

    SENTENCE = "{process} falsely suspects {peer}"
    process: str
    peer: str


class HttpFault(StrEnum):
    """How a bootstrap server fails a request."""

    ERROR = "with an error"
    """It answers 500, and the request has no effect."""
    TIMEOUT = "too late"
    """The request has its effect, but the client times out."""


class AnswerHttp(OrderStep, frozen=True):
    """A bootstrap server handles a request, and its response arrives."""

    SENTENCE = "{server} answers {process}{http_fault}: {request}"
    server: str
    process: str
    request: HttpRequest
    http_fault: HttpFault | None = None


# -- pending calls and time


class Urgency(StrEnum):
    """What a pending call has waited for in the explorer. The simulator treats all alike."""

    SOON = "goes on"
    """Nothing."""
    LATER = "goes on later"
    """Everything that was in flight."""
    AGAIN = "tries again"
    """Also the other retries, since it has been tried before."""


class RunCall(OrderStep, frozen=True):
    """A pending call runs. That of a stopped bootstrap server is its start."""

    SENTENCE = "{node} {urgency}: {call}"
    node: str
    call: PendingCall
    urgency: Urgency = Urgency.SOON


class RunExpiry(OrderStep, frozen=True):
    """A pending call that deletes an old record runs, when it is due."""

    SENTENCE = "{node} forgets: {call}"
    node: str
    call: PendingCall


class RunWithoutMemory(OrderStep, frozen=True):
    """A pending call runs while every page allocation of its process fails."""

    SENTENCE = "{process} has no memory: {call}"
    process: str
    call: PendingCall


class Wake(OrderStep, frozen=True):
    """In a cluster with a clock, the earliest delayed call of this name runs."""

    SENTENCE = "{node} wakes: {name}"
    node: str
    name: str


class FireDeadline(OrderStep, frozen=True):
    """A room times out.

    * is_early: it does so although the cluster could still make progress.
    * is_alone: no time passes, as if this timer had been started long before all others.
    """

    SENTENCE = "a deadline of {process} passes{is_early}{is_alone}: {timer}"
    process: str
    timer: TimerId
    is_early: bool = False
    is_alone: bool = False


class FireExpiry(OrderStep, frozen=True):
    """The record of an ended room, such as a tombstone, expires."""

    SENTENCE = "a memory of {process} ends: {timer}"
    process: str
    timer: TimerId


class PassTime(OrderStep, frozen=True):
    """The clock advances. is_early: it does so while messages or reads are in flight."""

    SENTENCE = "time passes{is_early}: {seconds} s"
    seconds: float
    is_early: bool = False


class SetClockBack(OrderStep, frozen=True):
    """The wall clock of a process jumps back."""

    SENTENCE = "the clock of {process} is set back"
    process: str


# -- writes and reads; ``process`` is the one that holds the source pages


class EndWrite(OrderStep, frozen=True):
    """A write lands, or fails if its target has died. is_late: it was stalled before."""

    SENTENCE = "a {is_late}{is_read} {process} ends: {write}"
    process: str
    write: WriteId
    is_read: bool = False
    is_late: bool = False


class FailWrite(OrderStep, frozen=True):
    """A write fails. is_unconfirmed: the transport may never report that it has settled."""

    SENTENCE = "a {is_read} {process} fails{is_unconfirmed}: {write}"
    process: str
    write: WriteId
    is_read: bool = False
    is_unconfirmed: bool = False


class StallWrite(OrderStep, frozen=True):
    """A write is blocked for longer than any deadline."""

    SENTENCE = "a write of {process} stands still: {write}"
    process: str
    write: WriteId


class LandFailedWrite(OrderStep, frozen=True):
    """The bytes of a write land although it has been reported as failed."""

    SENTENCE = "a failed write of {process} lands: {write}"
    process: str
    write: WriteId


class Unsettled(StrEnum):
    """The state of a failed write just before it settles."""

    FAILED = "failed"
    UNCONFIRMED = "unconfirmed"
    FENCED = "fenced"


class SettleWrite(OrderStep, frozen=True):
    """A failed write settles: none of its bytes moves any more."""

    SENTENCE = "{state} {is_read} {process} is over: {write}"
    process: str
    write: WriteId
    state: Unsettled = Unsettled.FAILED
    is_read: bool = False


class DropWrite(OrderStep, frozen=True):
    """The writer destroys the agent of a failed write. Its bytes can still land."""

    SENTENCE = "a write of {process} is dropped: {write}"
    process: str
    write: WriteId


class LoseDroppedWrite(OrderStep, frozen=True):
    """The bytes of a dropped write never land."""

    SENTENCE = "a dropped write of {process} is lost: {write}"
    process: str
    write: WriteId


class EndOrphanWrite(OrderStep, frozen=True):
    """A process that has been replaced finishes a write."""

    SENTENCE = "a write of the former {process} ends: {write}"
    process: str
    write: WriteId


# -- starting and stopping


class Crash(OrderStep, frozen=True):
    """An engine dies, and its bootstrap server with it."""

    SENTENCE = "{process} dies"
    process: str


class Start(OrderStep, frozen=True):
    """An engine that is down starts again."""

    SENTENCE = "{process} starts again"
    process: str


class Restart(OrderStep, frozen=True):
    """An engine dies and starts again before any peer has noticed."""

    SENTENCE = "{process} restarts: and is back"
    process: str


class Replace(OrderStep, frozen=True):
    """A prefill engine is paused, and its successor starts."""

    SENTENCE = "{prefill} is paused and replaced"
    prefill: str


class ExitReplaced(OrderStep, frozen=True):
    """The process that has been replaced exits."""

    SENTENCE = "the former {prefill} exits"
    prefill: str


class BeginDrain(OrderStep, frozen=True):
    """The router begins to drain an engine."""

    SENTENCE = "R drains {engine}"
    engine: str


class ExitDrained(OrderStep, frozen=True):
    """An engine has finished its drain, and exits."""

    SENTENCE = "{engine} has drained"
    engine: str


class StopServer(OrderStep, frozen=True):
    """A bootstrap server stops. has_amnesia: it will start again with empty tables."""

    SENTENCE = "{server} stops and {has_amnesia}"
    server: str
    has_amnesia: bool


# -- the phases of a run


class StartUp(OrderStep, frozen=True):
    """As the first step: the order begins before the ranks have registered.

    late_servers: the bootstrap servers that a later step starts.
    """

    SENTENCE = "the cluster starts{late_servers}"
    late_servers: tuple[str, ...] = ()


class Heal(OrderStep, frozen=True):
    """The fault phase ends, and the probes may be sent."""

    SENTENCE = "the faults are over"


class Survey(OrderStep, frozen=True):
    """Every idle node reports what it still holds, for the invariants about leaks."""

    SENTENCE = "idle nodes are looked at"


STEP_KINDS: Final = tuple(OrderStep.__subclasses__())
"""Every kind of step. A line that fits two sentences is of the kind that is defined first."""
