"""Generates the tables of docs/races.md from the scenario files.

``make docs`` runs ``python -m builders.race_list docs/races.md``; a test fails when the
page is stale.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from kvpoll.reports.pages.invariant_names import named
from kvpoll.sim.inputs.scenario import SCENARIOS, find
from kvpoll.sim.outcomes.catalogue import Race, known_races, link
from kvpoll.spec.protocol import load

BEGIN: Final = (
    "<!-- Generated from sim/scenarios by `make docs`; do not edit up to the next comment. -->"
)
END: Final = "<!-- End of the generated part. -->"


def tables() -> str:
    """All races as Markdown."""
    races = known_races(load())
    analogues = sum(bool(race.analogue) for race in races)
    lines = [
        f"Of these {len(races)} scenarios, {len(races) - analogues} model the mechanism of their "
        "report. Those marked *analogue* share only its symptom.",
        "",
        "| Report | Symptom | Cause | Violates | Scenario |",
        "|---|---|---|---|---|",
        *map(_row, races),
    ]
    return named("\n".join(lines))


def _row(race: Race) -> str:
    file = f"../sim/scenarios/{find(race.name).relative_to(SCENARIOS).as_posix()}"
    cause = race.cause + (f" *Analogue:* {race.analogue}." if race.analogue else "")
    symptom = f"[{race.symptom[0].upper()}{race.symptom[1:]}]({file})"
    return (
        f"| {_linked(race.upstream)} | {symptom} | {cause} | {', '.join(race.invariants)} | "
        f"`{race.name}` |"
    )


def _linked(upstream: str) -> str:
    return f"[{upstream.partition('/')[2]}]({link(upstream)})"


def refreshed(page: str) -> str:
    """The page with its generated part replaced."""
    return f"{page.partition(BEGIN)[0]}{BEGIN}\n\n{tables()}\n\n{END}{page.partition(END)[2]}"


if __name__ == "__main__":
    path = Path(sys.argv[1])
    path.write_text(refreshed(path.read_text(encoding="utf-8")), encoding="utf-8")
