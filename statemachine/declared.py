"""Implements the guards, updates and timers that a defect declares (``spec/declarations.py``).

A room keeps each variable as a pair of its name and value, and leaves out those that are 0. So
equal states are equal tuples, whichever defects a profile has. A flag is a counter that stops at 1.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from kvpoll.spec.declarations import Declarations
from kvpoll.statemachine.states import Local, Variables
from kvpoll.statemachine.words import Guards, Updates, timer_is


def guards_of(declared: Declarations) -> Guards[Local]:
    """Return the guards of these declarations, by name."""
    guards: Guards[Local] = {f"timer_is_{name}": timer_is(name) for name in declared.timers}
    for name in (*declared.flags, *declared.counters, *declared.sets):
        guards[name] = partial(_is_present, name)
    for name, limit in declared.counters.items():
        guards[f"{name}_left"] = partial(_is_below, name, limit)
    for name in declared.sets:
        guards[f"all_{name}"] = partial(has_all_peers, name)
        guards[f"in_{name}"] = partial(_has_sender, name)
    return guards


def updates_of(declared: Declarations) -> Updates[Local]:
    """Return the updates of these declarations, by name."""
    updates: Updates[Local] = {}
    for name in (*declared.flags, *declared.counters, *declared.sets):
        updates[f"clear_{name}"] = partial(_clear, name)
    for name in declared.flags:
        updates[f"set_{name}"] = partial(_count, name, 1)
    for name, limit in declared.counters.items():
        updates[f"count_{name}"] = partial(_count, name, limit)
    for name in declared.sets:
        updates[f"note_{name}"] = partial(_note_sender, name)
    return updates


def running_timers(declared: Declarations, state: Local) -> list[str]:
    """Return the timers whose ``during`` includes a room's poll, substate or lease."""
    names = {state.poll, state.substate, state.lease}
    return [name for name, timer in declared.timers.items() if not names.isdisjoint(timer.during)]


def value_of(variables: Variables, name: str) -> int:
    """Return a count, or the mask of a set."""
    return dict(variables).get(name, 0)


def has_all_peers(name: str, state: Local, *_: object) -> bool:
    """Return whether a set has every route of a receiver, or every destination of a sender."""
    peers = state.contacted or state.arrived
    return peers != 0 and value_of(state.sets, name) & peers == peers


def _is_present(name: str, state: Local, *_: object) -> bool:
    return any(known == name for known, _value in (*state.counts, *state.sets))


def _is_below(name: str, limit: int, state: Local, *_: object) -> bool:
    return value_of(state.counts, name) < limit


def _has_sender(name: str, state: Local, detail: Any, _profile: object) -> bool:
    return bool(value_of(state.sets, name) & _mask_of_sender(detail))


def _mask_of_sender(detail: Any) -> int:
    index: int = detail[0] if isinstance(detail, tuple) else detail
    return 1 << index


def _count(name: str, limit: int, state: Local, _detail: object) -> Local:
    count = min(limit, value_of(state.counts, name) + 1)
    return state._replace(counts=_with(state.counts, name, count))


def _note_sender(name: str, state: Local, detail: Any) -> Local:
    mask = value_of(state.sets, name) | _mask_of_sender(detail)
    return state._replace(sets=_with(state.sets, name, mask))


def _clear(name: str, state: Local, _detail: object) -> Local:
    return state._replace(counts=_without(state.counts, name), sets=_without(state.sets, name))


def _with(variables: Variables, name: str, value: int) -> Variables:
    # The names differ, so no values are compared. They may be symbolic.
    return tuple(sorted((*_without(variables, name), (name, value))))


def _without(variables: Variables, name: str) -> Variables:
    return tuple([variable for variable in variables if variable[0] != name])
