"""The state machines of the protocol as graphs, and as the Mermaid text of ``kvpoll diagram``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS

TIMER_GUARD: Final = "timer_is_"

Moves = dict[tuple[str, str], list[str]]
"""The labels of the transitions from one state to another."""


class Edges(NamedTuple):
    """One machine as a graph. stays: by state, the facts that it handles without leaving."""

    states: tuple[str, ...]
    terminal: tuple[str, ...]
    moves: Moves
    stays: dict[str, list[str]]


def edges_of(role: Role, states: tuple[str, ...]) -> Edges:
    """Return the graph of one of a role's machines, with the reachable states only.

    states: ``role.states`` for its poll with any substates, or ``role.leases``.
    """
    is_poll = states is role.states
    if is_poll:
        states = (*states, *role.declared.substates)
    edges = Edges(states, role.terminal, moves={}, stays={})
    for trigger, sources, row in role.lines():
        moves_other_machine = row.to and row.to not in states
        if row.end or moves_other_machine:
            continue
        for source in sources:
            # A row for a (poll, lease) pair has the lease in place of a fact. Each machine then
            # moves because of the other's state.
            if trigger not in role.leases:
                _add(edges, source, row.to, trigger, row.guards)
            elif is_poll:
                _add(edges, source, row.to, f"lease {trigger}", row.guards)
            else:
                _add(edges, trigger, row.to, f"poll {source}", row.guards)
    return _reachable_part(edges)


def _add(edges: Edges, source: str, target: str, trigger: str, guards: Sequence[str]) -> None:
    if source not in edges.states:
        return
    # A timer's guard reads better as the argument of its fact.
    timers = [guard.removeprefix(TIMER_GUARD) for guard in guards if guard.startswith(TIMER_GUARD)]
    other_guards = [guard for guard in guards if not guard.startswith(TIMER_GUARD)]
    label = f"{trigger}({timers[0]})" if timers else trigger
    if target in ("", source):
        labels = edges.stays.setdefault(source, [])
    else:
        labels = edges.moves.setdefault((source, target), [])
        if other_guards:
            label += f" [{', '.join(other_guards)}]"
    if label not in labels:
        labels.append(label)


def _reachable_part(edges: Edges) -> Edges:
    reached = {edges.states[0]}
    while new := {target for source, target in edges.moves if source in reached} - reached:
        reached |= new
    return edges._replace(
        states=tuple(state for state in edges.states if state in reached),
        moves={
            (source, target): labels
            for (source, target), labels in edges.moves.items()
            if source in reached
        },
    )


# -- Mermaid


def mermaid(role: Role) -> str:
    """Return a state diagram with one arrow for each pair of states, labelled with its facts."""
    poll = edges_of(role, role.states)
    if not role.leases:
        return _draw(poll.states, _arrows(poll.moves))
    machines = []
    arrows = []
    for name, edges in (("poll", poll), ("lease", edges_of(role, role.leases))):
        machines.append({"name": name, "children": list(edges.states), "initial": edges.states[0]})
        arrows += _arrows(edges.moves, prefix=f"{name}_")
    return _draw(machines, arrows)


def overview(role: Role) -> str:
    """Return the README's diagram: the polls that an engine sees, without guards."""
    moves = {}
    for fact, sources, row in role.lines():
        for source in sources:
            if source in POLL_NUMBERS and row.to in POLL_NUMBERS and row.to != source:
                moves[source, row.to] = ["abort, fault or timeout" if row.to == "Failed" else fact]
    return _draw([state for state in role.states if state in POLL_NUMBERS], _arrows(moves))


def _arrows(moves: Moves, prefix: str = "") -> list[dict[str, str]]:
    """Return the moves in the form that the library transitions takes."""
    return [
        {
            "trigger": "step",
            "source": prefix + source,
            "dest": prefix + target,
            "label": "<br/>".join(labels),
        }
        for (source, target), labels in moves.items()
    ]


def _draw(states: Sequence[Any], arrows: Sequence[Mapping[str, str]]) -> str:
    """Have transitions write a diagram. A state is a name, or a machine with ``children``."""
    # Imported here, because ``edges_of`` works without the library.
    from transitions.extensions import GraphMachine, HierarchicalGraphMachine

    is_nested = not isinstance(states[0], str)
    machine_class: Any = HierarchicalGraphMachine if is_nested else GraphMachine
    machine = machine_class(
        states=list(states),
        transitions=arrows,
        initial=states[0]["name"] if is_nested else states[0],
        auto_transitions=False,
        graph_engine="mermaid",
    )
    text = machine.get_graph().draw(None)
    # Mermaid rejects a title after a comment, and the library's colours ignore the page's theme.
    lines = text[text.index("stateDiagram") :].splitlines()
    kept = [line for line in lines if line.strip() and line.split()[0] not in ("classDef", "Class")]
    return "\n".join(kept) + "\n"
