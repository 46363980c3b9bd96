"""Injects faults inside a process: stops it at a trace event, or disturbs its messages and writes.

The injector changes the launcher's ``Faults``, as it would change the simulator's network and
transport. Whenever a fault begins or ends, the launcher sends a snapshot (``ActiveFaults``) to each
rank, whose ``HostFaults`` applies it. As in the simulator, messages are disturbed where they
arrive, and writes where they are posted.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from kvpoll.harness.cluster.channel import Command, Notice, decode_command, notify_launcher
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.transports.capabilities import Capabilities, capabilities_of
from kvpoll.runtime.transports.interface import PENDING, Copies, Progress, Tag
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.trace import EVENTS, Event, Lost, covers, encode, engine_of

if TYPE_CHECKING:
    from kvpoll.runtime.hosting.host import Host

TRIGGER_LIMIT_S: Final = 5.0
"""The longest wait for the launcher at an event that triggers a fault."""


class Strike(msgspec.Struct, frozen=True, kw_only=True):
    """A fault that delays or fails ``share`` of the writes of ``target``.

    * fault: its id.
    * late_s: the write starts this much later.
    * fails: it then fails, and only the share ``places`` of its ranges arrives.
    * settle_s: the time until such a write has settled.
    """

    fault: str = ""
    target: str = ""
    share: float = 1.0
    late_s: float
    fails: bool = True
    places: float
    settle_s: float


SEVERED: Final = Strike(late_s=0.0, places=0.0, settle_s=1.0)
"""What happens to a write over a severed link."""


class ActiveFaults(msgspec.Struct, frozen=True):
    """The content of ``Command.FAULTS``.

    * severed: the two ends of each link that is cut.
    * delays: a sender, the delay of its messages, and whether a random part of it applies.
    * duplicating: a sender, and the share of its messages that arrive twice.
    * slow: a node, and the extra seconds for each token that it sends or receives.
    """

    severed: list[tuple[str, str]] = []
    delays: list[tuple[str, float, bool]] = []
    duplicating: list[tuple[str, float]] = []
    slow: list[tuple[str, float]] = []
    strikes: list[Strike] = []


class Faults:
    """The active faults, as the injector's ``FaultNetwork`` and ``FaultTransport``."""

    def __init__(self) -> None:
        self.severed: list[tuple[str, str]] = []
        self.delays: list[tuple[str, float, bool]] = []
        self.duplicating: list[tuple[str, float]] = []
        self.slow: list[tuple[str, float]] = []
        # These are the simulator's WriteFault objects, which a rank process must not import.
        self.faults: list[Any] = []
        self.on_hit: Callable[..., None] = lambda effect, *subject: None
        self._has_had_faults = False

    def restore(self, left: str, right: str) -> None:
        """Restore a severed link."""
        self.severed.remove((left, right))

    def hurry(self) -> None:
        """No-op: writes that are already delayed keep their start time."""

    def snapshot(
        self, s_per_token: float, rename: Callable[[str], str] = lambda node: node
    ) -> dict[str, Any] | None:
        """Return the ``ActiveFaults`` as JSON values, or None if no fault has ever been active.

        * s_per_token: seconds per token on a link that is not slowed.
        * rename: maps a node of the scenario to the name that its process uses.
        """
        strikes = [
            Strike(
                fault=strike.fault.id,
                target=rename(strike.target),
                share=strike.share,
                late_s=strike.fault.parameters["late_s"],
                fails=strike.fault.fails_writes,
                places=strike.fault.parameters["places"],
                settle_s=strike.fault.parameters["settle_s"],
            )
            for strike in self.faults
        ]
        active = ActiveFaults(
            severed=[(rename(left), rename(right)) for left, right in self.severed],
            delays=[(rename(node), delay_s, is_random) for node, delay_s, is_random in self.delays],
            duplicating=[(rename(node), share) for node, share in self.duplicating],
            slow=[(rename(node), factor * s_per_token) for node, factor in self.slow],
            strikes=strikes,
        )
        if active != ActiveFaults():
            self._has_had_faults = True
        return msgspec.to_builtins(active) if self._has_had_faults else None


class _Breakpoint(NamedTuple):
    """Stops the process at the first matching event. See ``Command.AWAIT`` and ``Command.HALT``."""

    pattern: Mapping[str, Any]
    awaits_launcher: bool


class HostFaults:
    """Applies the active faults to one host.

    * notify: sends a ``Notice`` to the launcher.
    * awaits: the patterns of ``Command.AWAIT`` that apply from the start.
    """

    def __init__(
        self, host: Host, notify: Callable[..., None], awaits: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        self.host = host
        self.active = ActiveFaults()
        self._notify = notify
        self._deliver = host.take
        self._is_intercepting = False
        self._breakpoints = [_Breakpoint(pattern, awaits_launcher=True) for pattern in awaits]
        self._may_go_on = False
        self._last_arrival_t: dict[str, float] = {}  # By sender.
        self._last_dropped: dict[str, Envelope] = {}  # By sender.
        self._reported_hits: set[tuple[str, ...]] = set()
        # The trace file has subscribed earlier, so the event is written before the process stops.
        for event_type in EVENTS.values():
            host.stream.subscribe(event_type, self._stop_at_breakpoint)

    def execute(self, kind: str, content: Any) -> None:
        """Carry out a command that concerns faults, and ignore any other."""
        match kind:
            case Command.AWAIT:
                self._breakpoints.append(_Breakpoint(content, awaits_launcher=True))
            case Command.HALT:
                self._breakpoints.append(_Breakpoint(content, awaits_launcher=False))
                self._notify(Notice.STATS, halts_at=content)
            case Command.FAULTS:
                self._activate(msgspec.convert(content, ActiveFaults))
            case Command.GO_ON:
                self._may_go_on = True

    def report_hit(self, *key: str) -> None:
        """Report to the launcher, once, that an active fault has met a message or a write."""
        if key not in self._reported_hits:
            self._reported_hits.add(key)
            self._notify(Notice.HIT, key=key)

    # -- stopping at an event

    def _stop_at_breakpoint(self, event: Event) -> None:
        reached = next((point for point in self._breakpoints if event.fits(point.pattern)), None)
        if reached is None:
            return
        self._breakpoints.remove(reached)
        if reached.awaits_launcher:
            self._notify(Notice.HAPPENED, event=encode(event))
            self._wait_for_fault()
        else:
            # The signal goes to this thread, which would otherwise run on until another one has
            # handled it.
            signal.raise_signal(signal.SIGSTOP)

    def _wait_for_fault(self) -> None:
        """Block until the triggered fault is active. Other messages are deferred."""
        host = self.host
        until_s = time.monotonic() + TRIGGER_LIMIT_S
        while not self._may_go_on and time.monotonic() < until_s:
            host.plane.wait(0.01)
            for envelope, message in host.plane.receive():
                kind = message.kind if isinstance(message, wire.Command) else None
                if kind in (Command.FAULTS, Command.GO_ON):
                    host.take(envelope, message)
                else:
                    host.loop.soon(host.take, envelope, message)
        self._may_go_on = False

    # -- messages

    def _activate(self, active: ActiveFaults) -> None:
        """Replace the active faults. Until the first call, the host runs as in production."""
        if not self._is_intercepting:
            self._is_intercepting = True
            self.host.take = self.take  # type: ignore[method-assign]
            self.host.writes.use(FaultyTransport(self))
        self.active = active
        self._reported_hits.clear()
        for node, envelope in list(self._last_dropped.items()):
            if self._severed_links(node):
                continue
            # The link is back. Both ends learn of the loss, as they would from the control plane.
            del self._last_dropped[node]
            self.host.plane.send(envelope.endpoint, envelope.node, envelope.epoch, wire.Missed(1))
            self._deliver(envelope, wire.Missed(1))

    def take(self, envelope: Envelope, message: Any) -> None:
        """Drop, delay, duplicate or deliver a message. Those of one sender stay in order."""
        host = self.host
        sender = envelope.node
        is_of_harness = isinstance(message, wire.Command) and wire.hint_in(message) is None
        if is_of_harness:
            self._deliver(envelope, message)
            return
        if self.blocks(sender):
            self._drop(envelope, message)
            return

        delay_s = self._draw_delay_s(sender)
        deliveries = 1
        if self._draw_duplicate(sender):
            host.mark(host.node, "message_duplicated")
            deliveries = 2
        arrival_t = max(self._last_arrival_t.get(sender, 0.0), host.now + delay_s)
        self._last_arrival_t[sender] = arrival_t
        for _ in range(deliveries):
            if arrival_t > host.now:
                host.after(arrival_t - host.now, self._deliver, envelope, message)
            else:
                self._deliver(envelope, message)

    def blocks(self, node: str) -> bool:
        """Return whether a severed link stops something to or from a node, and report that."""
        links = self._severed_links(node)
        for link in links:
            self.report_hit("sever", *link)
        return bool(links)

    def _severed_links(self, node: str) -> list[tuple[str, str]]:
        """Return the severed links between this process and a node."""
        own = self.host.node
        if engine_of(own) == engine_of(node):
            return []
        return [
            (left, right)
            for left, right in self.active.severed
            if (covers(left, own) and covers(right, node))
            or (covers(left, node) and covers(right, own))
        ]

    def _drop(self, envelope: Envelope, message: object) -> None:
        host = self.host
        sender = envelope.node
        self._last_dropped[sender] = envelope
        host.mark(host.node, "message_lost")
        if hasattr(message, "incarnation"):
            kind = type(message).__name__
            host.emit(Lost(host.now, host.node, sender, kind, message.incarnation, envelope.serial))

    def _draw_delay_s(self, sender: str) -> float:
        delay_s = 0.0
        for target, extra_s, is_random in self.active.delays:
            if covers(target, sender):
                self.report_hit("delay_messages", target)
                delay_s += extra_s * (self.host.rng.random() if is_random else 1.0)
        return delay_s

    def _draw_duplicate(self, sender: str) -> bool:
        if engine_of(sender) == engine_of(self.host.node):
            return False
        for target, share in self.active.duplicating:
            if covers(target, sender) and self.host.rng.random() < share:
                self.report_hit("duplicate_messages", target)
                return True
        return False


class FaultyTransport:
    """Wraps a host's transport to delay, truncate or fail some writes.

    Such a write gets a negative handle. All others pass through with their own.
    """

    def __init__(self, faults: HostFaults) -> None:
        self.inner = faults.host.transport
        self._inner_can = capabilities_of(self.inner)
        self._faults = faults
        self._host = faults.host
        self._target_node = ""
        self._handles = count(-1, -1)
        self._inner_handles: dict[int, int | None] = {}  # None until the write is posted there.
        self._failed: set[int] = set()
        self._settled: set[int] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def capabilities(self) -> Capabilities:
        """Return those of the inner transport that hold for the wrapper's handles too."""
        can = self._inner_can
        expire = None if can.expire is None else self.expire
        return Capabilities(disconnect=can.disconnect, heard_s=can.heard_s, expire=expire)

    def connect(self, descriptor: bytes, node: OwnName, epoch: int) -> Any:
        """Connect, and remember the node as the target of the next write."""
        self._target_node = node
        return self.inner.connect(descriptor, node, epoch)

    def post(self, peer: Any, copies: Copies, tag: Tag) -> int:
        """Start a write, applying any fault that hits it."""
        strike = self._draw_strike()
        if self._faults.blocks(self._target_node):
            strike = SEVERED
        slowdown_s = self._slowdown_s(copies)
        if strike is None and not slowdown_s:
            return self.inner.post(peer, copies, tag)

        handle = next(self._handles)
        self._inner_handles[handle] = None
        if strike is None:
            self._host.after(slowdown_s, self._post_inner, handle, peer, copies, tag)
            return handle
        delay_s = slowdown_s + strike.late_s
        if not strike.fails:
            self._faults.report_hit("strike_writes", strike.fault)
            self._host.after(delay_s, self._post_inner, handle, peer, copies, tag)
        elif strike.late_s:
            self._host.after(delay_s, self._fail, handle, strike, peer, copies, tag)
        else:
            self._fail(handle, strike, peer, copies, tag)
        return handle

    def _draw_strike(self) -> Strike | None:
        for strike in self._faults.active.strikes:
            if covers(strike.target, self._host.node) and self._host.rng.random() < strike.share:
                return strike
        return None

    def _slowdown_s(self, copies: Copies) -> float:
        """Return the time that slow links add to a write, and report them as hit."""
        layout = self._host.pool.layout
        tokens = copies.total * layout.page_tokens / (layout.page_bytes * len(layout.planes))
        slowdown_s = 0.0
        for node, s_per_token in self._faults.active.slow:
            if covers(node, self._host.node) or covers(node, self._target_node):
                self._faults.report_hit("slow_link", node)
                slowdown_s += tokens * s_per_token
        return slowdown_s

    def _fail(self, handle: int, strike: Strike, peer: Any, copies: Copies, tag: Tag) -> None:
        """Fail a write at once. Its first ranges still arrive later, before it settles."""
        if handle not in self._inner_handles:
            return  # It was forgotten while it was late.
        if strike is not SEVERED:
            self._faults.report_hit("strike_writes", strike.fault)
        self._failed.add(handle)
        self._host.writes.wake()
        placed = int(len(copies.nbytes) * strike.places)
        if placed:
            part = Copies(*(column[:placed] for column in copies))
            self._host.after(strike.settle_s * 0.5, self._post_inner, handle, peer, part, tag)
        self._host.after(strike.settle_s, self._settle, handle)

    def _post_inner(self, handle: int, peer: Any, copies: Copies, tag: Tag) -> None:
        if handle in self._inner_handles:
            self._inner_handles[handle] = self.inner.post(peer, copies, tag)
            self._host.writes.wake()

    def _settle(self, handle: int) -> None:
        self._settled.add(handle)
        self._host.writes.wake()

    def _inner_handle(self, handle: int) -> int | None:
        """Return the wrapped transport's handle of a write, or None if it is not posted there."""
        return handle if handle >= 0 else self._inner_handles[handle]

    def poll(self, handle: int) -> Progress:
        """Return the progress of a write."""
        inner_handle = self._inner_handle(handle)
        progress = PENDING if inner_handle is None else self.inner.poll(inner_handle)
        if handle not in self._failed:
            return progress
        may_move_bytes = inner_handle is not None and not progress.drained
        is_drained = handle in self._settled and not may_move_bytes
        return Progress("failed", is_drained, "a staged fault")

    def abort(self, handle: int) -> None:
        """Abort a write. A delayed one that has not been posted yet ignores this."""
        inner_handle = self._inner_handle(handle)
        if inner_handle is not None:
            self.inner.abort(inner_handle)

    def expire(self, handle: int, reason: str) -> None:
        """Abort a write, with a reason."""
        inner_handle = self._inner_handle(handle)
        if inner_handle is not None and self._inner_can.expire is not None:
            self._inner_can.expire(inner_handle, reason)

    def forget(self, handle: int) -> None:
        """Drop the records of a write."""
        inner_handle = self._inner_handle(handle)
        self._inner_handles.pop(handle, None)
        self._failed.discard(handle)
        self._settled.discard(handle)
        if inner_handle is not None:
            self.inner.forget(inner_handle)


def join(host: Host, launcher: str) -> None:
    """Let the launcher at this control endpoint inject faults into a real engine's host.

    Call it in the thread of the host's loop.
    """
    notify = partial(notify_launcher, host.plane, launcher)
    faults = HostFaults(host, notify)

    def on_command(envelope: Envelope, message: wire.Command) -> None:
        faults.execute(*decode_command(envelope, message))

    host.on_command = on_command
    notify(Notice.HELLO)
