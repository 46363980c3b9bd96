"""The names under which an order stores scheduled calls.

A call's name is its owner's node and its function's entry in ``STORED_NAMES``, such as
"P0/tp1 begin_turn". Saved counterexamples contain these names, so they are a file format: a
function may be renamed, but its entry keeps its text. The explorer also sorts pending calls by
name, so the text decides which of several shortest counterexamples it finds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

from kvpoll.sim.schedulers.decode import DecodeScheduler
from kvpoll.sim.schedulers.direct import Call, DecodeCall, DirectDecode, PrefillCall
from kvpoll.sim.schedulers.prefill import PrefillScheduler
from kvpoll.sim.schedulers.reader import ReadRunner, offer_name
from kvpoll.sim.schedulers.router import Router
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.simulated import _Closing
from kvpoll.sim.simulator.bootstrap import BootstrapServer
from kvpoll.sim.simulator.detectors import Detector
from kvpoll.sim.simulator.mechanisms.pull import PullDecode, PullPrefill
from kvpoll.sim.simulator.transport import Transport, _Offer
from kvpoll.statemachine.decode.backoff import Backoff
from kvpoll.statemachine.decode.endings import DecodeEndings
from kvpoll.statemachine.decode.finder import Finder
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.decode.successors import Successors
from kvpoll.statemachine.hosting.probes import QuickRetries
from kvpoll.statemachine.prefill.attempts import Attempts
from kvpoll.statemachine.prefill.chunks import Chunks
from kvpoll.statemachine.prefill.conflict_relay import ConflictRelay
from kvpoll.statemachine.prefill.failover import Failovers
from kvpoll.statemachine.prefill.registration import Registrar
from kvpoll.statemachine.prefill.unread import Unread
from kvpoll.statemachine.prefill.waiters import LostWaiters
from kvpoll.statemachine.ranks.fence import Generations
from kvpoll.statemachine.ranks.messages import Destination
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.ranks.timers import Timers

Function = Callable[..., object]
FunctionT = TypeVar("FunctionT", bound=Function)

SERVER_START: Final = "start"
"""The name of the pending call that starts a bootstrap server."""

STORED_NAMES: Final[dict[Function, str]] = {
    # Both kinds of rank
    Rank._expire_numbers: "_expire_numbers",
    Rank._renew: "_renew",
    Rank._unpark: "_unpark",
    QuickRetries._retry: "_retry",
    Timers._next_slice: "_next_slice",
    Timers._ring: "_ring",
    # A prefill rank
    Attempts._contest_overdue: "_contest_overdue",
    Attempts._request_overdue: "_request_overdue",
    Attempts._use_overdue: "_use_overdue",
    Chunks._check_device: "_check_device",
    ConflictRelay.check: "check",
    Failovers._expire: "_expire",
    LostWaiters._end_waits: "_end_waits",
    LostWaiters._recall: "_recall",
    Registrar._refresh: "_refresh",
    Registrar._retry: "_retry",
    Registrar.register: "register",
    Unread._forget_old: "_forget_old",
    # A decode rank
    Backoff._check: "_check",
    DecodeEndings._confirm_retry: "_confirm_retry",
    Finder._ask_again: "_ask_again",
    Finder._ask_topology: "_ask_topology",
    Finder._go_on: "_go_on",
    Generations._ask_all: "_ask_all",
    Generations._opened: "_opened",
    Receiver._check_device: "_check_device",
    Receiver._fence: "_fence",
    Successors._ask: "_ask",
    # Schedulers
    Scheduler._report_progress: "_report_progress",
    PrefillScheduler._send_batch: "_send_batch",
    PrefillScheduler.begin_turn: "begin_turn",
    DecodeScheduler._first_token: "_first_token",
    DecodeScheduler._last_token: "_last_token",
    DecodeScheduler._step_pins: "_step_pins",
    DecodeScheduler.begin_turn: "begin_turn",
    # Direct engines
    Call.release: "release",
    PrefillCall.admit: "admit",
    PrefillCall.compute: "compute",
    PrefillCall.send: "send",
    PrefillCall.start: "start",
    DecodeCall.admit: "admit",
    DecodeCall.commit: "commit",
    DecodeCall.start: "start",
    DirectDecode.step_pins: "step_pins",
    # Engines of the pull protocol
    PullPrefill._finish: "_finish",
    PullPrefill._reap: "_reap",
    PullPrefill._register: "_register",
    PullDecode._beat: "_beat",
    PullDecode._end: "_end",
    # The rest of the cluster
    BootstrapServer._expire: "_expire",
    BootstrapServer.deliver_response: "_answer",
    BootstrapServer.handle_request: "_handle",
    BootstrapServer.start: SERVER_START,
    Detector._probe: "_probe",
    ReadRunner.drain_reads: "drain_reads",
    ReadRunner.end_reads: "end_reads",
    Router.leg_answered: "leg_answered",
    Transport.settle_failed: "_settle_failed",
    _Closing.close_generation: "close_generation",
    _Offer.arrives: "arrives",
}

TURNS: Final[frozenset[Function]] = frozenset(
    {PrefillScheduler.begin_turn, DecodeScheduler.begin_turn}
)
"""The functions that begin a scheduler's turn."""

REPEATERS: Final[set[Function]] = {Timers._repeat}
"""The functions that run a periodic call. Each takes the interval, and then the call."""


def repeater(function: FunctionT) -> FunctionT:
    """Add a method to ``REPEATERS``. The explorer's timers use this decorator."""
    REPEATERS.add(function)
    return function


def function_of(method: Function) -> Function:
    """Return the function behind a bound method, which is the same for all instances."""
    return getattr(method, "__func__", method)


def arrival_name(source: str, chunk: int, destination: Destination) -> str:
    """Return the name of the call in which an offer reaches decode."""
    return f"{offer_name(source, chunk, destination)} {STORED_NAMES[_Offer.arrives]}"


def name_of(call: Function) -> str:
    """Return the name of a scheduled call. A periodic one is named after the call it repeats."""
    while isinstance(call, partial):
        is_periodic = getattr(call.func, "__func__", None) in REPEATERS
        call = call.args[1] if is_periodic else call.func
    # Only a function that no stored order names may be missing, such as one that a test patches in.
    name = STORED_NAMES.get(getattr(call, "__func__", call)) or call.__name__
    owner = getattr(call, "__self__", None)
    node = getattr(owner, "node", "") or getattr(getattr(owner, "rank", None), "node", "")
    return f"{node} {name}" if node else name
