"""Reductions: steps and state that the search leaves out because no invariant can observe the
difference.

Each has a name, by which it can be switched off, and a docstring that argues why it is sound.
``tests/quality/test_explore.py`` compares the verdicts with and without them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final

from kvpoll.sim.explorer import acts, budget
from kvpoll.sim.explorer.host import OVER, Host, Lives, Process, State, Step
from kvpoll.sim.explorer.system import Outcome
from kvpoll.sim.schedulers.prefill import TAKEN_BY_TURNS
from kvpoll.sim.simulator.detectors import ServerDetector
from kvpoll.sim.simulator.ordered import Ask
from kvpoll.spec.fault_traits import kinds_with
from kvpoll.spec.protocol import Profile
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.machine import Change, Room, RoomMachine
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.roles import Peer, Registration

REGISTERED: Final = Registration("Registered", 1)

TURN: Final = " begin_turn"
"""The suffix of the name of a pending call that begins a scheduler's turn."""

OF_PROOFS: Final = frozenset({"causes", "receipts", "relays", "contents", "unneeded", "delivered"})
"""The reductions that only the depth-first search uses, so that counterexamples are found without
them.
"""

ALL: Final = OF_PROOFS | {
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

WITH_CLOCK: Final = ALL - OF_PROOFS - {"unheeded", "counts"} | {"contents"}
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
    | {f"{timer}_timeout" for timer in ("bootstrap", "admission", "waiting", "transfer")}
)
"""The failure causes that the reduction ``causes`` merges.

Ranks, schedulers and invariants pass these causes on, and after a fault they treat all of them
alike. So where a scenario has one fault, every fault that ends a request with one of them uses
INJECTED instead, and what follows is explored once. Any other failure keeps its cause.
"""

KEEP_LINKS: Final = frozenset({"total", *kinds_with("keeps_links")})
"""Faults after which no rank exits, and none sends anything again because a link is back."""


def reuses_rooms(asks: Sequence[Ask], faults: Mapping[str, int]) -> bool:
    """May two requests of a scenario have one room?"""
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
    if profile["transfer"] == "pull":  # registering a lease sends nothing, yet its timing matters
        wanted -= {"silent", *OF_PROOFS}
    return wanted


class _Renaming:
    """A room machine whose failures have the cause INJECTED."""

    def __init__(self, machine: RoomMachine) -> None:
        self.inner = machine

    def __getattr__(self, name: str) -> Any:
        return getattr(self.inner, name)

    def take(self, room: Room, *fact: Any) -> tuple[Room, Any, Change]:
        after, orders, change = self.inner.take(room, *fact)
        if room.local.cause is None and after.local.cause in INTERCHANGEABLE:
            after = after._replace(local=after.local._replace(cause=INJECTED))
            change = change._replace(summary=(*change.summary[:4], INJECTED, change.summary[5]))
        return after, orders, change


def injected(process: Process, act: Callable[..., None], *arguments: Any) -> None:
    """Have a fault happen to a process, under the reduction ``causes``."""
    ranks = [worker.rank for worker in process.body.workers.values()]
    for rank in ranks:
        rank.machine = _Renaming(rank.machine)
    act(process, *arguments)
    for rank in ranks:
        rank.machine = rank.machine.inner


def with_injected_aborts(step: Step) -> Step:
    """A step of the router after a client has left, under the reduction ``causes``."""
    sent = [
        (cell, (request, (*command[:2], INJECTED) if command[2:] == ("client_left",) else command))
        for cell, (request, command) in step.sent
    ]
    return step._replace(sent=tuple(sent))


def with_hidden_steps(host: Host, step: Step, reductions: frozenset[str]) -> tuple[Step, list[str]]:
    """A step together with the unobservable steps that follow from it, and their names."""
    state, names = step.state, list[str]()
    if not state.soon:
        return step, names
    while "silent" in reductions and (found := _silent(host, state, step.lives)) is not None:
        state, name = found
        names.append(name)
    if "rounds" in reductions and (after := _round(host, state, step.lives)) is not state:
        names += [name for name in state.soon if name.endswith(TURN)]
        state = after
    return (step if state is step.state else Step(state, *step[1:])), names


def retire(process: Process) -> None:
    """The reduction ``retired``: of an ended and cleared room, a rank keeps only what a later step
    can read.
    """
    for worker in getattr(process.body, "workers", {}).values():
        rooms, machine = worker.rank.rooms, worker.rank.machine
        for number, room in rooms.items():
            if room.local.poll in OVER:
                rooms[number] = machine.remembered(room)


def forget_counts(process: Process) -> None:
    """The reduction ``counts``: a prefill rank that is registered forgets how many attempts that
    took, since it begins a new series the next time. It also forgets the probes that its server has
    missed, since it acts only on an answer. They also decide what its health check reports, which
    no explored invariant compares with the server's state.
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
        if memory.contents or memory.rows:
            rooms = {room for room, _ in memory.held}
            for source, pages in [*memory.contents.items()]:
                for page, placed in [*pages.items()]:
                    if placed.tag.pair[0] not in rooms:
                        del pages[page]
                if not pages:
                    del memory.contents[source]
            if len(memory.contents) > 1:
                memory.contents = dict(sorted(memory.contents.items()))
            memory.rows = {row: owner for row, owner in memory.rows.items() if owner[0][0] in rooms}


def forget_unneeded(requests: int, process: Process) -> None:
    """The reduction ``unneeded``: a decode rank that has found prefill for all requests of the
    scenario forgets its cached routes. Once none of them waits for pages either, the order of its
    free lists does not matter. No request comes twice.
    """
    for worker in getattr(process.body, "workers", {}).values():
        rank = worker.rank
        if isinstance(rank, Receiver) and len(rank.rooms) == len(rank.routes) == requests:
            for engine in rank.host.prefill:  # type: ignore[attr-defined]
                rank.finder.drop(engine.name)
            has_order = len(rank.aux.free) > 1 or len(worker.kv.free) > 1
            if has_order and all(
                own.pair in rank.held or local.poll in OVER for own, local in rank.rooms.values()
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
            for own in [
                own
                for own, ending in rank.endings.states.items()
                if ending.state in ("Sent", "Told")
            ]:
                rank.endings.forget(own)
        else:
            rank.attempts.deleted.clear()
        rank.numbers._forgotten.clear()


def tidying(reductions: frozenset[str], requests: int) -> list[Callable[[Process], None]]:
    """The functions of the given reductions that simplify a process before it is frozen."""
    known: dict[str, Callable[[Process], None]] = {
        "retired": retire,
        "counts": forget_counts,
        "contents": forget_contents,
        "delivered": forget_notices,
        "unneeded": partial(forget_unneeded, requests),
    }
    return [tidy for name, tidy in known.items() if name in reductions]


def is_receipt(before: State, outcome: Outcome, node: str, room: int) -> bool:
    """The reduction ``receipts``: a message about an ended room is delivered first if the rank only
    records it.

    Prefill may also answer it: it would do the same later, the answer can still wait on its
    channel, and it overtakes nothing (``State.closed``). Decode records acknowledgements, of which
    only the last one has an effect. Likewise, the router at once receives a response to a request
    that it has already answered.
    """
    is_quiet = (
        not outcome.events and not outcome.marks and _awaited(before) == _awaited(outcome.after[0])
    )
    return (
        is_quiet
        and (node, room) in before.closed
        and all(" > D" in cell for cell, _ in outcome.effects)
    )


def is_relayed(before: State, outcome: Outcome) -> bool:
    """The reduction ``relays``: a pipeline stage at once forwards a message that does not change
    its own state.

    That is the abort of a request that it has dropped. The later stages have dropped it too by then
    (S7), so its position among the other steps makes no difference.
    """
    is_quiet = outcome.after[0] is before and not outcome.events and not outcome.marks
    return is_quiet and all(message[0] in TAKEN_BY_TURNS for _, message in outcome.effects)


_awaited: Final = attrgetter("soon", "later", "again", "last", "timers", "calls", "writes", "ended")


def _silent(host: Host, state: State, lives: Lives) -> tuple[State, str] | None:
    """The reduction ``silent``: a process at once runs a pending call that sends and requests
    nothing, such as a turn without work. Every change that a turn would see requests another turn,
    so one that is taken early misses nothing.
    """
    for place in range(len(state.soon)):
        found = host.step(state, lives, acts.go_on, place, "soon")
        if not (found.events or found.sent or found.marks) and found.state.waits < state.waits:
            return found.state, state.soon[place]
    return None


def _round(host: Host, state: State, lives: Lives) -> State:
    """The reduction ``rounds``, which is ``silent`` for the ranks of a group.

    If all of them have a turn pending, and those turns only enter collectives, the whole round runs
    at once. No rank may be left waiting in a collective.
    """
    turns = [place for place, name in enumerate(state.soon) if name.endswith(TURN)]
    if len(turns) < 2:
        return state
    found = state
    for _ in range(3):  # a second turn may be owed, and a third
        if not any(name.endswith(TURN) for name in found.soon):
            break
        step = host.step(found, lives, acts.take_turns)
        if (
            step.sent
            or step.marks
            or not all(type(event) is CollectiveEntered for event in step.events)
        ):
            return state
        found = step.state
    return found if found.waits < state.waits and not found.is_met else state
