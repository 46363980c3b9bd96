"""Replays every recorded step on a profile's state machines, and reports the steps that differ.

The checker keeps, for each node, the rooms that the profile's machine would have. A Stepped event
is explained if the machine does exactly what was recorded: the same poll and lease before and
after, the same first cause, and the same actions in the same order, for the same incarnation.

A room that has diverged is not checked again until it is gone, so each divergence is reported once.
A room that is older than the trace is not checked either; ``older`` counts those.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.vocabulary import Fact, Incarnation
from kvpoll.statemachine.machine import IllegalFact, Local, Room, RoomMachine

BITS_MAX: Final = 4096
"""The largest accepted index of a peer rank, which bounds the memory of a rank mask."""

INDEXED: Final = frozenset(
    {"DestinationRegistered", "StatusReceived", "PeerAborted", "AbortAcknowledged"}
)
"""Facts whose detail begins with the index of a peer rank. The others begin with a mask or
a count.
"""

UNFIT: Final = (TypeError, ValueError, IndexError, AttributeError, OverflowError)
"""What a guard or an update raises when a recorded fact has an invalid detail."""

KIND: Final = operator.itemgetter(0)


class Finding(NamedTuple):
    """An event that the profile does not explain.

    event: the event, in one line.
    before: the room's poll, lease and first failure cause before it.
    why: the reason, in one sentence.
    allowed: what the profile would do instead.
    explained_by: the names of the profiles that do explain it.
    """

    event: str
    before: str
    why: str
    allowed: tuple[str, ...]
    explained_by: tuple[str, ...]


class RoomJudge:
    """Checks the steps of all nodes of one trace. Its memory is bounded by the number of concurrent
    rooms.
    """

    def __init__(
        self,
        protocol: Protocol,
        profile: Profile,
        machine: Callable[[str, Profile], RoomMachine] = RoomMachine,
    ) -> None:
        self.protocol = protocol
        self.steps = 0
        self.explained = 0
        self.older = 0
        self._machines = {role: machine(role, profile) for role in ("sender", "receiver")}
        self._rooms: dict[str, dict[int, Room | None]] = {}
        self._epochs: dict[str, int] = {}
        self._started: set[str] = set()

    def __call__(self, event: Any) -> Finding | None:
        """Check one event. Returns None if the profile explains it."""
        kind = event.__class__.__name__
        if kind == "Stepped":
            return self._stepped(event)
        if kind in ("NodeStarted", "NodeStopped"):  # a process loses all its rooms
            self._rooms.pop(event.node, None)
            self._started.add(event.node)
            self._epochs[event.node] = event.epoch
        return None

    def _stepped(self, event: Any) -> Finding | None:
        """Replay one step."""
        self.steps += 1
        node, number = event.node, event.fact_incarnation[0]
        rooms = self._rooms.setdefault(node, {})
        room = rooms.get(number)
        found = None
        if room is None and number not in rooms:
            epoch = self._epochs.setdefault(node, event.incarnation.epoch)
            room = self._machines[event.role].absent(Incarnation(number, 0, epoch))
        if room is not None:
            after = replayed(self._machines[event.role], room, event)
            if (
                after is None
                and number not in rooms
                and node not in self._started
                and event.poll_before != "Absent"
            ):
                self.older += 1
            elif after is None:
                found = self._finding(event, room)
            self.explained += after is not None
            rooms[number] = after
        if event.poll_after == "Absent":
            del rooms[number]
        return found

    def _finding(self, event: Any, room: Room) -> Finding:
        machine, local = self._machines[event.role], room.local
        if (event.poll_before, event.lease_before) != (local.poll, local.lease):
            why = (
                f"the trace has the room in {event.poll_before}/{event.lease_before} before this "
                "event"
            )
        elif not is_fit(event.fact, event.detail):
            why = "its detail is not valid for this fact"
        else:
            why = "the profile handles this fact differently in this state"
        fact = Fact(
            event.fact,
            event.fact_incarnation,
            event.detail if is_fit(event.fact, event.detail) else None,
        )
        others = self.protocol.profiles.items()
        explained_by = [
            name
            for name, each in others
            if replayed(RoomMachine(event.role, each), room, event) is not None
        ]
        allowed = (answer(machine, room, fact), *ways_on(machine, local))
        return Finding(said(event), state_of(local), why, allowed, tuple(explained_by))


@functools.lru_cache(maxsize=4096)
def is_fit(fact: str, detail: Any) -> bool:
    """Whether a recorded detail is safe to pass to guards and updates, which use numbers as bit
    indices unchecked.
    """
    numbers = [
        part
        for part in (detail if isinstance(detail, tuple) else (detail,))
        if isinstance(part, int)
    ]
    if not numbers:
        return not isinstance(detail, float)
    small = numbers[0] <= BITS_MAX if fact in INDEXED else numbers[0].bit_length() <= BITS_MAX
    return small and min(numbers) >= 0


def replayed(machine: RoomMachine, room: Room, event: Any) -> Room | None:
    """The room after the step if the machine does exactly what the event records, else None."""
    own, before = room
    if (
        before.poll != event.poll_before
        or before.lease != event.lease_before
        or not is_fit(event.fact, event.detail)
    ):
        return None
    meant = event.fact_incarnation
    try:
        after, actions = machine.step_room(room, Fact(event.fact, meant, event.detail))
    except (IllegalFact, *UNFIT):
        return None
    now = after[1]
    if now.poll != event.poll_after or now.lease != event.lease_after or now.cause != event.cause:
        return None
    if event.actions != (tuple(map(KIND, actions)) if actions else ()):
        return None
    if after[0] == meant:
        own = after[0]
    return after if own == event.incarnation else None


def said(event: Any) -> str:
    """Describe a Stepped event in one line."""
    detail = "" if event.detail is None else f" {event.detail!r}"
    room, meant = tuple(event.incarnation), tuple(event.fact_incarnation)
    whose = f"room {room[0]} (attempt {room[1]})" + (
        "" if room == meant else f", meant for attempt {meant[1]}"
    )
    states = f"{event.poll_before}/{event.lease_before} -> {event.poll_after}/{event.lease_after}"
    actions = f" [{', '.join(event.actions)}]" if event.actions else ""
    return f"{event.node} {event.fact}{detail}, {whose}: {states}{actions}"


def state_of(local: Local) -> str:
    """Poll and lease, and the first cause of a failure."""
    return f"{local.poll}/{local.lease}" + (f" ({local.cause})" if local.cause is not None else "")


def answer(machine: RoomMachine, room: Room, fact: Fact) -> str:
    """Describe in one line how the machine handles a fact."""
    try:
        after, actions = machine.step_room(room, fact)
    except IllegalFact:
        return f"{fact.kind} is illegal in {state_of(room.local)}"
    except UNFIT:
        return f"{fact.kind} cannot have the detail {fact.detail!r}"
    if after == room and not actions:
        return f"{fact.kind} is ignored in {state_of(room.local)}"
    emitted = f" [{', '.join(action.kind for action in actions)}]" if actions else ""
    return f"{fact.kind} -> {state_of(after.local)}{emitted}"


def ways_on(machine: RoomMachine, local: Local) -> Iterator[str]:
    """Describe every row that leaves this poll state under the machine's profile."""
    for fact in machine.role.facts:
        for row in machine.role.rows(local.poll, fact):
            if row.to and row.to != local.poll:
                guards = f" if {' and '.join(row.guards)}" if row.guards else ""
                yield f"{fact}{guards} -> {row.to}"
