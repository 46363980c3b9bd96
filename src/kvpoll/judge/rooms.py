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

from kvpoll.spec.declarations import fact_of
from kvpoll.spec.declared_rows import RANKED_FACTS
from kvpoll.spec.protocol import Profile, Protocol
from kvpoll.spec.trace import Event, NodeStarted, NodeStopped, Stepped
from kvpoll.spec.vocabulary import Fact, Incarnation
from kvpoll.statemachine.machine import IllegalFact, Room, RoomMachine
from kvpoll.statemachine.states import Local

BITS_MAX: Final = 4096
"""The largest accepted index of a peer rank, which bounds the memory of a rank mask."""

INVALID_DETAIL: Final = (TypeError, ValueError, IndexError, AttributeError, OverflowError)
"""What a guard or an update raises when a recorded fact has an invalid detail."""

KIND: Final = operator.itemgetter(0)
"""Gets the name of an action."""


class Finding(NamedTuple):
    """An event that the profile does not explain.

    * event: the event, in one line.
    * before: the room's poll, lease and first failure cause before it.
    * why: the reason, in one sentence.
    * allowed: what the profile would do instead.
    * explained_by: the names of the profiles that do explain it.
    """

    event: str
    before: str
    why: str
    allowed: tuple[str, ...]
    explained_by: tuple[str, ...]


class StepChecker:
    """Checks the steps of all nodes of one trace.

    Its memory is bounded by the number of concurrent rooms. ``fired`` has, for each role, the rows
    of defects that the steps have taken.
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
        self.fired = {role: each.fired for role, each in self._machines.items()}
        # By node and room number. A room is None while it is not checked.
        self._rooms: dict[str, dict[int, Room | None]] = {}
        self._epochs: dict[str, int] = {}
        self._seen_from_start: set[str] = set()

    def __call__(self, event: Event) -> Finding | None:
        """Check one event. Returns None if the profile explains it."""
        if type(event) is Stepped:
            return self._check_step(event)
        if type(event) is NodeStarted or type(event) is NodeStopped:
            self._rooms.pop(event.node, None)  # A process loses all its rooms.
            self._seen_from_start.add(event.node)
            self._epochs[event.node] = event.epoch
        return None

    def _check_step(self, event: Stepped) -> Finding | None:
        self.steps += 1
        node = event.node
        number = event.fact_incarnation.room
        machine = self._machines[event.role]
        rooms = self._rooms.setdefault(node, {})
        is_new = number not in rooms
        if is_new:
            epoch = self._epochs.setdefault(node, event.incarnation.epoch)
            rooms[number] = machine.absent(Incarnation(number, 0, epoch))

        finding = None
        room = rooms[number]
        if room is not None:
            after = replayed(machine, room, event)
            rooms[number] = after
            if after is not None:
                self.explained += 1
            elif is_new and node not in self._seen_from_start and event.poll_before != "Absent":
                self.older += 1
            else:
                finding = self._finding(event, room)
        if event.poll_after == "Absent":
            del rooms[number]
        return finding

    def _finding(self, event: Stepped, room: Room) -> Finding:
        machine = self._machines[event.role]
        local = room.local
        is_valid = is_valid_detail(event.fact, event.detail)
        if (event.poll_before, event.lease_before) != (local.poll, local.lease):
            recorded = f"{event.poll_before}/{event.lease_before}"
            why = f"the trace has the room in {recorded} before this event"
        elif not is_valid:
            why = "its detail is not valid for this fact"
        else:
            why = "the profile handles this fact differently in this state"
        explained_by = tuple(
            name
            for name, profile in self.protocol.profiles.items()
            if replayed(RoomMachine(event.role, profile), room, event) is not None
        )
        fact = Fact(event.fact, event.fact_incarnation, event.detail if is_valid else None)
        allowed = (describe_handling(machine, room, fact), *describe_exits(machine, local))
        return Finding(describe_step(event), state_of(local), why, allowed, explained_by)


@functools.lru_cache(maxsize=4096)
def is_valid_detail(fact: str, detail: Any) -> bool:
    """Return whether a recorded detail is safe to pass to guards and updates.

    They use its numbers as bit indices without checking them. The detail of a message begins with
    the index of a rank, and the others with a mask or a count.
    """
    parts = detail if isinstance(detail, tuple) else (detail,)
    numbers = [part for part in parts if isinstance(part, int)]
    if not numbers:
        return not isinstance(detail, float)
    is_indexed = fact in RANKED_FACTS or fact.endswith(fact_of(""))
    bits = numbers[0] if is_indexed else numbers[0].bit_length()
    return bits <= BITS_MAX and min(numbers) >= 0


def replayed(machine: RoomMachine, room: Room, event: Stepped) -> Room | None:
    """Return the room after a step, or None unless the machine does exactly what is recorded."""
    if room.local.poll != event.poll_before or room.local.lease != event.lease_before:
        return None
    if not is_valid_detail(event.fact, event.detail):
        return None
    try:
        fact = Fact(event.fact, event.fact_incarnation, event.detail)
        after, actions = machine.step_room(room, fact)
    except (IllegalFact, *INVALID_DETAIL):
        return None
    local = after.local
    if local.poll != event.poll_after or local.lease != event.lease_after:
        return None
    if local.cause != event.cause or event.actions != tuple(map(KIND, actions)):
        return None
    # A step belongs to the room's former incarnation, unless the fact's has taken the room over.
    has_taken_over = after.incarnation == event.fact_incarnation
    owner = after.incarnation if has_taken_over else room.incarnation
    return after if owner == event.incarnation else None


def describe_step(event: Stepped) -> str:
    """Describe a Stepped event in one line."""
    detail = "" if event.detail is None else f" {event.detail!r}"
    whose = f"room {event.incarnation.room} (attempt {event.incarnation.attempt})"
    if event.fact_incarnation != event.incarnation:
        whose += f", meant for attempt {event.fact_incarnation.attempt}"
    states = f"{event.poll_before}/{event.lease_before} -> {event.poll_after}/{event.lease_after}"
    actions = f" [{', '.join(event.actions)}]" if event.actions else ""
    return f"{event.node} {event.fact}{detail}, {whose}: {states}{actions}"


def state_of(local: Local) -> str:
    """Poll and lease, and the first cause of a failure."""
    state = f"{local.substate or local.poll}/{local.lease}"
    return state if local.cause is None else f"{state} ({local.cause})"


def describe_handling(machine: RoomMachine, room: Room, fact: Fact) -> str:
    """Describe in one line how the machine handles a fact."""
    try:
        after, actions = machine.step_room(room, fact)
    except IllegalFact:
        return f"{fact.kind} is illegal in {state_of(room.local)}"
    except INVALID_DETAIL:
        return f"{fact.kind} cannot have the detail {fact.detail!r}"
    if after == room and not actions:
        return f"{fact.kind} is ignored in {state_of(room.local)}"
    emitted = f" [{', '.join(action.kind for action in actions)}]" if actions else ""
    return f"{fact.kind} -> {state_of(after.local)}{emitted}"


def describe_exits(machine: RoomMachine, local: Local) -> Iterator[str]:
    """Describe every row that leaves this poll state under the machine's profile."""
    for fact in machine.role.facts:
        for row in machine.role.rows(local.substate or local.poll, fact):
            if row.to and row.to != local.poll:
                guards = f" if {' and '.join(row.guards)}" if row.guards else ""
                yield f"{fact}{guards} -> {row.to}"
