"""Makes the text of docs/exemptions.md from ``spec/exemptions.toml``."""

from __future__ import annotations

from typing import Final

from kvpoll.reports.pages.invariant_names import named
from kvpoll.spec.invariants import INVARIANTS, REMEMBERED
from kvpoll.spec.invariants.coverage import Scope, scopes

PREFACE: Final = f"""# What the invariants check and exempt

<!-- Generated from spec/exemptions.toml by `make docs`; edit that file and run it again. -->

A result [counts](testing.md#see-what-was-checked) the requests that each
[invariant](protocol.md#invariants) checked, and the exemptions that applied. An *exempted* request
is not checked. A *relaxed* one is checked with a later deadline, or only in part. The times, such
as `end_s`, are set in [spec/protocol.toml](../spec/protocol.toml).

For all invariants, a stopped process owes nothing, a deadline after the end of the trace is not
checked, and a monitor may forget a request after about {REMEMBERED:,} later ones. An invariant
about one rank counts requests by that rank's attempt numbers."""


def page() -> str:
    """The page as Markdown."""
    parts = [PREFACE]
    for name, invariant in INVARIANTS.items():
        parts += [f"## {name}", f"{invariant.sentence} {_described(scopes()[name])}"]
    return named("\n\n".join(parts)) + "\n"


def _described(scope: Scope) -> str:
    rows = [
        f"| `{name}` | {effect} | {each.when} | {each.bound} |"
        for effect, table in (("Exempted", scope.exempts), ("Relaxed", scope.relaxes))
        for name, each in table.items()
    ]
    text = f"It counts the {scope.unit} {scope.subject}"
    if not rows:
        return f"{text}, and has no exemption."
    shared = f" The exemptions of {scope.like} apply too." if scope.like else ""
    return "\n".join(
        [
            f"{text}.{shared}",
            "",
            "| Exemption | Effect | When | Bound |",
            "|---|---|---|---|",
            *rows,
        ]
    )
