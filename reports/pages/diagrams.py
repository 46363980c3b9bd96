"""The state machines of the protocol as graphs, and as the Mermaid text of ``kvpoll diagram``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS

# --------------------------------------------------------------------------------------------------
# Edges: what both pictures draw
# --------------------------------------------------------------------------------------------------


class Edges(NamedTuple):
    """One machine as a graph. moves: (source, target) -> labels. stays: state -> facts that keep
    it.
    """

    states: tuple[str, ...]
    terminal: tuple[str, ...]
    moves: dict[tuple[str, str], list[str]]
    stays: dict[str, list[str]]


def edges_of(role: Role, states: tuple[str, ...]) -> Edges:
    """The graph of a role's poll or lease machine, with reachable states only.

    It includes the rows for (poll, lease) pairs that move this machine.
    """
    edges = Edges(states, role.terminal, {}, {})
    for heard, sources, row in role.lines():
        if row.end or (row.to and row.to not in states):
            continue
        for source in sources:
            other, label = "", heard
            if heard in role.leases:  # a row of a pair: the other machine's state is the reason
                is_poll = states is role.states
                source, other = (source, heard) if is_poll else (heard, source)
                label = f"{'lease' if is_poll else 'poll'} {other}"
            if source in states:
                _add(edges, source, row.to, _guarded(label, row.guards))
    reached = {states[0]}
    while more := {target for source, target in edges.moves if source in reached} - reached:
        reached |= more
    return edges._replace(
        states=tuple(state for state in states if state in reached),
        moves={pair: labels for pair, labels in edges.moves.items() if pair[0] in reached},
    )


def _add(edges: Edges, source: str, target: str, label: str) -> None:
    if target in ("", source):
        known, told = edges.stays.setdefault(source, []), label.split(" [")[0]
    else:
        known, told = edges.moves.setdefault((source, target), []), label
    if told not in known:
        known.append(told)


def _guarded(label: str, guards: Sequence[str]) -> str:
    """The label of a transition: its fact and guards. A ``timer_is_*`` guard becomes the fact's
    argument.
    """
    timers = [guard.removeprefix("timer_is_") for guard in guards if guard.startswith("timer_is_")]
    others = ", ".join(guard for guard in guards if not guard.startswith("timer_is_"))
    return label + (f"({timers[0]})" if timers else "") + (f" [{others}]" if others else "")


# --------------------------------------------------------------------------------------------------
# Mermaid
# --------------------------------------------------------------------------------------------------


def mermaid(role: Role) -> str:
    """A Mermaid state diagram: one arrow for each pair of states, its facts one below the other."""
    poll = edges_of(role, role.states)
    if not role.leases:
        return _graph(poll.states, _arrows(poll.moves))
    states = []
    arrows = []
    for name, edges in (("poll", poll), ("lease", edges_of(role, role.leases))):
        states.append({"name": name, "children": list(edges.states), "initial": edges.states[0]})
        arrows += _arrows(edges.moves, prefix=f"{name}_")
    return _graph(states, arrows)


def overview(role: Role) -> str:
    """The README's diagram: the polls that an engine sees, without guards."""
    moves = {}
    for fact, sources, row in role.lines():
        for source in sources:
            if source in POLL_NUMBERS and row.to in POLL_NUMBERS and row.to != source:
                moves[source, row.to] = ["abort, fault or timeout" if row.to == "Failed" else fact]
    return _graph([state for state in role.states if state in POLL_NUMBERS], _arrows(moves))


def _arrows(moves: Mapping[tuple[str, str], list[str]], prefix: str = "") -> list[dict[str, str]]:
    return [
        {
            "trigger": "step",
            "source": prefix + source,
            "dest": prefix + target,
            "label": "<br/>".join(labels),
        }
        for (source, target), labels in moves.items()
    ]


def _graph(states: Sequence[Any], arrows: Sequence[Any]) -> str:
    """Have transitions write a diagram. A state is a name, or a machine with ``children``."""
    # The other pages that use this module need no transitions.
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
