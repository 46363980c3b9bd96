"""The KV transfer protocol, and the interpreter of its tables (``spec/protocol.toml``).

The protocol
------------

A router sends each request to a prefill engine and to a decode engine, with the same random number,
its *room*. Each prefill rank runs a *sender* for the room, and each decode rank a *receiver*. A
healthy request goes like this:

    receiver (decode)                                     sender (prefill)
    Bootstrapping     looks up prefill's ranks            Bootstrapping
    WaitingForInput   ------ Metadata: its pages ----->   WaitingForInput
                      <----- one write per chunk ------   Transferring
    Success           <----- Status Success -----------   Success

Either side can become Failed at any point, and then notifies the other. Decode sends Abort, and
prefill answers AbortAck once none of its writes is running. Timeouts and heartbeats end the request
if the other side is silent.

Two machines for each room
--------------------------

* The **poll** is what the engine sees: the five states above. Three more are internal. Absent:
  nothing is known. Announced: decode's message arrived before the request. Retired: a tombstone
  that answers late messages.
* The **lease** is who may touch the room's pages. Unreserved, then Reserved, then Exposed to the
  other side. After Success they are Settled on decode. After a failure they are Draining, and on
  decode Quarantined if that takes long. They are Released only on proof that no write can reach
  them.

The two are separate because a write can still be in flight when the poll is Failed. An engine that
frees its pages at that moment gives another request the wrong KV (sglang#24527). So only the lease
releases pages.

A step
------

A step takes a state and a *fact* (an input event), and returns the next state and a list of
actions, such as "send an abort". It reads no clock and sends nothing. It has four stages:

* Identity. Room numbers are reused and processes restart, so a fact names an *incarnation*: (room,
  attempt, epoch). A fact for an older one gets the table's ``stale`` answer. A newer attempt takes
  over a room that nobody owns.
* The poll takes the first row for its state and this fact whose guards hold. The guards are in
  ``words.py``.
* The lease does the same, if it has rows for this fact.
* Rows for a *pair* of states, such as "Failed with Exposed", apply until none does. They couple the
  two machines.

If the table calls the fact illegal, the step raises ``IllegalFact`` and changes nothing. The
smaller machines in ``roles.py`` use the same interpreter, without identity or lease. Two of them
complete the protocol: *attempt* decides which attempt a message or call is about, and *ending* who
must still learn that a request has ended.

What is elsewhere
-----------------

``prefill/``, ``decode/`` and their shared ``ranks/`` turn engine calls, messages and timers into
facts, and execute the actions. The explorer, the simulator and the runtime all run that code, so
what is verified is what runs. A *profile* is the tables with a list of defects applied, which is
how an engine's bugs are reproduced.

Known wart: a machine memoizes its steps, so sharing one between threads relies on the interpreter
lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import ILLEGAL, Row
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import Action, Fact, Incarnation, Lease, Poll
from kvpoll.statemachine.decisions import believes_in_attempts
from kvpoll.statemachine.words import GUARDS, OBSERVED, UPDATES, holds, observe

Argument = str | int | tuple[str | int, ...] | None
"""What stands in the brackets of a room's action: a timer, an outcome, the index of a peer, or
several of these.
"""

UNOWNED: Final[tuple[Poll, ...]] = ("Retired", "Announced")
"""The polls in which a later attempt may take a room over."""

Orders = tuple[tuple[str, Any], ...]
Choice = tuple[tuple[tuple[str, bool], ...], tuple[Any, Orders] | None]
"""The observed guards of a row with the values that it needs, and its result; None if it is
illegal.
"""

Heeds = Callable[[str, str, str, str], bool]
MEMO_LIMIT: Final = 200_000
PAIRS_LIMIT: Final = 8
_new: Final[Any] = tuple.__new__  # building a NamedTuple this way halves the cost of a step


class IllegalFact(Exception):
    """A fact that the table declares illegal in the current state. The state is unchanged.

    role, state, fact: the names of the machine, of its state and of the fact.
    """

    def __init__(self, role: str, state: str, fact: str) -> None:
        super().__init__(role, state, fact)
        self.role = role
        self.state = state
        self.fact = fact

    def __str__(self) -> str:
        return f"{self.fact} is illegal for a {self.role} in {self.state}"


class Local(NamedTuple):
    """The state of a room, apart from its identity. There are few distinct values, so rooms share
    them.

    Masks have bit i set for the peer rank with index i. expected: how many destinations a sender
    needs, or responses a receiver. arrived: the mask of those that have come. contacted: the peers
    that may write to a receiver. drained: those proven to have stopped. outstanding: a sender's
    writes that are posted and not settled. last: the final write is posted. owned: a scheduler has
    opened the room. cleared: it is done with it. asked: the peers whose abort awaits an
    acknowledgement. cause: the first failure cause.
    """

    poll: Poll = "Absent"
    lease: Lease = "Unreserved"
    expected: int = 0
    arrived: int = 0
    contacted: int = 0
    drained: int = 0
    outstanding: int = 0
    last: bool = False
    owned: bool = False
    cleared: bool = False
    asked: int = 0
    cause: str | None = None


class Change(NamedTuple):
    """What a step did to a room, for the trace. It is memoized with the step.

    summary: the fields of ``Stepped``: poll and lease before and after, first cause, and the names
    of the actions.
    is_news: a monitor needs this step even if the trace is not recorded. whose: the incarnation
    that the actions apply to, if it differs from the fact's.
    """

    summary: tuple[str, str, str, str, str | None, tuple[str, ...]]
    is_news: bool
    whose: Incarnation | None = None


class Room(NamedTuple):
    """One room of one rank: its incarnation and its state. It takes 184 bytes."""

    incarnation: Incarnation
    local: Local


ABSENT: Final = Local()
"""The state of a room of which nothing is known."""


class Machine:
    """One role's table under one profile. States are NamedTuples whose first field is the state's
    name.

    role: the name of a table in ``spec/protocol.toml``, such as "sender".
    """

    def __init__(self, role: str, profile: Profile) -> None:
        self.role = profile.roles[role]
        self.profile = profile
        self._taken: dict[tuple[Any, str, Any], tuple[Any, Orders]] = {}
        self._choices: dict[tuple[Any, str], list[Choice]] = {}
        _check_names(self.role)

    def step(self, state: Any, fact: str, detail: Any = None) -> tuple[Any, Orders]:
        """Return the next state and the actions, each as (name, argument). Raises IllegalFact."""
        try:
            return self._taken[state, fact, detail]
        except KeyError:
            if len(self._taken) >= MEMO_LIMIT:
                self._taken.clear()
            result = self._taken[state, fact, detail] = self._step(state, fact, detail)
            return result

    def decide(self, state: Any, fact: str, seen: object) -> tuple[Any, Orders]:
        """``step`` for a fact whose detail is a live view of a rank. Only its ``OBSERVED`` guards
        are not memoized.
        """
        choices = self._choices.get((state, fact))
        if choices is None:
            choices = self._choices[state, fact] = list(self._choices_of(state, fact))
        for guards, result in choices:
            for name, wanted in guards:
                if observe(seen, name) is not wanted:
                    break
            else:
                return result or self._step(state, fact, seen)
        return self._step(state, fact, seen)

    def _choices_of(self, state: Any, fact: str) -> Iterator[Choice]:
        for row in self.role.rows(state[0], fact):
            names = {guard: guard.removeprefix("not ") for guard in row.guards}
            others = tuple([guard for guard, name in names.items() if name not in OBSERVED])
            if holds(row._replace(guards=others), state, None, self.profile):
                observed = tuple(
                    [(name, name == guard) for guard, name in names.items() if name in OBSERVED]
                )
                yield observed, None if row.end == ILLEGAL else self._apply(row, state, fact, None)

    def _step(self, state: Any, fact: str, detail: Any) -> tuple[Any, Orders]:
        after, orders = self._take(state, 0, fact, detail)
        if not self.role.leases:
            return after, orders
        if (after[1], fact) in self.role.cells:
            after, more = self._take(after, 1, fact, detail)
            orders += more
        taken = 0
        while (row := self._row((after[0], after[1]), after, detail)) is not None:
            taken += 1
            if taken > PAIRS_LIMIT:
                raise BadInput(
                    f"{row.place}: rows of pairs never come to rest from {after[0]} with {after[1]}"
                )
            after, more = self._apply(row, after, fact, detail)
            orders += more
        return after, orders

    def _take(self, state: Any, place: int, fact: str, detail: Any) -> tuple[Any, Orders]:
        """Apply a fact to one machine. place: 0 for the poll, 1 for the lease."""
        row = self._row((state[place], fact), state, detail)
        if row is None or row.end == ILLEGAL:
            error = IllegalFact(self.role.name, str(state[0]), fact)
            own = (
                each
                for each in self.profile.defects
                if self.role.name in each.lines and not each.is_shipped
            )
            # nobody stops a loop for that
            if not self.role.leases and (defect := next(own, None)) is not None:
                raise BadInput(
                    f"{defect.places[self.role.name]}: {error}, and comes all the same; "
                    "add a row for it"
                )
            raise error
        return self._apply(row, state, fact, detail)

    def _row(self, key: tuple[str, str], state: Any, detail: Any) -> Row | None:
        """The first row of a cell whose guards hold."""
        for row in self.role.cells.get(key, ()):
            try:
                if not row.guards or holds(row, state, detail, self.profile):
                    return row
            except (TypeError, IndexError):
                raise _misfit(row, key[1], detail) from None
        return None

    def _apply(self, row: Row, state: Any, fact: str, detail: Any) -> tuple[Any, Orders]:
        """Take a row: bookkeeping, first cause, next state."""
        try:
            for name in row.updates:
                state = UPDATES[name](state, detail)
        except (TypeError, IndexError):
            raise _misfit(row, fact, detail) from None
        if row.cause and state.cause is None:
            state = state._replace(cause=_cause(row.cause, fact, detail))
        if row.to:
            state = state._replace(**{state._fields[row.to in self.role.leases]: row.to})
        return state, tuple([(name, _argument(words, detail)) for name, words in row.actions])


class RoomMachine(Machine):
    """A machine whose states are rooms. It checks the identity of a fact first, and memoizes every
    step.

    heeds(role, fact, poll before, poll after): whether a monitor needs that step. The default is
    that all are needed.
    """

    def __init__(self, role: str, profile: Profile, heeds: Heeds | None = None) -> None:
        super().__init__(role, profile)
        self._heeds = heeds
        self._strict = believes_in_attempts(profile)
        self._interned: dict[Local, Local] = {}
        self._memo: dict[tuple[int, str, Any], tuple[Local, Orders, Change]] = {}

    def absent(self, incarnation: Incarnation) -> Room:
        """The room before anything is known of it, in a process of the incarnation's epoch."""
        room: Room = _new(Room, (incarnation, ABSENT))
        return room

    def step_room(self, room: Room, fact: Fact) -> tuple[Room, tuple[Action, ...]]:
        """Next room and ordered actions. The same object comes back when nothing changed.

        Raises IllegalFact when the table forbids the fact in this state; the room is then as it
        was.
        """
        after, orders, change = self.take(room, *fact)
        whose = change.whose or fact.incarnation
        return after, tuple([Action(name, whose, argument) for name, argument in orders])

    def take(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any = None
    ) -> tuple[Room, Orders, Change]:
        """``step_room`` for a fact given as its fields. Returns the next room, the actions, and a
        summary for the trace.
        """
        own, local = room[0], room[1]  # unpacking a named tuple is slower
        if incarnation is not own and incarnation != own:
            if local.poll != "Absent" or (self._strict and incarnation.epoch != own.epoch):
                found, whose, orders = self._take_foreign(room, kind, incarnation, detail)
                return (
                    found,
                    orders,
                    _change(local, found.local, orders, True)._replace(whose=whose),
                )
            own = incarnation
        try:
            after, orders, change = self._memo[id(local), kind, detail]
        except KeyError:
            after, orders, change = self._learn(local, kind, detail)
        return room if after is local else _new(Room, (own, after)), orders, change

    def remembered(self, room: Room) -> Room:
        """The room without the fields that no later step reads, so that the explorer sees fewer
        distinct states.

        A Retired room still needs its cause, and which peers it contacted and which have drained.
        Profiles that ignore attempt numbers keep everything, because the next attempt inherits it.
        """
        own, local = room
        # of a receiver
        if local.poll == "Failed" and local.contacted and local.arrived and self._strict:
            return Room(own, local._replace(arrived=0))
        if local.poll != "Retired" or not self._strict:
            return room
        if not (local.expected or local.arrived or local.outstanding or local.last or local.asked):
            return room
        return Room(own, local._replace(expected=0, arrived=0, outstanding=0, last=False, asked=0))

    def is_ahead(self, room: Room, incarnation: Incarnation) -> bool:
        """Is this a later attempt at a room whose current attempt has not ended?

        Decode may start the next attempt before prefill has cleared the last one. A step would drop
        its messages, and both sides would wait for their timeouts, so the rank keeps them for
        later.
        """
        own, local = room
        is_later = incarnation.epoch == own.epoch and incarnation.attempt > own.attempt
        return self._strict and is_later and local.poll not in UNOWNED

    def _take_foreign(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any
    ) -> tuple[Room, Incarnation, Orders]:
        """Handle a fact for another incarnation of this room. Returns the room, whom the actions
        apply to, and the actions.
        """
        own, is_opening = room.incarnation, kind == "RequestOpened"
        if not self._strict:
            if is_opening and room.local.owned:
                after, orders, _ = self.take(room, "RivalOpened", own, detail)
                if any(name == "RejectRequest" for name, _ in orders):
                    return room, incarnation, orders
                return Room(incarnation, after.local), own, orders
            after, orders, _ = self.take(room, kind, own, detail)
            return after, own, orders
        if incarnation.epoch == own.epoch and incarnation.attempt > own.attempt:
            if room.local.poll in UNOWNED:
                after, orders, _ = self.take(self.absent(incarnation), kind, incarnation, detail)
                return (room if after.local.poll == "Absent" else after), incarnation, orders
            if is_opening:
                return room, incarnation, self.take(room, "RivalOpened", own, detail)[1]
            return room, incarnation, ()
        answers = self.role.stale.get(kind, ())
        return (
            room,
            incarnation,
            tuple([(name, _argument(words, detail)) for name, words in answers]),
        )

    def _learn(self, local: Local, kind: str, detail: Any) -> tuple[Local, Orders, Change]:
        """Take a step for the first time and remember it: tables are pure, so once is enough.
        Raises IllegalFact.
        """
        if len(self._memo) >= MEMO_LIMIT:
            self._memo.clear()
            self._interned.clear()
        local = self._interned.setdefault(local, local)
        # it was asked for with an equal copy, as the explorer makes them
        if (id(local), kind, detail) in self._memo:
            return self._memo[id(local), kind, detail]
        after, orders = self._step(local, kind, detail)
        is_news = self._heeds is None or self._heeds(self.role.name, kind, local.poll, after.poll)
        result = (
            self._interned.setdefault(after, after),
            orders,
            _change(local, after, orders, is_news),
        )
        self._memo[id(local), kind, detail] = result
        return result


def _misfit(row: Row, fact: str, detail: Any) -> BadInput:
    """The error for a row whose guard or update needs a detail that its fact lacks."""
    return BadInput(f"{row.place}: this row asks for what {fact} does not tell ({detail!r})")


def _change(before: Local, after: Local, orders: Orders, is_news: bool) -> Change:
    names = tuple([name for name, _ in orders])
    return Change((before.poll, after.poll, before.lease, after.lease, after.cause, names), is_news)


def _cause(written: str, fact: str, detail: Any) -> str:
    if written != "detail":
        return written
    if isinstance(detail, tuple):
        detail = detail[-1]
    return str(detail) if detail is not None else fact


OF_THE_FACT: Final[dict[str, Callable[[Any], Any]]] = {
    "peer": lambda detail: detail[0] if isinstance(detail, tuple) else detail,
    "other_leg": lambda detail: "decode" if detail[0] == "prefill" else "prefill",
}
"""Action arguments that stand for a part of the fact's detail."""


def _argument(words: tuple[str, ...], detail: Any) -> Any:
    """The argument of an action: the word in its brackets, or a tuple of several."""
    values = tuple([OF_THE_FACT[word](detail) if word in OF_THE_FACT else word for word in words])
    return values if len(values) > 1 else values[0] if values else None


def _check_names(role: Role) -> None:
    # Every rank builds its machines, so the rows are searched only to name the one that is wrong.
    if role.guard_names <= GUARDS.keys() and role.update_names <= UPDATES.keys():
        return
    for rows in role.cells.values():
        for row in rows:
            guards = [guard.removeprefix("not ") for guard in row.guards]
            for kind, names, known in (("guard", guards, GUARDS), ("update", row.updates, UPDATES)):
                for name in names:
                    if name not in known:
                        raise BadInput(
                            f"{row.place}: unknown {kind} {name!r}{nearest(name, known)}"
                        )
