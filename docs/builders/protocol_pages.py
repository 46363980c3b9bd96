"""Writes the pages and diagrams that are generated from ``spec/``.

    python -m builders.protocol_pages [ROOT]

docs/protocol.md draws the machines, and does not repeat the rows of ``spec/protocol.toml``.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from builders import exemptions
from builders.invariant_names import named
from builders.markdown import table
from builders.state_svg import svg
from kvpoll.reports.diagrams import mermaid, overview
from kvpoll.spec import event_list
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol, load
from kvpoll.spec.tables import Role

ROOT: Final = Path(__file__).resolve().parents[2]
COMMAND: Final = "make docs"

PREFACE: Final = f"""# Protocol reference

<!-- Generated from spec/ by `{COMMAND}`; edit the files there and run it again. -->

[spec/protocol.toml](../spec/protocol.toml) defines the transitions. This page lists the
[invariants](#invariants), and draws the [state machines](#machines). The [glossary](glossary.md)
explains the terms. `kvpoll list defects` shows the known [bugs of these tables](defects.md)."""

LEGEND: Final = """A box is a state, and its number is the KVPoll value. A double frame marks a
terminal state, and a dot the initial one. Each transition is labelled with the facts that trigger
it, with guards in brackets. Transitions into the same state share a color. Facts listed under
"stays on" are handled without leaving the state."""

TERMS: Final = (
    "A *room* is the number of a request, an *epoch* identifies one run of a process, and an "
    "*incarnation* is one attempt to use a room in one epoch. "
    "For the cases that a check lets pass, see [Exemptions](exemptions.md)."
)


def page(protocol: Protocol) -> str:
    """Return the text of docs/protocol.md."""
    invariants = [
        (code, invariant.klass, invariant.sentence) for code, invariant in INVARIANTS.items()
    ]
    parts = [
        PREFACE,
        "## Invariants",
        TERMS,
        table(("invariant", "class", "what must hold"), invariants),
        "## Machines",
        LEGEND,
        *map(_machine_section, protocol.profile(REFERENCE).roles.values()),
    ]
    return named("\n\n".join(parts)) + "\n"


def _machine_section(role: Role) -> str:
    paragraphs = (
        f"### {role.name}",
        f"{role.title[:1].upper()}{role.title[1:]}.",
        f"![State diagram](diagrams/{role.name}.svg)",
        f"[Mermaid source](diagrams/{role.name}.mmd)",
    )
    return "\n\n".join(paragraphs)


def _traces_page() -> str:
    """Return docs/traces.md with a current list of events. What precedes it is not generated."""
    events = event_list.section()
    heading = events.partition("\n")[0]
    written = (ROOT / "docs/traces.md").read_text(encoding="utf-8").partition(heading)[0]
    return f"{written.rstrip()}\n\n{events}"


def documents(protocol: Protocol) -> dict[str, str]:
    """Return the text of every generated file, by its path in the repository."""
    texts = {
        "docs/protocol.md": page(protocol),
        "docs/exemptions.md": exemptions.page(),
        "docs/traces.md": _traces_page(),
        "docs/diagrams/overview.mmd": overview(protocol.roles["sender"]),
    }
    for name, role in protocol.profile(REFERENCE).roles.items():
        texts[f"docs/diagrams/{name}.svg"] = svg(role, REFERENCE)
        texts[f"docs/diagrams/{name}.mmd"] = mermaid(role)
    return texts


def write_docs(root: Path, protocol: Protocol | None = None) -> list[Path]:
    """Write the generated files below ``root``, and return their paths."""
    written = []
    for name, text in documents(protocol or load()).items():
        path = Path(root) / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
        written.append(path)
    return written


if __name__ == "__main__":
    print(*write_docs(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT), sep="\n")
