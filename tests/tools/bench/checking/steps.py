"""The part ``steps``: the time of a step and the size of a room, beside ``transitions``.

Both subjects run a prefill sender through its life cycle: open, register the destination, register
it again (which is ignored), post and complete two writes, and clear. In both, an event out of turn
raises an exception and changes nothing.

The comparison favors the baseline, because kvpoll's sender does more. It tracks the lease of the
pages, which takes one more event, checks the incarnation, and returns actions.
"""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Iterator
from functools import partial
from typing import Final

from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from transitions import Machine

from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import Machines, Room

FIRST_ROOM: Final = 1 << 62
"""Real room numbers have 63 bits, so each is an object of its own. Python shares small integers."""

EVENTS_BEFORE_WEIGHING: Final = 5
"""A room's size is measured in the middle of its life cycle."""


def steps(rounds: Rounds) -> Iterator[Row]:
    """Yield the ratio of the steps per second, and the bytes of a room in each subject."""
    ours = KvpollSenders()
    theirs = TransitionsSenders()
    speeds = rounds.medians(
        {"kvpoll": partial(steps_per_s, ours), "transitions": partial(steps_per_s, theirs)}
    )
    yield Row(
        "a checked step",
        speeds["kvpoll"] / speeds["transitions"],
        "x the speed of transitions",
        least=10,
        note=f"{speeds['kvpoll']:,.0f}/s against {speeds['transitions']:,.0f}/s",
    )

    our_bytes = bytes_per_room(ours)
    their_bytes = bytes_per_room(theirs)
    yield Row("a room", our_bytes, " bytes")
    note = f"{their_bytes / our_bytes:.0f}x the memory"
    yield Row("a room of transitions", their_bytes, " bytes", note=note)


def steps_per_s(subject: KvpollSenders | TransitionsSenders) -> float:
    """Return the events per CPU second. Creating the rooms is not timed."""
    rooms = [subject.new_room(index) for index in range(subject.room_count)]
    event_count = len(subject.EVENTS)
    gc.collect()
    began_s = time.process_time()
    for room in rooms:
        subject.advance(room, event_count)
    return event_count * len(rooms) / (time.process_time() - began_s)


def bytes_per_room(subject: KvpollSenders | TransitionsSenders) -> float:
    """Return the memory of one room, with everything that only this room refers to."""
    # What all rooms share, such as memoized steps, and the list are allocated before the count.
    subject.advance(subject.new_room(0), EVENTS_BEFORE_WEIGHING)
    rooms: list[object] = [None] * subject.room_count
    gc.collect()
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    for index in range(len(rooms)):
        rooms[index] = subject.advance(subject.new_room(index), EVENTS_BEFORE_WEIGHING)
    gc.collect()
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return (after - before) / len(rooms)


class KvpollSenders:
    """The sender of kvpoll's reference profile."""

    room_count = 20_000

    EVENTS: Final = (
        ("RequestOpened", 1),
        ("DestinationRegistered", (0, 1)),
        ("DestinationRegistered", (0, 1)),
        ("PagesReserved", None),
        ("WritePosted", False),
        ("WriteCompleted", None),
        ("WritePosted", True),
        ("WriteCompleted", None),
        ("Cleared", None),
    )
    """Each fact with its detail. The timed loop unpacks them, which is fastest for plain tuples."""

    def __init__(self) -> None:
        protocol = load()
        self.machine = Machines(protocol, protocol.profile("reference")).sender

    def new_room(self, index: int) -> Room:
        """Return a room that has not been opened."""
        return self.machine.absent(Incarnation(FIRST_ROOM + index, 1, 0))

    def advance(self, room: Room, event_count: int) -> Room:
        """Apply the first events of the life cycle, through the call that the ranks use."""
        incarnation = room.incarnation
        take = self.machine.take
        for fact, detail in self.EVENTS[:event_count]:
            room = take(room, fact, incarnation, detail)[0]
        return room


class SenderModel:
    """One room as a model of ``transitions``, which adds its state and a method for each event."""

    def __init__(self) -> None:
        self.pending_writes = 0
        self.has_posted_last = False

    def is_last_write(self, is_last: bool = False) -> bool:
        return self.has_posted_last and self.pending_writes == 1

    def count_write(self, is_last: bool = False) -> None:
        self.pending_writes += 1
        self.has_posted_last = self.has_posted_last or is_last

    def uncount_write(self) -> None:
        self.pending_writes -= 1


class TransitionsSenders:
    """The same sender in the cheapest form that ``transitions`` has: one machine for all rooms."""

    room_count = 2_000

    EVENTS: Final = (
        ("open", ()),
        ("register", ()),
        ("register", ()),
        ("post", ()),
        ("complete", ()),
        ("post", (True,)),
        ("complete", ()),
        ("clear", ()),
    )
    """Each trigger with its arguments."""

    STATES: Final = (
        "Absent",
        "Bootstrapping",
        "WaitingForInput",
        "Transferring",
        "Success",
        "Retired",
    )

    def __init__(self) -> None:
        self.machine = Machine(
            model=None, states=list(self.STATES), initial="Absent", auto_transitions=False
        )
        # The arguments are trigger, source and destination. With None, the state stays.
        add = self.machine.add_transition
        add("open", "Absent", "Bootstrapping")
        add("register", "Bootstrapping", "WaitingForInput")
        add("register", "WaitingForInput", None)
        add("post", "WaitingForInput", "Transferring", before="count_write")
        add("post", "Transferring", None, before="count_write")
        add(
            "complete", "Transferring", "Success", conditions="is_last_write", after="uncount_write"
        )
        add("complete", "Transferring", None, after="uncount_write")
        add("clear", "Success", "Retired")

    def new_room(self, index: int) -> SenderModel:
        room = SenderModel()
        self.machine.add_model(room)
        return room

    def advance(self, room: SenderModel, event_count: int) -> SenderModel:
        for trigger, arguments in self.EVENTS[:event_count]:
            getattr(room, trigger)(*arguments)
        return room
