"""Makes the text of docs/exemptions.md from ``spec/exemptions.toml``."""

from __future__ import annotations

from typing import Final

from builders.invariant_names import named
from builders.markdown import compact_table
from kvpoll.spec.invariants import INVARIANTS, REMEMBERED
from kvpoll.spec.invariants.coverage import Scope, scopes

PREFACE: Final = f"""# Exemptions: what the invariants check and let pass

<!-- Generated from spec/exemptions.toml by `make docs`; edit that file and run it again. -->

A result [counts](testing.md#see-what-was-checked) the requests that each
[invariant](protocol.md#invariants) checked, and the exemptions that applied. An *exempted* request
is not checked. A *relaxed* one is checked with a later deadline, or only in part. The times, such
as `end_s`, are set in [spec/protocol.toml](../spec/protocol.toml).

For all invariants, a stopped process owes nothing, a deadline after the end of the trace is not
checked, and a monitor may forget a request after about {REMEMBERED:,} later ones. An invariant
about one rank counts requests by that rank's attempt numbers."""


def page() -> str:
    """Return the page as Markdown."""
    parts = [PREFACE]
    for code in INVARIANTS:
        parts += [f"## {code}", _describe(scopes()[code])]
    return named("\n\n".join(parts)) + "\n"


def _describe(scope: Scope) -> str:
    rows = []
    for effect, exemptions in (("Exempted", scope.exempts), ("Relaxed", scope.relaxes)):
        for name, exemption in exemptions.items():
            rows.append([f"`{name}`", effect, exemption.when, exemption.bound])
    counted = f"The check counts the {scope.unit} {scope.subject}"
    if not rows:
        return f"{counted}, and has no exemption."
    inherited = f" The exemptions of {scope.like} apply too." if scope.like else ""
    table = compact_table(["Exemption", "Effect", "When", "Bound"], rows)
    return "\n".join([f"{counted}.{inherited}", "", *table])
