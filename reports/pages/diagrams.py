"""The machines of the protocol as pictures, and the page that shows them with all defects.

``python -m kvpoll.reports.pages.diagrams`` rewrites docs/protocol.md and docs/diagrams/; a test
fails when they are stale. The page does not repeat the rows of ``spec/protocol.toml``.

The ``GraphMachine`` of transitions writes the Mermaid diagrams.

The SVG is drawn here, with plain rectangles and lines, because no pure Python library lays out
labelled edges. States are placed in one column in the order of the spec; every label is on the line
that leaves its state; all lines into one state share one vertical trunk, in one colour, with one
arrow head. So labels cannot overlap, whatever the table contains, and the same table gives the same
bytes on every machine.
"""

from __future__ import annotations

import itertools
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from xml.sax.saxutils import escape

from kvpoll.reports.drawing import style
from kvpoll.reports.pages import exemptions
from kvpoll.reports.pages.invariant_names import named
from kvpoll.spec import event_list
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol, load
from kvpoll.spec.tables import Role
from kvpoll.spec.vocabulary import POLL_NUMBERS

HOUSE: Final = Path(__file__).resolve().parents[2]
COMMAND: Final = "python -m kvpoll.reports.pages.diagrams"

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


# --------------------------------------------------------------------------------------------------
# SVG
# --------------------------------------------------------------------------------------------------

MONO: Final = "ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace"
SANS: Final = "'DejaVu Sans', Verdana, Helvetica, Arial, sans-serif"
LABEL_PX: Final = 10
STAY_PX: Final = 9
# a monospaced letter is at most this much of its size wide, in every font named above
ADVANCE: Final = 0.61
LINE_PX: Final = 13
LABEL_CHARS: Final = 42
BOX_PX: Final = 150
LANE_PX: Final = 13
GAP_PX: Final = 14
MARGIN_PX: Final = 24
TOP_PX: Final = 78
HEAD_PX: Final = 36
LABEL_AREA_PX: Final = round(LABEL_CHARS * LABEL_PX * ADVANCE) + 18

LINES: Final = {
    "Failed": style.VERMILLION,
    "Success": style.GREEN,
    "Transferring": style.BLUE,
    "WaitingForInput": "#2A86BF",
    "Bootstrapping": "#9A8700",
}
"""Trunk colours of the polls: those of the figures, darker where a thin line would be hard
to see.
"""

OTHER_LINES: Final = (
    style.PURPLE,
    "#B87A00",
    style.QUIET,
    style.BLUE,
    style.GREEN,
    style.VERMILLION,
)


class Placed(NamedTuple):
    """A state in the column, in pixels: top and height of its box, where lines arrive, where each
    leaves.
    """

    top: int
    height: int
    port: int
    exits: dict[str, int]


def svg(role: Role, profile: str) -> str:
    """The role's machine, and its lease beside it, as SVG text. The same input gives the same
    bytes.
    """
    panels = [("poll" if role.leases else "", edges_of(role, role.states))]
    if role.leases:
        panels.append(("lease", edges_of(role, role.leases)))
    parts: list[str] = []
    left, bottom = MARGIN_PX, 0
    for heading, edges in panels:
        placed = _place(edges)
        parts += _panel(left, heading, edges, placed)
        left += _panel_width(edges) + MARGIN_PX
        bottom = max(bottom, *(state.top + state.height for state in placed.values()))
    title = _text(MARGIN_PX, 26, role.title, 14, style.INK, SANS, "bold")
    under = _text(MARGIN_PX, 42, f"profile {profile}", 10, style.QUIET, SANS)
    width = max(left, 2 * MARGIN_PX + 10 * len(role.title))
    return _document(width, bottom + MARGIN_PX, role.title, [title, under, *parts])


def _document(width: int, height: int, title: str, parts: Sequence[str]) -> str:
    size = f'width="{width}" height="{height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {width} {height}"'
    paper = f'<rect {size} fill="{style.PAPER}"/>'
    return "\n".join(
        [f'{head} role="img">', f"<title>{escape(title)}</title>", paper, *parts, "</svg>", ""]
    )


def _panel_width(edges: Edges) -> int:
    return BOX_PX + LABEL_AREA_PX + LANE_PX * (len(_targets(edges)) + 1)


def _targets(edges: Edges) -> list[str]:
    return [state for state in edges.states if any(target == state for _, target in edges.moves)]


def _place(edges: Edges) -> dict[str, Placed]:
    """Lay out the states from top to bottom. Each box is tall enough for its outgoing labels and
    "stays on" facts.
    """
    placed = {}
    top = TOP_PX
    for state in edges.states:
        y = top + HEAD_PX
        exits = {}
        for (source, target), labels in edges.moves.items():
            if source == state:
                y += LINE_PX * len(_wrapped(labels)) + 6
                exits[target] = y
        stays = len(edges.stays.get(state, []))
        inside = HEAD_PX + (LINE_PX * (stays + 1) if stays else 0)
        height = max(y - top, inside) + 8
        placed[state] = Placed(top, height, top + 16, exits)
        top += height + GAP_PX
    return placed


def _wrapped(labels: Sequence[str]) -> list[str]:
    return [
        line
        for label in labels
        for line in textwrap.wrap(label, LABEL_CHARS, subsequent_indent="    ")
    ]


def _panel(left: int, heading: str, edges: Edges, placed: Mapping[str, Placed]) -> Iterator[str]:
    if heading:
        yield _text(left, TOP_PX - 14, heading, 12, style.QUIET, SANS, "bold")
    lanes = _lanes(left, edges, placed)
    for target, colour in _colours(edges).items():
        yield from _trunk(left + BOX_PX, lanes[target], target, colour, placed)
    for state in edges.states:
        yield from _box(left, state, edges, placed[state])
        yield from _labels(left + BOX_PX + 10, state, edges, placed[state])


def _colours(edges: Edges) -> dict[str, str]:
    """One colour a trunk: the poll's own, else the next that is free."""
    others = itertools.cycle(OTHER_LINES)
    return {target: LINES.get(target) or next(others) for target in _targets(edges)}


def _lanes(left: int, edges: Edges, placed: Mapping[str, Placed]) -> dict[str, int]:
    """x of each trunk; short trunks stand inside long ones, so that fewer lines cross."""

    def length(target: str) -> int:
        ends = [*_joins(target, placed), placed[target].port]
        return max(ends) - min(ends)

    first = left + BOX_PX + LABEL_AREA_PX
    inside_out = sorted(
        _targets(edges), key=lambda target: (length(target), edges.states.index(target))
    )
    return {target: first + LANE_PX * number for number, target in enumerate(inside_out)}


def _joins(target: str, placed: Mapping[str, Placed]) -> list[int]:
    return [state.exits[target] for state in placed.values() if target in state.exits]


def _trunk(
    right: int, x: int, target: str, colour: str, placed: Mapping[str, Placed]
) -> Iterator[str]:
    """Every line into ``target``: from its source to the trunk, along it, and one arrow into the
    box.
    """
    port, joins = placed[target].port, _joins(target, placed)
    pen = f'stroke="{colour}" stroke-width="1.6" fill="none"'
    yield f'<path d="M{x} {min(port, *joins)}V{max(port, *joins)}M{x} {port}H{right + 7}" {pen}/>'
    yield f'<path d="M{right} {port}l9 -4.5v9z" fill="{colour}"/>'
    for y in joins:
        yield (
            f'<path d="M{right} {y}H{x}" {pen}/><circle cx="{x}" cy="{y}" r="2.6" fill="{colour}"/>'
        )


def _box(left: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    look = style.POLL_LOOKS.get(state) or style.LEASE_LOOKS.get(state)
    fill, ink = (look.fill, look.text) if look else (style.BAND, style.INK)
    frame = f'x="{left}" y="{placed.top}" width="{BOX_PX}" rx="5"'
    yield f'<rect {frame} height="{placed.height}" fill="{style.BAND}" stroke="{style.QUIET}"/>'
    yield f'<rect {frame} height="{HEAD_PX - 4}" fill="{fill}" stroke="{style.QUIET}"/>'
    if state in edges.terminal:
        inner = (
            f'x="{left + 3}" y="{placed.top + 3}" width="{BOX_PX - 6}" height="{HEAD_PX - 10}" '
            'rx="3"'
        )
        yield f'<rect {inner} fill="none" stroke="{ink}"/>'
    if state == edges.states[0]:
        y = placed.top + (HEAD_PX - 4) // 2
        yield f'<circle cx="{left - 12}" cy="{y}" r="5" fill="{style.INK}"/>'
        yield f'<path d="M{left - 8} {y}H{left}" stroke="{style.INK}" stroke-width="1.6"/>'
    number = f" {POLL_NUMBERS[state]}" if state in POLL_NUMBERS else ""
    yield _text(left + 9, placed.top + 21, state + number, 11, ink, SANS, "bold")
    for line, fact in enumerate(["stays on", *edges.stays[state]] if state in edges.stays else []):
        y = placed.top + HEAD_PX + 8 + LINE_PX * line
        yield _text(left + 9, y, fact, STAY_PX, style.QUIET, MONO if line else SANS)


def _labels(x: int, state: str, edges: Edges, placed: Placed) -> Iterator[str]:
    for target, y in placed.exits.items():
        lines = _wrapped(edges.moves[state, target])
        for number, line in enumerate(lines):
            indent = (len(line) - len(line.lstrip())) * LABEL_PX * ADVANCE
            above = LINE_PX * (len(lines) - number - 1) + 5
            yield _text(round(x + indent), y - above, line.lstrip(), LABEL_PX, style.INK, MONO)


def _text(
    x: int, y: int, text: str, size: int, colour: str, family: str, weight: str = "normal"
) -> str:
    font = f'font-family="{family}" font-size="{size}" font-weight="{weight}"'
    return f'<text x="{x}" y="{y}" {font} fill="{colour}">{escape(text)}</text>'


# --------------------------------------------------------------------------------------------------
# The page
# --------------------------------------------------------------------------------------------------

PREFACE: Final = f"""# Protocol reference

<!-- Generated from spec/ by `{COMMAND}`; edit the files there and run it again. -->

[spec/protocol.toml](../spec/protocol.toml) defines the transitions. This page lists the
[invariants](#invariants) and the known [defects](#defects), and draws the [state
machines](#machines). The [glossary](glossary.md) explains the terms."""

LEGEND: Final = """A box is a state, and its number is the KVPoll value. A double frame marks a
terminal state, and a dot the initial one. Each transition is labelled with the facts that trigger
it, with guards in brackets. Transitions into the same state share a color. Facts listed under
"stays on" are handled without leaving the state."""

DEFECTS: Final = """A defect is a diff of the protocol, stored in [spec/defects](../spec/defects). A
[profile](races.md#profiles) is a list of defects, and `kvpoll run NAME --defect DEFECT` adds one to
a run. Some defects violate an invariant only in combination with others, because the reference
protocol has several safeguards."""


def page(protocol: Protocol) -> str:
    """docs/protocol.md as text."""
    roles = protocol.profile(REFERENCE).roles.values()
    machines = (
        f"### {role.name}\n\n{role.title[:1].upper()}{role.title[1:]}.\n\n"
        f"![State diagram](diagrams/{role.name}.svg)\n\n[Mermaid source](diagrams/{role.name}.mmd)"
        for role in roles
    )
    defects = [
        (
            f"[{defect.name}](../spec/defects/{defect.name}.toml)",
            defect.title,
            ", ".join(defect.breaks),
            defect.source,
        )
        for defect in protocol.defects.values()
    ]
    invariants = [(name, each.klass, each.sentence) for name, each in INVARIANTS.items()]
    parts = [
        PREFACE,
        "## Invariants",
        "A *room* is the number of a request, an *epoch* identifies one run of a process, and an "
        "*incarnation* is one attempt to use a room in one epoch. "
        "For the cases that a check lets pass, see [Exemptions](exemptions.md).",
        markdown(("invariant", "class", "what must hold"), invariants),
        "## Defects",
        DEFECTS,
        markdown(("defect", "what happens", "violates", "source"), defects),
        "## Machines",
        LEGEND,
        *machines,
    ]
    return named("\n\n".join(parts)) + "\n"


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A Markdown table. Cells may hold any text without line breaks."""
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join(
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    )


def documents(protocol: Protocol) -> dict[str, str]:
    """Every generated file, by its path below the repository root, with its text."""
    texts = {"docs/protocol.md": page(protocol), "docs/exemptions.md": exemptions.page()}
    texts["docs/events.md"] = event_list.page()
    texts["docs/diagrams/overview.mmd"] = overview(protocol.roles["sender"])
    for name, role in protocol.profile(REFERENCE).roles.items():
        texts[f"docs/diagrams/{name}.svg"] = svg(role, REFERENCE)
        texts[f"docs/diagrams/{name}.mmd"] = mermaid(role)
    return texts


def write_docs(root: Path, protocol: Protocol | None = None) -> list[Path]:
    """Write the generated pages and docs/diagrams/ below ``root``; returns the
    files written.
    """
    written = []
    for name, text in documents(protocol or load()).items():
        path = Path(root) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        written.append(path)
    return written


if __name__ == "__main__":
    print(*write_docs(Path(sys.argv[1]) if len(sys.argv) > 1 else HOUSE), sep="\n")
