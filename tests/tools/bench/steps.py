"""One checked step and one room, beside `transitions`.

Both live the life of a prefill sender: open, register the destination, register it again (ignored),
post a write, complete it, post the last one, complete it, clear. An event out of turn raises and
moves nothing. kvpoll's sender does more with it: it keeps the lease of the pages too (and so hears
of their reservation), settles identity, and orders actions.
"""

from __future__ import annotations

import gc
import time
import tracemalloc
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from tools.bench.measured import Rounds, Row
from transitions import Machine

from kvpoll.spec.protocol import load
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import Machines, Room

FIRST_ROOM: Final = 1 << 62
"""Room numbers have 63 bits, so each is an object of its own; small ones would be shared."""


class Kvpoll:
    """The sender of the reference profile."""

    rooms = 20_000
    life: Final[tuple[tuple[str, Any], ...]] = (
        ("RequestOpened", 1), ("DestinationRegistered", (0, 1)), ("DestinationRegistered", (0, 1)), ("PagesReserved", None),
        ("WritePosted", False), ("WriteCompleted", None), ("WritePosted", True), ("WriteCompleted", None),
        ("Cleared", None),
    )  # fmt: skip

    def __init__(self) -> None:
        protocol = load()
        self.machine = Machines(protocol, protocol.profile("reference")).sender

    def make(self, number: int) -> Room:
        """A room that nobody has opened."""
        return self.machine.absent(Incarnation(FIRST_ROOM + number, 1, 0))

    def live(self, room: Room, events: int) -> Room:
        """So many events of its life, by the call that ranks use."""
        own, take = room.incarnation, self.machine.take
        for kind, detail in self.life[:events]:
            room = take(room, kind, own, detail)[0]
        return room


class Sender:
    """A model of ``transitions``; it counts the writes that are out, and whether the last one is
    among them.
    """

    def __init__(self) -> None:
        self.outstanding, self.last = 0, False

    def was_last_write(self, last: bool = False) -> bool:
        return self.last and self.outstanding == 1

    def count_write(self, last: bool = False) -> None:
        self.outstanding += 1
        self.last = self.last or last

    def uncount_write(self) -> None:
        self.outstanding -= 1


class Transitions:
    """One machine for all rooms, each room a model in it: the way of its own that costs least."""

    rooms = 2_000
    life: Final = (
        ("open", ()), ("register", ()), ("register", ()), ("post", ()), ("complete", ()), ("post", (True,)),
        ("complete", ()), ("clear", ()),
    )  # fmt: skip
    rows: Final = (
        ("open", "Absent", "Bootstrapping"),
        ("register", "Bootstrapping", "WaitingForInput"),
        ("register", "WaitingForInput", None),
        ("post", "WaitingForInput", "Transferring", None, None, "count_write"),
        ("post", "Transferring", None, None, None, "count_write"),
        ("complete", "Transferring", "Success", "was_last_write", None, None, "uncount_write"),
        ("complete", "Transferring", None, None, None, None, "uncount_write"),
        ("clear", "Success", "Retired"),
    )

    def __init__(self) -> None:
        states = [
            "Absent",
            "Bootstrapping",
            "WaitingForInput",
            "Transferring",
            "Success",
            "Retired",
        ]
        rows = [list(row) for row in self.rows]
        self.machine = Machine(
            model=None, states=states, initial="Absent", transitions=rows, auto_transitions=False
        )

    def make(self, number: int) -> Sender:
        room = Sender()
        self.machine.add_model(room)
        return room

    def live(self, room: Any, events: int) -> Any:
        for event, arguments in self.life[:events]:
            getattr(room, event)(*arguments)
        return room


def steps_per_s(subject: Any) -> float:
    """Events a second, the making of the rooms left out."""
    rooms, events = [subject.make(number) for number in range(subject.rooms)], len(subject.life)
    gc.collect()
    began = time.process_time()
    for room in rooms:
        subject.live(room, events)
    return events * len(rooms) / (time.process_time() - began)


def bytes_a_room(subject: Any) -> float:
    """Memory of one room in the middle of its life, with everything that it alone holds."""
    subject.live(subject.make(0), 5)  # what all rooms share is made now, and not weighed
    rooms: list[Any] = [None] * subject.rooms
    gc.collect()
    tracemalloc.start()
    before, _ = tracemalloc.get_traced_memory()
    for number in range(len(rooms)):
        rooms[number] = subject.live(subject.make(number), 5)
    gc.collect()
    after, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return (after - before) / len(rooms)


def steps(rounds: Rounds) -> Iterator[Row]:
    """Steps a second, and bytes of a room."""
    subjects = {"kvpoll": Kvpoll(), "transitions": Transitions()}
    ours, theirs = rounds.medians(
        {name: partial(steps_per_s, each) for name, each in subjects.items()}
    ).values()
    yield Row(
        "a checked step",
        ours / theirs,
        "x the speed of transitions",
        10,
        f"{ours:,.0f}/s against {theirs:,.0f}/s",
    )
    ours, theirs = map(bytes_a_room, subjects.values())
    yield Row("a room", ours, " bytes")
    yield Row("a room of transitions", theirs, " bytes", note=f"{theirs / ours:.0f}x the memory")
