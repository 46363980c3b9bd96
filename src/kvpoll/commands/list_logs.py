"""``kvpoll list races`` for log files or a pasted error: prints the transfer errors and the candidate races."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.sim.logs.diagnosis import Candidate, Diagnosis
from kvpoll.sim.outcomes.catalogue import Race, link

SHOWN: Final = 5
"""How many candidates are described. The others are only named."""

FILE_NAME: Final = re.compile(r"-|\.{0,2}/\S+|\S+\.(log|txt|out|err|jsonl?|gz)(\.\d+)?")


def diagnosis_of(words: Sequence[str], screen: Screen) -> Diagnosis:
    """Read the words as log files and folders, or else as a pasted message. Raises BadInput."""
    found, are_files = Diagnosis(), [_is_file(word) for word in words]
    if not all(are_files):
        found.paste(" ".join(words))
        if found.groups or not are_files[0]:
            return found
    for name in dict.fromkeys(name for word in words for name in _files_of(word)):
        _read(found, name, screen)
    return found


def _is_file(word: str) -> bool:
    with contextlib.suppress(OSError):  # too long for a name
        return bool(FILE_NAME.fullmatch(word) or (word and Path(word).exists()))
    return False


def _files_of(word: str) -> list[str]:
    is_folder = _is_file(word) and Path(word).is_dir()
    return (is_folder and sorted(str(each) for each in Path(word).rglob("*") if each.is_file())) or [word]


def _read(found: Diagnosis, name: str, screen: Screen) -> None:
    size = f" of {Path(name).stat().st_size / 1e6:,.0f}" if _is_file(name) and Path(name).is_file() else ""
    with screen.status(f"reading {name}", in_logs=True) as tell:
        found.read(name, lambda nbytes: tell(f"reading {name}: {nbytes / 1e6:,.0f}{size} MB"))
    if found.files[-1].is_truncated:
        screen.warn(f"{name}: the gzip data is damaged or ends early; only {found.files[-1].lines:,} lines were read")


def as_json(found: Diagnosis, races: Sequence[Race]) -> dict[str, Any]:
    """The files, the groups of errors, and the candidates in order."""
    return {
        "files": [{"name": each.name, "lines": each.lines, "truncated": each.is_truncated} for each in found.files],
        "errors": [
            {key: getattr(each.message, key) for key in ("name", "engine", "means", "look_at")}
            | {"count": each.count, "example": each.example, "place": each.place or None}
            for each in found.groups.values()
        ],
        "races": [
            each.race.as_json() | {"evidence": each.evidence, "missing": each.missing, "score": round(each.score, 3)}
            for each in found.candidates(races)
        ],
    }


def show(found: Diagnosis, races: Sequence[Race], screen: Screen) -> None:
    """Print the errors, then the candidates."""
    read = plural(sum(each.lines for each in found.files), "line") if found.files else "this text"
    if not found.groups:
        screen.say(f"No known transfer error of SGLang or vLLM in {read}, so no race matches.")
        screen.say("Races that return wrong tokens usually log nothing: kvpoll list races S5")
        return
    screen.say(f"{plural(len(found.groups), 'kind')} of transfer error in {read}\n")
    for name, group in found.groups.items():
        where = f", {plural(group.count, 'time')}, first at {group.place}" if group.place else ""
        screen.say(f"{name} ({group.message.engine}){where}", "bold")
        screen.wrap(f"> {group.example}", 4, 6, "dim")
        screen.wrap(group.message.means, 4, 4)
        screen.wrap(f"Look at {group.message.look_at}.", 4, 4)
        screen.say()
    candidates = found.candidates(races)
    if not candidates:
        screen.say("No known race matches these errors.")
        return
    screen.wrap("Candidates, best match first. Overload, a crash or a network fault can cause the same errors.")
    for place, each in enumerate(candidates[:SHOWN], 1):
        _show_candidate(place, each, screen)
    if others := [each.race.name for each in candidates[SHOWN:]]:
        screen.say()
        screen.wrap(f"Further candidates (kvpoll list races NAME): {', '.join(others)}", 0, 4)


def _show_candidate(place: int, candidate: Candidate, screen: Screen) -> None:
    race = candidate.race
    missing = f"; not seen: {', '.join(candidate.missing)}" if candidate.missing else ""
    screen.say()
    screen.wrap(f"{place}. {race.name}: {race.symptom}", 0, 4, "bold")
    screen.wrap(f"Evidence: {', '.join(candidate.evidence)}{missing}", 4, 6)
    screen.say(f"    Fixed in: {race.fixed_in or 'not known'} ({link(race.upstream)})\n    {race.command}")
