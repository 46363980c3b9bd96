"""How the protocol moves: pure steps over the tables of ``spec/protocol.toml``.

Theory of operation
-------------------
A *machine* is one role's table under one profile. A *step* takes a state and a fact and returns the next
state and the actions it orders; it reads no clock, draws no number, sends nothing. Drivers (explorer, simulator,
runtime) decide which fact comes next and carry the actions out. All of them call the same step, so what was
verified is what runs.

A prefill or decode rank holds one *room* per incarnation. A room is two machines side by side:

* the **poll** says what the rank reports (Failed 0, Bootstrapping 1, WaitingForInput 2, Transferring 3,
  Success 4), plus three states nobody polls: Absent, Announced (the peer spoke first), Retired (a tombstone);
* the **lease** says who may still touch the room's pages. It can be Draining long after the poll said Failed.

A step offers the fact to the poll, then to the lease if that one hears it, then takes the rows of *pairs*, which the
two states trigger by themselves, until none applies. Taking Failed for "the memory is free" is the most expensive
mistake of this field (sglang#24527), so no row of a poll may say ReleasePages.

Identity comes first. A fact carries the (room, attempt, epoch) it was meant for. If that is not the room's own,
the fact is a newcomer's or a latecomer's, and `RoomMachine.step` settles it before any table is asked.

An illegal fact raises `IllegalFact` and moves nothing. What a driver does about it is a decision (``illegal_fact``).

What this file will not do: no timers (it orders ArmDeadline and later hears DeadlineReached), no retries, no
queues. Known wart: steps are memoised in the machine, so a machine is not safe to share between threads that
step different rooms without the interpreter lock; the results are pure all the same.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import ILLEGAL, Row
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import Action, Fact, Incarnation
from kvpoll.statemachine.decisions import believes_in_attempts
from kvpoll.statemachine.words import GUARDS, UPDATES, holds

Orders = tuple[tuple[str, Any], ...]
Heeds = Callable[[str, str, str, str], bool]
MEMO_LIMIT: Final = 200_000
PAIRS_LIMIT: Final = 8
_new: Final[Any] = tuple.__new__  # building a NamedTuple this way halves the cost of a step


class IllegalFact(Exception):
    """A machine was offered a fact that its table declares illegal in this state. Nothing moved."""

    def __init__(self, role: str, state: str, fact: str) -> None:
        super().__init__(role, state, fact)
        self.role = role
        self.state = state
        self.fact = fact

    def __str__(self) -> str:
        return f"{self.fact} is illegal for a {self.role} in {self.state}"


class Local(NamedTuple):
    """What a room knows apart from its identity. Drawn from a small set, hence shared between rooms.

    Masks have bit i set for the peer rank with index i. ``expected``: destinations a sender needs, or responses a
    receiver needs. ``arrived``: which have come. ``contacted``: peers that may write (receiver). ``drained``:
    those proven quiet. ``outstanding``: writes posted and not settled (sender). ``last``: the final write is
    posted. ``owned``: a scheduler opened the room. ``asked``: peers whose abort awaits acknowledgement.
    ``cause``: first failure cause.
    """

    poll: str = "Absent"
    lease: str = "Unreserved"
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
    """What a step did to a room, apart from whose it is; learned with the step.

    told: what ``Stepped`` says of it: poll and lease before and after, first cause, names of the actions. is_news: does
    anybody want to hear of it who does not record everything? whose: for which incarnation the orders are, if it is not
    that of the fact.
    """

    told: tuple[str, str, str, str, str | None, tuple[str, ...]]
    is_news: bool
    whose: Incarnation | None = None


class Room(NamedTuple):
    """One room of one rank: whose it is, and what is known. 184 bytes with its incarnation."""

    incarnation: Incarnation
    local: Local


ABSENT: Final = Local()


class Machine:
    """One role's table under one profile. States are NamedTuples whose first field is the state's name."""

    def __init__(self, role: str, profile: Profile) -> None:
        self.role = profile.roles[role]
        self.profile = profile
        self._taken: dict[tuple[Any, str, Any], tuple[Any, Orders]] = {}
        _check_names(self.role)

    def step(self, state: Any, fact: str, detail: Any = None) -> tuple[Any, Orders]:
        """Next state and orders, each order being (action name, detail). Raises IllegalFact; then nothing moved."""
        try:
            return self._taken[state, fact, detail]
        except KeyError:
            if len(self._taken) >= MEMO_LIMIT:
                self._taken.clear()
            result = self._taken[state, fact, detail] = self._step(state, fact, detail)
            return result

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
                raise BadInput(f"{row.place}: rows of pairs never come to rest from {after[0]} with {after[1]}")
            after, more = self._apply(row, after, fact, detail)
            orders += more
        return after, orders

    def _take(self, state: Any, place: int, fact: str, detail: Any) -> tuple[Any, Orders]:
        """Offer the fact to one machine: the poll stands in field 0 of the state, the lease in field 1."""
        row = self._row((state[place], fact), state, detail)
        if row is None or row.end == ILLEGAL:
            error = IllegalFact(self.role.name, str(state[0]), fact)
            own = (each for each in self.profile.defects if self.role.name in each.lines and not each.is_shipped)
            if not self.role.leases and (defect := next(own, None)) is not None:  # nobody stops a loop for that
                raise BadInput(f"{defect.places[self.role.name]}: {error}, and comes all the same; add a row for it")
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
        return state, tuple([(name, _argue(words, detail)) for name, words in row.actions])


class RoomMachine(Machine):
    """A machine whose states are rooms: settles identity first, and remembers every step it has taken once.

    heeds: says of a step's role, fact, and poll before and after whether it is news; without it all are.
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

        Raises IllegalFact when the table forbids the fact in this state; the room is then as it was.
        """
        after, orders, change = self.take(room, *fact)
        whose = change.whose or fact.incarnation
        return after, tuple([Action(name, whose, argument) for name, argument in orders])

    def take(self, room: Room, kind: str, incarnation: Incarnation, detail: Any = None) -> tuple[Room, Orders, Change]:
        """The same for a fact in its parts: next room, orders, and what the step did, as a trace tells it."""
        own, local = room[0], room[1]  # unpacking a named tuple is slower
        if incarnation is not own and incarnation != own:
            if local.poll != "Absent" or (self._strict and incarnation.epoch != own.epoch):
                found, whose, orders = self._take_foreign(room, kind, incarnation, detail)
                return found, orders, _change(local, found.local, orders, True)._replace(whose=whose)
            own = incarnation
        try:
            after, orders, change = self._memo[id(local), kind, detail]
        except KeyError:
            after, orders, change = self._learn(local, kind, detail)
        return room if after is local else _new(Room, (own, after)), orders, change

    def remembered(self, room: Room) -> Room:
        """The room without what no step will read any more. A row from Retired reads why it failed, whom it had
        contacted, and who has drained; who has arrived or asked it does not, unless the next attempt takes over what
        the last one knew. A receiver that has failed does not read who has arrived either.
        """
        own, local = room
        if local.poll == "Failed" and local.contacted and local.arrived and self._strict:  # of a receiver
            return Room(own, local._replace(arrived=0))
        if local.poll != "Retired" or not self._strict:
            return room
        if not (local.expected or local.arrived or local.outstanding or local.last or local.asked):
            return room
        return Room(own, local._replace(expected=0, arrived=0, outstanding=0, last=False, asked=0))

    def is_ahead(self, room: Room, incarnation: Incarnation) -> bool:
        """Is this a later attempt at a room that is not over? A step can only drop what is said of it; a rank keeps it.

        Decode may be quicker with the next attempt than prefill is with clearing the last one. Were it dropped, both
        sides would wait for their timers.
        """
        own, local = room
        is_later = incarnation.epoch == own.epoch and incarnation.attempt > own.attempt
        return self._strict and is_later and local.poll not in ("Retired", "Announced")

    def _take_foreign(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any
    ) -> tuple[Room, Incarnation, Orders]:
        """The fact was meant for another incarnation of this room number. The second of what comes back is for whom the
        orders are.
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
            if room.local.poll in ("Retired", "Announced"):
                after, orders, _ = self.take(self.absent(incarnation), kind, incarnation, detail)
                return (room if after.local.poll == "Absent" else after), incarnation, orders
            if is_opening:
                return room, incarnation, self.take(room, "RivalOpened", own, detail)[1]
            return room, incarnation, ()
        answers = self.role.stale.get(kind, ())
        return room, incarnation, tuple([(name, _argue(words, detail)) for name, words in answers])

    def _learn(self, local: Local, kind: str, detail: Any) -> tuple[Local, Orders, Change]:
        """Take a step for the first time and remember it: tables are pure, so once is enough. Raises IllegalFact."""
        if len(self._memo) >= MEMO_LIMIT:
            self._memo.clear()
            self._interned.clear()
        local = self._interned.setdefault(local, local)
        if (id(local), kind, detail) in self._memo:  # it was asked for with an equal copy, as the explorer makes them
            return self._memo[id(local), kind, detail]
        after, orders = self._step(local, kind, detail)
        is_news = self._heeds is None or self._heeds(self.role.name, kind, local.poll, after.poll)
        result = self._interned.setdefault(after, after), orders, _change(local, after, orders, is_news)
        self._memo[id(local), kind, detail] = result
        return result


def _misfit(row: Row, fact: str, detail: Any) -> BadInput:
    """A word of a row reads what its fact tells. That of somebody's own defect may stand below another fact."""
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
"""Words in the brackets of an action that stand for something that the fact tells."""


def _argue(words: tuple[str, ...], detail: Any) -> Any:
    """What an action is about: the word in its brackets, or all of them."""
    told = tuple([OF_THE_FACT[word](detail) if word in OF_THE_FACT else word for word in words])
    return told if len(told) > 1 else told[0] if told else None


def _check_names(role: Role) -> None:
    for rows in role.cells.values():
        for row in rows:
            guards = [guard.removeprefix("not ") for guard in row.guards]
            for kind, names, known in (("guard", guards, GUARDS), ("update", row.updates, UPDATES)):
                for name in names:
                    if name not in known:
                        raise BadInput(f"{row.place}: unknown {kind} {name!r}{nearest(name, known)}")
