"""Fault injection inside a process: pausing at a trace event, and disturbing its messages and
writes.

Whenever a fault begins or ends, the launcher sends the active ones, in the lists that the
simulator's network and transport keep. As in the simulator, messages are disturbed where they
arrive, and writes where they are posted.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import msgspec

from kvpoll.harness.cluster.config import LAUNCHER
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.transports.interface import PENDING, Copies, Progress, Tag
from kvpoll.spec.trace import EVENTS, Lost, covers, encode
from kvpoll.statemachine.ranks.host import Request, engine_of

if TYPE_CHECKING:
    from kvpoll.runtime.control.plane import ControlPlane
    from kvpoll.runtime.hosting.host import Host

ORDERS_S: Final = 5.0
"""The longest wait for the launcher at an event that triggers a fault."""

CUT: Final = {"places": 0.0, "settle_s": 1.0, "late_s": 0.0}
"""The fault parameters of a write over a severed link."""


def tell_launcher(plane: ControlPlane, launcher: str, kind: str, /, **content: Any) -> None:
    """Send the launcher a harness message, such as "hello", "health" or "stats"."""
    plane.send(launcher, LAUNCHER, None, wire.Command(kind, msgspec.json.encode(content)))


def order_in(envelope: Envelope, message: Any) -> tuple[str, Any]:
    """The kind and content of a command of the launcher; "" for any other message."""
    if envelope.node != LAUNCHER or not isinstance(message, wire.Command):
        return "", None
    return message.kind, msgspec.json.decode(message.payload)


def request_in(content: Any) -> Request:
    """The request that a command carries."""
    return msgspec.convert(content, Request)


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
        self._is_known = False

    def restore(self, left: str, right: str) -> None:
        """Restore a severed link."""
        self.severed.remove((left, right))

    def hurry(self) -> None:
        """No-op: messages that are already delayed keep their arrival time."""

    def told(
        self, s_per_token: float, name: Callable[[str], str] = lambda node: node
    ) -> dict[str, list[Any]] | None:
        """The content of a "faults" command; None if no fault has ever been active.

        s_per_token: seconds per token on a link that is not slowed. name: maps a scenario's node to
        the node's own name.
        """
        acts: dict[str, list[Any]] = {
            "severed": [(name(left), name(right)) for left, right in self.severed],
            "delays": [(name(target), *how) for target, *how in self.delays],
            "duplicating": [(name(target), share) for target, share in self.duplicating],
            "slow": [(name(target), factor * s_per_token) for target, factor in self.slow],
            "strikes": [
                {
                    "fault": each.fault.id,
                    "target": name(each.target),
                    "share": each.share,
                    **each.fault.parameters,
                }
                for each in self.faults
            ],
        }
        self._is_known = self._is_known or any(acts.values())
        return acts if self._is_known else None


class Staged:
    """The faults that are active on one host.

    tell: sends a message to the launcher. awaits: patterns of trace events that the host reports to
    the launcher, and at which it blocks until the launcher answers.
    """

    def __init__(
        self, host: Host, tell: Callable[..., None], awaits: Iterable[Mapping[str, Any]] = ()
    ) -> None:
        self.host = host
        self.tell = tell
        self.acts: dict[str, list[Any]] = {}
        self._halts: list[tuple[Mapping[str, Any], bool]] = []
        self._may_go_on = False
        self._due: dict[str, float] = {}
        self._cut: dict[str, Envelope] = {}
        self._reported: set[tuple[str, ...]] = set()
        self._take = host.take
        for event_type in EVENTS.values():  # after the trace, so that the event is already written
            host.stream.subscribe(event_type, self._halt)
        for pattern in awaits:
            self.order("await", pattern)

    def order(self, kind: str, content: Any) -> bool:
        """Carry out a fault-injection command. Returns False for any other command."""
        if kind == "await":
            self._halts.append((content, True))
        elif kind == "halt":
            self._halts.append((content, False))
            self.tell("stats", halts_at=content)
        elif kind == "faults":
            self._change(content)
        elif kind == "go_on":
            self._may_go_on = True
        else:
            return False
        return True

    # -- pausing

    def _halt(self, event: Any) -> None:
        """At a matching event, SIGSTOP this process, or block its loop until the launcher sends
        "go_on".
        """
        for halt in self._halts:
            pattern, is_awaited = halt
            if event.fits(pattern):
                self._halts.remove(halt)
                if is_awaited:
                    self.tell("happened", event=encode(event))
                    self._hear_orders()
                else:
                    # Sent to this thread, which would otherwise run on until another one has
                    # handled the signal.
                    signal.raise_signal(signal.SIGSTOP)
                return

    def _hear_orders(self) -> None:
        """Block until the triggered fault is active. Other messages are deferred."""
        host, until_s = self.host, time.monotonic() + ORDERS_S
        while not self._may_go_on and time.monotonic() < until_s:
            host.plane.wait(0.01)
            for envelope, message in host.plane.receive():
                if isinstance(message, wire.Command) and message.kind in ("faults", "go_on"):
                    host.take(envelope, message)
                else:
                    host.loop.soon(host.take, envelope, message)
        self._may_go_on = False

    # -- messages

    def _change(self, acts: dict[str, list[Any]]) -> None:
        """Replace the active faults."""
        if not self.acts:
            self.host.take = self.take  # type: ignore[method-assign]
            self.host.writes.use(StruckTransport(self))
        self.acts = acts
        self._reported.clear()
        for node, envelope in list(self._cut.items()):
            # both ends learn that something was lost, as from the control plane
            if not self._cut_links(node):
                del self._cut[node]
                self.host.plane.send(envelope.endpoint, node, envelope.epoch, wire.Missed(1))
                self._take(envelope, wire.Missed(1))

    def report_hit(self, *key: str) -> None:
        """Report to the launcher, once, that an active fault has met a message or a write."""
        if key not in self._reported:
            self._reported.add(key)
            self.tell("hit", key=key)

    def _cut_links(self, node: str) -> list[tuple[str, str]]:
        """Return the severed links between this process and a node."""
        own = self.host.node
        if engine_of(own) == engine_of(node):
            return []
        return [
            (a, b)
            for a, b in self.acts["severed"]
            if (covers(a, own) and covers(b, node)) or (covers(a, node) and covers(b, own))
        ]

    def blocks(self, node: str) -> bool:
        """Return whether a severed link stops something to or from a node, and report that."""
        links = self._cut_links(node)
        for link in links:
            self.report_hit("sever", *link)
        return bool(links)

    def _draw_delay_s(self, sender: str) -> float:
        delay_s = 0.0
        for target, extra_s, is_random in self.acts["delays"]:
            if covers(target, sender):
                self.report_hit("delay_messages", target)
                delay_s += extra_s * (self.host.rng.random() if is_random else 1.0)
        return delay_s

    def _draw_duplicate(self, sender: str) -> bool:
        if engine_of(sender) == engine_of(self.host.node):
            return False
        for target, share in self.acts["duplicating"]:
            if covers(target, sender) and self.host.rng.random() < share:
                self.report_hit("duplicate_messages", target)
                return True
        return False

    def take(self, envelope: Envelope, message: Any) -> None:
        """Receive a message, which may be dropped, delayed or duplicated. Messages of one sender
        stay in order.
        """
        host, node = self.host, envelope.node
        if isinstance(message, wire.Command) and wire.hint_in(message) is None:
            self._take(envelope, message)
            return
        if self.blocks(node):
            self._cut[node] = envelope
            host.mark(host.node, "message_lost")
            if hasattr(message, "incarnation"):
                kind = type(message).__name__
                host.emit(
                    Lost(host.now, host.node, node, kind, message.incarnation, envelope.serial)
                )
            return
        delay_s = self._draw_delay_s(node)
        again = self._draw_duplicate(node)
        if again:
            host.mark(host.node, "message_duplicated")
        due = self._due[node] = max(self._due.get(node, 0.0), host.now + delay_s)
        for _ in range(1 + again):
            if due > host.now:
                host.after(due - host.now, self._take, envelope, message)
            else:
                self._take(envelope, message)


class StruckTransport:
    """Wraps the host's transport to delay, truncate or fail some writes. Those get negative
    handles.
    """

    def __init__(self, staged: Staged) -> None:
        self.staged, self.inner = staged, staged.host.transport
        self._to = ""
        self._numbers = count(-1, -1)
        self._posted: dict[int, int | None] = {}
        self._failed: dict[int, bool] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def connect(self, descriptor: bytes, node: str, epoch: int) -> Any:
        """Connect, and remember the node as the target of the next write."""
        self._to = node
        return self.inner.connect(descriptor, node, epoch)

    def post(self, peer: Any, copies: Copies, tag: Tag) -> int:
        """Start a write, applying any fault that hits it."""
        staged, host, acts = self.staged, self.staged.host, self.staged.acts
        struck = (each for each in acts["strikes"] if covers(each["target"], host.node))
        strike = next((each for each in struck if host.rng.random() < each["share"]), None)
        if staged.blocks(self._to):
            strike = CUT
        layout = host.pool.layout
        tokens = copies.total * layout.page_tokens / (layout.page_bytes * len(layout.planes))
        late_s = 0.0
        for target, s_per_token in acts["slow"]:
            if covers(target, host.node) or covers(target, self._to):
                staged.report_hit("slow_link", target)
                late_s += tokens * s_per_token
        if strike is None and not late_s:
            return self.inner.post(peer, copies, tag)
        handle = next(self._numbers)
        self._posted[handle] = None
        if strike is not None and strike is not CUT:
            staged.report_hit("strike_writes", strike["fault"])
        if strike is None or strike["late_s"]:
            host.after(
                late_s + (0.0 if strike is None else strike["late_s"]),
                self._begin,
                handle,
                peer,
                copies,
                tag,
            )
            return handle
        self._failed[handle] = False
        placed = int(len(copies.nbytes) * strike["places"])
        if placed:
            part = Copies(*(each[:placed] for each in copies))
            host.after(strike["settle_s"] * 0.5, self._begin, handle, peer, part, tag)
        host.after(strike["settle_s"], self._settle, handle)
        return handle

    def _begin(self, handle: int, *what: Any) -> None:
        if handle in self._posted:
            self._posted[handle] = self.inner.post(*what)
            self.staged.host.writes.wake()

    def _settle(self, handle: int) -> None:
        self._failed[handle] = True
        self.staged.host.writes.wake()

    def _real(self, handle: int) -> int | None:
        """The wrapped transport's handle for a write; None if it has not been posted there."""
        return handle if handle >= 0 else self._posted[handle]

    def poll(self, handle: int) -> Progress:
        """The progress of a write."""
        real = self._real(handle)
        moved = PENDING if real is None else self.inner.poll(real)
        if handle in self._failed:
            return Progress(
                "failed", self._failed[handle] and (real is None or moved.drained), "a staged fault"
            )
        return moved

    def abort(self, handle: int) -> None:
        """Abort a write. A delayed one that has not been posted yet ignores this."""
        real = self._real(handle)
        if real is not None:
            self.inner.abort(real)

    def expire(self, handle: int, reason: str) -> None:
        """``abort``, with a reason."""
        real = self._real(handle)
        if real is not None:
            self.__getattr__("expire")(real, reason)

    def forget(self, handle: int) -> None:
        """Drop the records of a write."""
        real = self._real(handle)
        self._posted.pop(handle, None)
        self._failed.pop(handle, None)
        if real is not None:
            self.inner.forget(real)


def join(host: Host, launcher: str) -> None:
    """Let the launcher at this control endpoint inject faults into a real engine's host. Call it in
    the loop's thread.
    """
    tell = partial(tell_launcher, host.plane, launcher)
    staged = Staged(host, tell)

    def heard(envelope: Envelope, message: wire.Command) -> None:
        staged.order(*order_in(envelope, message))

    host.on_command = heard
    tell("hello")
