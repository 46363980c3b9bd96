"""Writes the pages and diagrams that are generated from ``spec/``."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from builders import exemptions
from builders.state_svg import svg
from kvpoll.reports.pages.diagrams import mermaid, overview
from kvpoll.reports.pages.invariant_names import named
from kvpoll.spec import event_list
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol, load

HOUSE: Final = Path(__file__).resolve().parents[2]
COMMAND: Final = "make docs"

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
