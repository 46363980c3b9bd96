"""Checks that a prefill rank does not act on what decode has addressed to its predecessor.

S2 sees only the facts that a rank steps a room with. These checks follow the messages, so they also
see what a rank does before that step. ``kvpoll run --check`` loads this file.
"""

from __future__ import annotations

from kvpoll.spec import trace
from kvpoll.spec.invariants import Monitor
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.testing import invariant

INERT = ("Metadata", "KeepAlive")
"""An abort is missing here, because a successor applies it on purpose."""

UNDECIDED = ("Announced", "Bootstrapping", "WaitingForInput", "Transferring")


@invariant("Pages or a keep-alive for another process of a rank change no poll of that rank.")
class StaleMessageInert(Monitor):
    """A rank handles a message at once, so its steps follow the delivery directly in the trace."""

    def begin(self) -> None:
        self._epochs: dict[str, int] = {}
        self._last_current_t: dict[str, float] = {}
        self._handled: trace.Delivered | None = None

    def on_node_started(self, event: trace.NodeStarted) -> None:
        self._epochs[event.node] = event.epoch

    def on_delivered(self, event: trace.Delivered) -> None:
        is_stale = event.message in INERT and event.incarnation.epoch != self._epochs[event.node]
        if not is_stale:
            self._last_current_t[event.node] = event.t
        # After a pause, what an earlier message has set off can follow this one at the same time.
        is_alone = self._last_current_t.get(event.node) != event.t
        self._handled = event if is_stale and is_alone else None

    def on_write_settled(self, event: trace.WriteSettled) -> None:
        """End the message's turn. After a pause, writes end at the same time as messages arrive."""
        self._handled = None

    def on_stepped(self, event: trace.Stepped) -> None:
        message = self._handled
        if message is None or (message.t, message.node) != (event.t, event.node):
            return
        # The sender's own epoch may truly show that an earlier decode process is gone.
        if event.cause == "decode_lost":
            return
        if event.poll_before in UNDECIDED and event.poll_after != event.poll_before:
            self.violate(
                event.t,
                event.node,
                event.incarnation.pair,
                f"{message.message} of {message.sender} for epoch {message.incarnation.epoch} has "
                f"moved the room from {event.poll_before} to {event.poll_after} ({event.cause})",
            )


@invariant("A rank writes only to pages that decode has published to this process of it.")
class WritesWereInvited(Monitor):
    """This shows a wrong destination also where the transport refuses the write."""

    def begin(self) -> None:
        self._epochs: dict[str, int] = {}
        self._invited: set[tuple[str, int, str, Incarnation]] = set()

    def on_node_started(self, event: trace.NodeStarted) -> None:
        self._epochs[event.node] = event.epoch

    def on_addressed(self, event: trace.Addressed) -> None:
        self._invited.add((event.peer, event.peer_epoch, event.node, event.incarnation))

    def on_write_posted(self, event: trace.WritePosted) -> None:
        epoch = self._epochs[event.node]
        if (event.node, epoch, event.target, event.incarnation) not in self._invited:
            text = (
                f"write {event.write} goes to pages that {event.target} never sent to epoch {epoch}"
            )
            self.violate(event.t, event.node, event.incarnation.pair, text)
