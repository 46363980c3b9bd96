"""Reductions: steps and state that the search leaves out because no invariant can observe them.

Each has a name, by which it can be switched off, and a docstring that argues why it is sound. Those
that concern the delivery of messages are in ``moves.py``. ``tests/verification/test_explore.py``
compares the verdicts with and without them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from operator import attrgetter
from typing import Any, Final

from kvpoll.sim.explorer import acts, budget
from kvpoll.sim.explorer.host import Host, Members, Step
from kvpoll.sim.explorer.process import FINAL_POLLS, Process, State
from kvpoll.sim.explorer.system import ARROW, Outcome
from kvpoll.sim.schedulers.prefill import TAKEN_BY_TURNS
from kvpoll.sim.simulator.detectors import ServerDetector
from kvpoll.sim.simulator.ordered import Ask
from kvpoll.spec.declared_rows import MESSAGE_FACTS
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.protocol import Profile
from kvpoll.spec.tables import Role
from kvpoll.spec.timers import limiting
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.machine import Change, Room, RoomMachine
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.states import Peer, Registration

REGISTERED: Final = Registration("Registered", 1)

DEPTH_FIRST_ONLY: Final = frozenset(
    {"causes", "receipts", "relays", "contents", "unneeded", "delivered"}
)
"""The reductions that only the depth-first search uses, so that counterexamples are found without
them.
"""

ALL: Final = DEPTH_FIRST_ONLY | {
    "silent",
    "rounds",
    "commands",
    "answered",
    "unheeded",
    "steps",
    "statuses",
    "repeats",
    "retired",
    "counts",
}

WITH_CLOCK: Final = (ALL - DEPTH_FIRST_ONLY - {"unheeded", "counts"}) | {"contents"}
"""The reductions that are still sound where a message can outlive a tombstone."""

INJECTED: Final = "injected"
INTERCHANGEABLE: Final = frozenset(
    {
        "prefill_abort",
        "decode_abort",
        "abort_storm",
        "stage_abort",
        "client_left",
        "allocation_failed",
    }
    | {f"{timer}_timeout" for timer in limiting("request")}
)
"""The failure causes that the reduction ``causes`` merges.

Ranks, schedulers and invariants pass these causes on, and after a fault they treat all of them
alike. So where a scenario has one fault, every fault that ends a request with one of them uses
INJECTED instead, and what follows is explored once. Any other failure keeps its cause.
"""

KEEP_LINKS: Final = frozenset({"total", *kinds_with("keeps_links")})
"""Faults after which no rank exits, and none sends anything again because a link is back."""


def reuses_rooms(asks: Sequence[Ask], faults: Mapping[str, int]) -> bool:
    """Return whether two requests of a scenario may have the same room."""
    return len({ask.room for ask in asks}) < len(asks) or faults.get("room_reuse", 0) > 0


def applicable(
    wanted: frozenset[str], profile: Profile, asks: Sequence[Ask], faults: Mapping[str, int]
) -> frozenset[str]:
    """The reductions in ``wanted`` that are sound for this scenario and profile."""
    if reuses_rooms(asks, faults):
        wanted -= {"unheeded", "contents", "receipts", "relays", "unneeded", "delivered"}
    if dict(budget.budget(faults))["total"] != 1:
        wanted -= {"causes"}
    if profile.defects or not KEEP_LINKS.issuperset(faults):
        wanted -= {"receipts", "relays", "unneeded", "delivered"}
    for role in profile.roles.values():
        if role.declared:
            # A variable can tell a repeat from the first message, and change in an ended room.
            wanted -= {"unheeded", "retired"}
            wanted -= {"repeats"} if _counts_messages(role) else set()
    if profile["transfer"] == "pull":
        # Registering a lease sends nothing, and yet its timing matters.
        wanted -= {"silent", *DEPTH_FIRST_ONLY}
    return wanted


def _counts_messages(role: Role) -> bool:
    """Return whether the same message can change a declared variable or substate again."""
    return any(
        row.defect and (row.updates or row.to)
        for (_, fact), rows in role.cells.items()
        if fact in role.declared.facts or (role.name, fact) in MESSAGE_FACTS
        for row in rows
    )


class _InjectingMachine:
    """A room machine whose failures have the cause INJECTED."""

    def __init__(self, machine: RoomMachine) -> None:
        self.inner = machine

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def take(self, room: Room, *fact: Any) -> tuple[Room, Any, Change]:
        after, actions, change = self.inner.take(room, *fact)
        if room.local.cause is None and after.local.cause in INTERCHANGEABLE:
            after = after._replace(local=after.local._replace(cause=INJECTED))
            polls_and_leases = change.summary[:4]
            action_names = change.summary[5]
            change = change._replace(summary=(*polls_and_leases, INJECTED, action_names))
        return after, actions, change


def injected(process: Process, act: Callable[..., None], *arguments: Any) -> None:
    """Have a fault happen to a process, under the reduction ``causes``."""
    ranks = [worker.rank for worker in process.body.workers.values()]
    for rank in ranks:
        rank.machine = _InjectingMachine(rank.machine)
    act(process, *arguments)
    for rank in ranks:
        rank.machine = rank.machine.inner


def with_injected_aborts(step: Step) -> Step:
    """A step of the router after a client has left, under the reduction ``causes``."""
    sent = []
    for channel, (request, command) in step.sent:
        if command[2:] == ("client_left",):  # An abort has its cause as the third field.
            command = (*command[:2], INJECTED)
        sent.append((channel, (request, command)))
    return step._replace(sent=tuple(sent))


def with_hidden_steps(host: Host, step: Step, reductions: frozenset[str]) -> tuple[Step, list[str]]:
    """Extend a step by the unobservable steps that follow from it. Also returns their names."""
    state = step.state
    names: list[str] = []
    if not state.soon:
        return step, names
    if "silent" in reductions:
        while (silent := _silent(host, state, step.members)) is not None:
            state, name = silent
            names.append(name)
    if "rounds" in reductions:
        after = _round(host, state, step.members)
        if after is not state:
            names += state.turns
            state = after
    if state is not step.state:
        step = Step(state, step.members, step.sent, step.events, step.marks)
    return step, names


def retire(process: Process) -> None:
    """The reduction ``retired``: of an ended and cleared room, a rank keeps only what a later step
    can read.
    """
    for worker in getattr(process.body, "workers", {}).values():
        rooms = worker.rank.rooms
        machine = worker.rank.machine
        for number, room in rooms.items():
            if room.local.poll in FINAL_POLLS:
                rooms[number] = machine.remembered(room)


def forget_counts(process: Process) -> None:
    """The reduction ``counts``: a prefill rank forgets two counters.

    Once it is registered, it forgets how many attempts that took, since it begins a new series the
    next time. It also forgets the probes that its server has missed, since it acts only on an
    answer. Those decide what its health check reports, but no explored invariant compares that with
    the server's state.
    """
    for worker in getattr(process.body, "workers", {}).values():
        if isinstance(worker.rank, Sender) and worker.rank.registrar.state == "Registered":
            worker.rank.registrar.registration = REGISTERED
    for detector in getattr(process.body, "detectors", ()):
        if isinstance(detector, ServerDetector) and isinstance(detector.rank, Sender):
            watch = detector.watch
            if watch.state.misses:
                watch.state = Peer("Alive", watch.state.epoch)


def forget_contents(process: Process) -> None:
    """The reduction ``contents``: data of a request that holds no pages on this rank is erased from
    pages and aux rows.

    To any other request, stale and empty memory are equally wrong data (S5). This needs a distinct
    room for each request, so that the stale data cannot be mistaken for another request's.
    """
    for worker in getattr(process.body, "workers", {}).values():
        memory = worker.kv
        if not memory.contents and not memory.rows:
            continue
        rooms = {room for room, _ in memory.held}
        for source, pages in list(memory.contents.items()):
            for page, placed in list(pages.items()):
                if placed.tag.pair[0] not in rooms:
                    del pages[page]
            if not pages:
                del memory.contents[source]
        if len(memory.contents) > 1:
            # The freezer keeps the order of string keys, which here only shows who wrote first.
            memory.contents = dict(sorted(memory.contents.items()))
        memory.rows = {row: owner for row, owner in memory.rows.items() if owner[0][0] in rooms}


def forget_unneeded(requests: int, process: Process) -> None:
    """The reduction ``unneeded``: decode forgets what only a further request could use.

    Once it has found prefill for all requests of the scenario, that is its cached routes. Once none
    waits for pages either, it is also the order of its free lists. No request comes twice.
    """
    for worker in getattr(process.body, "workers", {}).values():
        rank = worker.rank
        if isinstance(rank, Receiver) and len(rank.rooms) == len(rank.routes) == requests:
            for engine in rank.host.prefill:  # type: ignore[attr-defined]
                rank.finder.drop(engine.name)
            has_order = len(rank.aux.free) > 1 or len(worker.kv.free) > 1
            if has_order and all(
                own.pair in rank.held or local.poll in FINAL_POLLS
                for own, local in rank.rooms.values()
            ):
                rank.aux.free.sort()
                worker.kv.free.sort()


def forget_notices(process: Process) -> None:
    """The reduction ``delivered``: ranks forget who has answered an abort, and how a deleted room
    had ended.

    Without a clock, a tombstone expires only when nothing is in flight. If no message is lost and
    no room is reused, every abort has been answered by then, and no message about the room follows.
    """
    for worker in getattr(process.body, "workers", {}).values():
        rank = worker.rank
        if isinstance(rank, Receiver):
            for own, ending in list(rank.endings.states.items()):
                if ending.state in ("Sent", "Told"):
                    rank.endings.forget(own)
        else:
            rank.attempts.deleted.clear()
        rank.numbers._forgotten.clear()


def simplifiers(reductions: frozenset[str], requests: int) -> list[Callable[[Process], None]]:
    """The functions of the given reductions that simplify a process before it is frozen."""
    known: dict[str, Callable[[Process], None]] = {
        "retired": retire,
        "counts": forget_counts,
        "contents": forget_contents,
        "delivered": forget_notices,
        "unneeded": partial(forget_unneeded, requests),
    }
    return [simplify for name, simplify in known.items() if name in reductions]


def is_receipt(before: State, outcome: Outcome, node: str, room: int) -> bool:
    """The reduction ``receipts``: a message about an ended room is delivered first if the rank only
    records it.

    Prefill may also answer it: it would do the same later, the answer can still wait on its
    channel, and it overtakes nothing (``State.closed``). Decode records acknowledgements, of which
    only the last one has an effect. Likewise, the router at once receives a response to a request
    that it has already answered.
    """
    if outcome.events or outcome.marks or (node, room) not in before.closed:
        return False
    if _awaited(before) != _awaited(outcome.after[0]):
        return False
    return all(_is_channel_to_decode(cell) for cell, _ in outcome.effects)


@cache
def _is_channel_to_decode(cell: str) -> bool:
    _, arrow, receiver = cell.partition(ARROW)
    return bool(arrow) and receiver != "R" and NodeName.parse(receiver).is_decode


def is_relayed(before: State, outcome: Outcome) -> bool:
    """The reduction ``relays``: a pipeline stage at once forwards a message that does not change
    its own state.

    That is the abort of a request that it has dropped. The later stages have dropped it too by then
    (S7), so its position among the other steps makes no difference.
    """
    is_quiet = outcome.after[0] is before and not outcome.events and not outcome.marks
    return is_quiet and all(message[0] in TAKEN_BY_TURNS for _, message in outcome.effects)


_awaited: Final = attrgetter("soon", "later", "again", "last", "timers", "calls", "writes", "ended")


def _silent(host: Host, state: State, members: Members) -> tuple[State, str] | None:
    """The reduction ``silent``: at once run a pending call that sends and requests nothing.

    An example is a turn without work. Every change that a turn would see requests another turn, so
    one that is taken early misses nothing. Returns the next state and the call's name, or None.
    """
    for index, name in enumerate(state.soon):
        step = host.step(state, members, acts.run_pending, index, "soon")
        is_observable = step.events or step.sent or step.marks
        if not is_observable and step.state.waits < state.waits:
            return step.state, name
    return None


def _round(host: Host, state: State, members: Members) -> State:
    """The reduction ``rounds``, which is ``silent`` for the ranks of a group.

    If all of them have a turn pending, and those turns only enter collectives, the whole round runs
    at once. No rank may be left waiting in a collective.
    """
    if len(state.turns) < 2:
        return state
    after = state
    for _ in range(3):  # A turn may request a second one, and that a third.
        if not after.turns:
            break
        step = host.step(after, members, acts.take_turns)
        if step.sent or step.marks:
            return state
        if not all(type(event) is CollectiveEntered for event in step.events):
            return state
        after = step.state
    is_complete = after.waits < state.waits and not after.is_in_collective
    return after if is_complete else state
