"""Explains the KV transfer protocol, and interprets its tables (``spec/protocol.toml``).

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

A Success has a receipt, which names the prompt that was written and the pages that it went to.
Decode counts only those that match its own (``decode/receipts.py``).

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

A defect may declare more words (``declared.py``). A room in a *substate* tries that one's rows
before its poll's, and a declared timer starts and stops with the states that it names.

Terms
-----
* An *attempt* is one try at a room, such as a retry. An *epoch* identifies one run of a process.
* A *leg* is the copy of a request that the router sends to one side.
* An *aux row* is a request's metadata buffer, with its first token and token counts.
* A failed write has *settled* once none of its bytes can move any more.
* Codes such as S1, L2 and R3 name the invariants in ``spec/invariants/catalogue.py``.
* The *explorer* is the model checker. It calls the methods named ``normalize`` on each state,
  and leaves out the attributes in ``FORGETTABLE``.

What is elsewhere
-----------------

``prefill/``, ``decode/`` and their shared ``ranks/`` turn engine calls, messages and timers into
facts, and execute the actions. The explorer, the simulator and the runtime all run that code, so
what is verified is what runs. A *profile* is the tables with a list of defects applied, which is
how an engine's bugs are reproduced. ``kvpoll.proof`` runs this interpreter on symbolic values.

Known wart: a machine memoizes its steps, so sharing one between threads relies on the interpreter
lock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import ILLEGAL, WORDS, Row
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import Action, Fact, Incarnation, Poll
from kvpoll.statemachine import declared
from kvpoll.statemachine.decisions import believes_in_attempts
from kvpoll.statemachine.states import Local
from kvpoll.statemachine.words import GUARDS, OBSERVED, UPDATES, holds, observe

Argument = str | int | tuple[str | int, ...] | None
"""The argument of a room's action is a timer, an outcome, a peer's index, or several of these."""

UNOWNED: Final[tuple[Poll, ...]] = ("Retired", "Announced")
"""In these polls, a later attempt may take a room over."""

Actions = tuple[tuple[str, Any], ...]
"""Lists the actions of a step in order, each as (name, argument)."""

Choice = tuple[tuple[tuple[str, bool], ...], Row, tuple[Any, Actions] | None]
"""What a row needs of its observed guards, the row, and its result or None if it is illegal."""

StepFilter = Callable[[str, str, str, str], bool]
"""Takes (role, fact, poll before, poll after), and returns whether a monitor needs that step."""

MEMO_LIMIT: Final = 200_000
"""A memo is emptied at this size. Details such as failure causes would let it grow for ever."""

PAIRS_LIMIT: Final = 8
"""If one step takes more rows for pairs of states than this, the table has a cycle."""

# Building a NamedTuple without its constructor halves the cost of a step.
_new: Final[Any] = tuple.__new__


class IllegalFact(Exception):
    """The table declares this fact illegal in the current state. The state is unchanged.

    role, state, fact: the names of the machine, of its state and of the fact.
    """

    def __init__(self, role: str, state: str, fact: str) -> None:
        super().__init__(role, state, fact)
        self.role = role
        self.state = state
        self.fact = fact

    def __str__(self) -> str:
        return f"{self.fact} is illegal for a {self.role} in {self.state}"


class Change(NamedTuple):
    """Summarizes what a step did to a room, for the trace. It is memoized with the step.

    summary: the fields of ``Stepped``: poll and lease before and after, first cause, and the names
        of the actions.
    is_monitored: a monitor needs this step even if the trace is not recorded.
    whose: the incarnation that the actions apply to, if it differs from the fact's.
    """

    summary: tuple[str, str, str, str, str | None, tuple[str, ...]]
    is_monitored: bool
    whose: Incarnation | None = None


class Room(NamedTuple):
    """Holds the incarnation and the state of one room on one rank."""

    incarnation: Incarnation
    local: Local


ABSENT: Final = Local()
"""A room of which nothing is known has this state."""


class Machine:
    """Interprets one role's table under one profile.

    A state is a NamedTuple whose first field is the state's name. Each role has its own type of
    state and of detail, which is why they are ``Any`` here.

    role: the name of a table in ``spec/protocol.toml``, such as "sender".

    ``fired`` has the rows of defects that it has taken. It never affects a step.
    """

    def __init__(self, role: str, profile: Profile) -> None:
        self.role = profile.roles[role]
        self.profile = profile
        self.fired: set[Row] = set()
        self._taken: dict[tuple[Any, str, Any], tuple[Any, Actions]] = {}
        self._choices: dict[tuple[Any, str], list[Choice]] = {}
        self._guards = GUARDS
        self._updates = UPDATES
        if self.role.declared:
            self._guards = GUARDS | declared.guards_of(self.role.declared)
            self._updates = UPDATES | declared.updates_of(self.role.declared)
        _check_names(self.role, self._guards, self._updates)

    def step(self, state: Any, fact: str, detail: Any = None) -> tuple[Any, Actions]:
        """Return the next state and the actions, each as (name, argument). Raises IllegalFact."""
        try:
            return self._taken[state, fact, detail]
        except KeyError:
            if len(self._taken) >= MEMO_LIMIT:
                self._taken.clear()
            result = self._step(state, fact, detail)
            self._taken[state, fact, detail] = result
            return result

    def decide(self, state: Any, fact: str, seen: object) -> tuple[Any, Actions]:
        """Take a step whose detail, ``seen``, is a live view of a rank.

        Such a detail cannot be a key of the memo. So the result of each row is memoized, and only
        the ``OBSERVED`` guards are evaluated every time.
        """
        choices = self._choices.get((state, fact))
        if choices is None:
            choices = list(self._choices_of(state, fact))
            self._choices[state, fact] = choices
        for guards, row, result in choices:
            for name, wanted in guards:
                if observe(seen, name) is not wanted:
                    break
            else:
                if row.defect:
                    self.fired.add(row)
                # An illegal row has no result, and the full step raises its error.
                return result or self._step(state, fact, seen)
        return self._step(state, fact, seen)

    def _choices_of(self, state: Any, fact: str) -> Iterator[Choice]:
        """Yield the rows that the state allows, each with the guards that remain to be observed."""
        for row in self.role.rows(state[0], fact):
            observed = []
            state_guards = []
            for guard in row.guards:
                name = guard.removeprefix("not ")
                if name in OBSERVED:
                    must_hold = name == guard
                    observed.append((name, must_hold))
                else:
                    state_guards.append(guard)
            if holds(row._replace(guards=tuple(state_guards)), state, None, self.profile):
                result = None if row.end == ILLEGAL else self._apply(row, state, fact, None)
                yield tuple(observed), row, result

    def _step(self, state: Any, fact: str, detail: Any) -> tuple[Any, Actions]:
        """Compute a step: first the poll, then the lease, then the rows for pairs of the two."""
        if not self.role.leases:
            return self._take(state, state[0], fact, detail)

        after, actions = self._take(state, state.substate or state.poll, fact, detail)
        if (after.lease, fact) in self.role.cells:
            after, lease_actions = self._take(after, after.lease, fact, detail)
            actions += lease_actions

        rows_taken = 0
        while found := self._find(after.substate or after.poll, after.lease, after, detail):
            row, is_inherited = found
            rows_taken += 1
            if rows_taken > PAIRS_LIMIT:
                raise BadInput(
                    f"{row.place}: rows of pairs never come to rest "
                    f"from {after.poll} with {after.lease}"
                )
            after, pair_actions = self._follow(row, is_inherited, after, fact, detail)
            actions += pair_actions
        if self.role.declared.timers:
            actions = self._with_timers(actions, state, after)
        return after, actions

    def _with_timers(self, actions: Actions, before: Local, after: Local) -> Actions:
        """Start the timers whose states a step has entered, and stop those that it has left."""
        ran = declared.running_timers(self.role.declared, before)
        run = declared.running_timers(self.role.declared, after)
        starts = [("ArmDeadline", name) for name in run if name not in ran]
        stops = [("CancelDeadline", name) for name in ran if name not in run]
        return (*starts, *actions, *stops)

    def _take(self, state: Any, source: str, fact: str, detail: Any) -> tuple[Any, Actions]:
        """Apply a fact to the poll or the lease, whichever is in the state named ``source``."""
        found = self._find(source, fact, state, detail)
        if found is not None and found[0].end != ILLEGAL:
            return self._follow(*found, state, fact, detail)

        role = self.role.name
        error = IllegalFact(role, str(state[0]), fact)
        if not self.role.leases:
            # A rank handles IllegalFact only for rooms. If a user's defect has left a smaller
            # machine without a row, report bad input and not a protocol violation.
            for defect in self.profile.defects:
                if role in defect.lines and not defect.is_shipped:
                    raise BadInput(
                        f"{defect.places[role]}: {error}, and comes all the same; add a row for it"
                    )
        raise error

    def _find(self, source: str, trigger: str, state: Any, detail: Any) -> tuple[Row, bool] | None:
        """Return the row that applies, and whether a substate has inherited it from its poll."""
        row = self._row((source, trigger), state, detail)
        is_inherited = row is None and source in self.role.declared.substates
        if is_inherited:
            row = self._row((state.poll, trigger), state, detail)
        return None if row is None else (row, is_inherited)

    def _follow(
        self, row: Row, is_inherited: bool, state: Any, fact: str, detail: Any
    ) -> tuple[Any, Actions]:
        """Apply a row. One of the poll that leads to that poll keeps the substate."""
        after, actions = self._apply(row, state, fact, detail)
        if is_inherited and row.to == state.poll:
            after = after._replace(substate=state.substate)
        return after, actions

    def _row(self, key: tuple[str, str], state: Any, detail: Any) -> Row | None:
        """Return the first row of a cell whose guards hold."""
        for row in self.role.cells.get(key, ()):
            try:
                if not row.guards or holds(row, state, detail, self.profile, self._guards):
                    if row.defect:
                        self.fired.add(row)
                    return row
            except (TypeError, ValueError):
                raise _detail_error(row, key[1], detail) from None
        return None

    def _apply(self, row: Row, state: Any, fact: str, detail: Any) -> tuple[Any, Actions]:
        """Run a row's updates, keep the first failure cause, and enter the row's target state."""
        try:
            for name in row.updates:
                state = self._updates[name](state, detail)
        except (TypeError, ValueError):
            raise _detail_error(row, fact, detail) from None
        if row.cause and state.cause is None:
            state = state._replace(cause=_cause(row.cause, fact, detail))
        if row.to in self.role.leases:
            state = state._replace(lease=row.to)
        elif row.to and self.role.declared.substates:
            poll = self.role.poll_of(row.to)
            state = state._replace(poll=poll, substate="" if poll == row.to else row.to)
        elif row.to:
            state = state._replace(**{state._fields[0]: row.to})
        return state, tuple([(name, _argument(words, detail)) for name, words in row.actions])


class RoomMachine(Machine):
    """Steps a machine whose states are rooms. It checks a fact's identity, and memoizes every step.

    heeds: takes (role, fact, poll before, poll after), and returns whether a monitor needs that
        step. By default all steps are needed.
    """

    def __init__(self, role: str, profile: Profile, heeds: StepFilter | None = None) -> None:
        super().__init__(role, profile)
        self._is_monitored = heeds
        self._strict = believes_in_attempts(profile)
        # The memo is keyed by id(state), which is cheaper than hashing all fields. Interning
        # keeps each such state alive, so its id is not reused.
        self._interned: dict[Local, Local] = {}
        self._memo: dict[tuple[int, str, Any], tuple[Local, Actions, Change]] = {}

    def absent(self, incarnation: Incarnation) -> Room:
        """Return an empty room for this incarnation, in the state Absent."""
        room: Room = _new(Room, (incarnation, ABSENT))
        return room

    def step_room(self, room: Room, fact: Fact) -> tuple[Room, tuple[Action, ...]]:
        """Return the next room and the actions. If nothing has changed, it is the same object.

        Raises IllegalFact when the table forbids the fact in this state; the room is then as it
        was.
        """
        after, actions, change = self.take(room, *fact)
        whose = change.whose or fact.incarnation
        return after, tuple([Action(name, whose, argument) for name, argument in actions])

    def take(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any = None
    ) -> tuple[Room, Actions, Change]:
        """Do ``step_room`` for a fact that is given as its fields.

        Returns the next room, the actions, and a summary for the trace.
        """
        # Every fact passes here, and indexing a named tuple is faster than unpacking it.
        own = room[0]
        local = room[1]
        if incarnation is not own and incarnation != own:
            is_for_other_process = self._strict and incarnation.epoch != own.epoch
            if local.poll != "Absent" or is_for_other_process:
                next_room, whose, actions = self._take_foreign(room, kind, incarnation, detail)
                change = _change(local, next_room.local, actions, is_monitored=True)
                return next_room, actions, change._replace(whose=whose)
            # An absent room takes the identity of its first fact.
            own = incarnation
        try:
            after, actions, change = self._memo[id(local), kind, detail]
        except KeyError:
            after, actions, change = self._learn(local, kind, detail)
        if after is local:
            return room, actions, change
        return _new(Room, (own, after)), actions, change

    def remembered(self, room: Room) -> Room:
        """Clear the fields that no later step reads, so that the explorer sees fewer states.

        A Retired room still needs its cause, and which peers it contacted and which have drained.
        Profiles that ignore attempt numbers keep everything, because the next attempt inherits it.
        """
        own, local = room
        is_failed_receiver = local.poll == "Failed" and local.contacted
        if is_failed_receiver and local.arrived and self._strict:
            return Room(own, local._replace(arrived=0))
        if local.poll != "Retired" or not self._strict:
            return room
        if not (local.expected or local.arrived or local.outstanding or local.last or local.asked):
            return room
        return Room(own, local._replace(expected=0, arrived=0, outstanding=0, last=False, asked=0))

    def accepts(self, room: Room, incarnation: Incarnation) -> bool:
        """Return whether a fact for this incarnation can change a stored room, or take it over."""
        own, local = room
        if incarnation == own or not self._strict:
            return True
        is_later = incarnation.epoch == own.epoch and incarnation.attempt > own.attempt
        return is_later and local.poll in UNOWNED

    def is_ahead(self, room: Room, incarnation: Incarnation) -> bool:
        """Return whether this is a later attempt at a room whose current attempt has not ended.

        Decode may start the next attempt before prefill has cleared the last one. A step would drop
        its messages, and both sides would wait for their timeouts, so the rank keeps them for
        later.
        """
        own, local = room
        is_later = incarnation.epoch == own.epoch and incarnation.attempt > own.attempt
        return self._strict and is_later and local.poll not in UNOWNED

    def _take_foreign(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any
    ) -> tuple[Room, Incarnation, Actions]:
        """Handle a fact for another incarnation of this room.

        Returns the next room, the incarnation that the actions apply to, and the actions.
        """
        if not self._strict:
            return self._take_by_room_number(room, kind, incarnation, detail)

        own = room.incarnation
        is_later_attempt = incarnation.epoch == own.epoch and incarnation.attempt > own.attempt
        if not is_later_attempt:
            answers = self.role.stale.get(kind, ())
            actions = tuple([(name, _argument(words, detail)) for name, words in answers])
            return room, incarnation, actions

        if self.accepts(room, incarnation):
            after, actions, _ = self.take(self.absent(incarnation), kind, incarnation, detail)
            # A fact that creates no room must not erase what is known of the earlier attempt.
            if after.local.poll == "Absent":
                after = room
            return after, incarnation, actions
        if kind == "RequestOpened":
            _, actions, _ = self.take(room, "RivalOpened", own, detail)
            return room, incarnation, actions
        return room, incarnation, ()

    def _take_by_room_number(
        self, room: Room, kind: str, incarnation: Incarnation, detail: Any
    ) -> tuple[Room, Incarnation, Actions]:
        """Apply a fact to whichever request has the room, as a profile without attempts does."""
        own = room.incarnation
        if kind == "RequestOpened" and room.local.owned:
            after, actions, _ = self.take(room, "RivalOpened", own, detail)
            if any(name == "RejectRequest" for name, _ in actions):
                return room, incarnation, actions
            return Room(incarnation, after.local), own, actions
        after, actions, _ = self.take(room, kind, own, detail)
        return after, own, actions

    def _learn(self, local: Local, kind: str, detail: Any) -> tuple[Local, Actions, Change]:
        """Compute a step and memoize it. Raises IllegalFact."""
        if len(self._memo) >= MEMO_LIMIT:
            self._memo.clear()
            self._interned.clear()
        local = self._interned.setdefault(local, local)
        # The explorer restores states as copies, which miss the memo until they are interned.
        if (id(local), kind, detail) in self._memo:
            return self._memo[id(local), kind, detail]
        after, actions = self._step(local, kind, detail)
        is_monitored = self._is_monitored is None or self._is_monitored(
            self.role.name, kind, local.poll, after.poll
        )
        result = (
            self._interned.setdefault(after, after),
            actions,
            _change(local, after, actions, is_monitored),
        )
        self._memo[id(local), kind, detail] = result
        return result


def _detail_error(row: Row, fact: str, detail: Any) -> BadInput:
    """Return the error for a row whose guard or update needs a detail that its fact lacks."""
    return BadInput(f"{row.place}: this row asks for what {fact} does not tell ({detail!r})")


def _change(before: Local, after: Local, actions: Actions, is_monitored: bool) -> Change:
    names = tuple([name for name, _ in actions])
    summary = (before.poll, after.poll, before.lease, after.lease, after.cause, names)
    return Change(summary=summary, is_monitored=is_monitored)


def _cause(written: str, fact: str, detail: Any) -> str:
    """Return the cause that a row names. The word "detail" stands for the fact's own cause."""
    if written != "detail":
        return written
    if isinstance(detail, tuple):
        detail = detail[-1]
    return str(detail) if detail is not None else fact


OF_THE_FACT: Final[dict[str, Callable[[Any], Any]]] = {
    "peer": lambda detail: detail[0] if isinstance(detail, tuple) else detail,
    "other_leg": lambda detail: "decode" if detail[0] == "prefill" else "prefill",
}
"""These action arguments stand for a part of the fact's detail."""


def _argument(words: tuple[str, ...], detail: Any) -> Any:
    """Return the argument of an action: the word in its brackets, or a tuple of several."""
    values = tuple([OF_THE_FACT[word](detail) if word in OF_THE_FACT else word for word in words])
    if not values:
        return None
    return values[0] if len(values) == 1 else values


def _check_names(role: Role, guards: Mapping[str, object], updates: Mapping[str, object]) -> None:
    """Raise BadInput if a row names a guard or an update that ``words.py`` lacks."""
    # Every rank builds its machines, so the rows are searched only to name the one that is wrong.
    if role.guard_names <= guards.keys() and role.update_names <= updates.keys():
        return
    for rows in role.cells.values():
        for row in rows:
            for kind, known in (("guard", guards), ("update", updates)):
                for name in WORDS[kind](row):
                    if name not in known:
                        raise BadInput(
                            f"{row.place}: unknown {kind} {name!r}{nearest(name, known)}"
                        )
