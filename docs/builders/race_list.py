"""Writes the table of docs/races.md from the scenario files.

python -m builders.race_list docs/races.md
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Final

from builders.invariant_names import named
from builders.markdown import compact_table
from kvpoll.sim.inputs.scenario import SCENARIOS, find
from kvpoll.sim.outcomes.catalogue import Race, known_races, link
from kvpoll.spec.protocol import load

BEGIN: Final = (
    "<!-- Generated from sim/scenarios by `make docs`; do not edit up to the next comment. -->"
)
END: Final = "<!-- End of the generated part. -->"


def tables() -> str:
    """Return all races as Markdown."""
    races = known_races(load())
    modelled = [race for race in races if not race.analogue]
    introduction = (
        f"Of these {len(races)} scenarios, {len(modelled)} model the mechanism of their report. "
        "Those marked *analogue* share only its symptom.\n"
        "`kvpoll list races SCENARIO` explains a race's cause, and how an analogue differs."
    )
    table = compact_table(["Report", "Symptom", "Violates", "Scenario"], map(_row, races))
    return named("\n".join([introduction, "", *table]))


def _row(race: Race) -> list[str]:
    _owner, _, report = race.upstream.partition("/")
    file = f"../sim/scenarios/{find(race.name).relative_to(SCENARIOS).as_posix()}"
    symptom = race.symptom[0].upper() + race.symptom[1:]
    remark = " (*analogue*)" if race.analogue else ""
    return [
        f"[{report}]({link(race.upstream)})",
        f"[{symptom}]({file}){remark}",
        ", ".join(race.invariants),
        f"`{race.name}`",
    ]


def refreshed(page: str) -> str:
    """Return the page with its generated part replaced."""
    before, _, _ = page.partition(BEGIN)
    _, _, after = page.partition(END)
    return f"{before}{BEGIN}\n\n{tables()}\n\n{END}{after}"


if __name__ == "__main__":
    path = Path(sys.argv[1])
    path.write_text(refreshed(path.read_text(encoding="utf-8")), encoding="utf-8")
