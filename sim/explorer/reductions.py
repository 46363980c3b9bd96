"""Steps that are left out of the search because nobody can tell the difference.

Each has a name, by which it can be switched off, and an argument in its docstring. ``tests/quality/test_explore.py``
compares the verdicts with and without them.
"""

from __future__ import annotations

from typing import Final

from kvpoll.sim.detectors import ServerDetector
from kvpoll.sim.explorer import acts
from kvpoll.sim.explorer.host import Host, Lives, Process, State, Step
from kvpoll.spec.trace import CollectiveEntered
from kvpoll.statemachine.ranks.sender import Sender
from kvpoll.statemachine.roles import Peer, Registration

REGISTERED: Final = Registration("Registered", 1)

TURN: Final = " begin_turn"
"""How the continuation of a scheduler's loop is named."""

ALL: Final = frozenset(
    {"silent", "rounds", "commands", "answered", "unheeded", "steps", "statuses", "repeats", "retired", "counts"}
)


def settle(host: Host, step: Step, reductions: frozenset[str]) -> tuple[Step, list[str]]:
    """What comes of a step, with all that follows from it and that nobody could see, and the names of that."""
    state, names = step.state, list[str]()
    while "silent" in reductions and (found := _silent(host, state, step.lives)) is not None:
        state, name = found
        names.append(name)
    if "rounds" in reductions and (after := _round(host, state, step.lives)) is not state:
        names += [name for name in state.soon if name.endswith(TURN)]
        state = after
    return step._replace(state=state), names


def retire(process: Process) -> None:
    """retired: of a room that is over and cleared its rank keeps what some later step can read."""
    for rank in getattr(process.body, "ranks", {}).values():
        for number, room in rank.rooms.items():
            rank.rooms[number] = rank.machine.remembered(room)


def forget_counts(process: Process) -> None:
    """counts: a counter that no later step reads is reset. These are the attempts of a rank that is registered, which
    begins a new series if it registers again, and the missed probes of a server whose loss nobody acts on.
    """
    for rank in getattr(process.body, "ranks", {}).values():
        if isinstance(rank, Sender) and rank.registrar.state == "Registered":
            rank.registrar.registration = REGISTERED
    for detector in getattr(process.body, "detectors", ()):
        if isinstance(detector, ServerDetector) and detector.state.misses and detector._on_lost is None:
            detector.state = Peer("Alive", detector.state.epoch)


TIDYING: Final = {"retired": retire, "counts": forget_counts}
"""The reductions that change a process before it is frozen."""


def _silent(host: Host, state: State, lives: Lives) -> tuple[State, str] | None:
    """silent: a process goes on at once with what tells nobody anything and asks for nothing, as a turn does that finds
    nothing to do. Whoever changes something that a turn would see asks for another turn, so one that is taken early
    misses nothing.
    """
    for place in range(len(state.soon)):
        found = host.step(state, lives, acts.go_on, place, "soon")
        if not (found.events or found.sent or found.marks) and found.state.waits < state.waits:
            return found.state, state.soon[place]
    return None


def _round(host: Host, state: State, lives: Lives) -> State:
    """rounds: the same for ranks of a group. When all of them owe a turn, and all that comes of it is that they met in
    their collectives, the round is over at once. Nobody may be left waiting in a collective.
    """
    turns = [place for place, name in enumerate(state.soon) if name.endswith(TURN)]
    if len(turns) < 2:
        return state
    found = state
    for _ in range(3):  # a second turn may be owed, and a third
        if not any(name.endswith(TURN) for name in found.soon):
            break
        step = host.step(found, lives, acts.take_turns)
        if step.sent or step.marks or not all(type(event) is CollectiveEntered for event in step.events):
            return state
        found = step.state
    return found if found.waits < state.waits and not found.is_met else state
