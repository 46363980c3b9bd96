"""``kvpoll list races`` for logs or a pasted error: the first error, its causes, and candidates."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.sim.logs.candidates import Candidate
from kvpoll.sim.logs.diagnosis import Diagnosis
from kvpoll.sim.logs.groups import Group
from kvpoll.sim.logs.history import DEADLY, REAL, Sighting
from kvpoll.sim.logs.reading import is_binary
from kvpoll.sim.outcomes.catalogue import Race, link
from kvpoll.spec.causes import KINDS
from kvpoll.spec.source import BadInput

SHOWN: Final = 5
"""How many candidates are described. The others are only named."""

LOG_NAME: Final = re.compile(r"\S+\.(log|txt|out|err|jsonl?|gz)(\.\d+)?")
FILE_NAME: Final = re.compile(rf"-|\.{{0,2}}/\S+|{LOG_NAME.pattern}")

LOG_LINE: Final = re.compile(
    r"\d\d:\d\d:\d\d|\b(INFO|DEBUG|WARN|WARNING|ERROR)\b|(Error|Exception)[:(]|\d\.\d+s\b|\brid="
)
"""What a program writes, and a person who describes a symptom does not."""


def diagnosis_of(words: Sequence[str], screen: Screen) -> Diagnosis:
    """Read the words as log files and folders, or else as a pasted message. Raises BadInput."""
    diagnosis = Diagnosis()
    names = [word for word in words if _is_file(word)]
    if others := [word for word in words if word not in names]:
        diagnosis.paste(" ".join(words))
        # Among other words, "-", "/" and "." are punctuation, and "/health" is a route.
        existing = [word for word in names if exists(word) and word.strip("-/.")]
        if not diagnosis.is_empty:
            names = existing
        elif existing or LOG_NAME.fullmatch(words[0]):
            names = [word for word in names if word.strip("/")]
            screen.warn(
                f"left out, since no such file exists: {', '.join(others)}; to search, "
                "quote the words together"
            )
        else:
            return diagnosis
    for name in names:
        if exists(name) and Path(name).is_dir():
            _read_folder(diagnosis, name, screen)
        else:
            _read(diagnosis, name, screen)
    return diagnosis


def is_description(text: str, diagnosis: Diagnosis) -> bool:
    """Whether a text is in a person's own words.

    A log that shares words with a race proves nothing.
    """
    if diagnosis.files or LOG_LINE.search(text):
        return False
    # A set-up fault explains the words. A mere warning does not, wherever it stands in them.
    errors = [group for group in diagnosis.groups.values() if not group.is_hint]
    if any(group.message.cause for group in errors):
        return False
    messages = [group.example for group in errors]
    messages += [
        sighting.error.text for sighting in diagnosis.first_errors() if sighting.error.form in REAL
    ]
    return not text.strip().startswith(tuple(messages))


def exists(word: str) -> bool:
    """Whether a word names a file, a folder or standard input."""
    with contextlib.suppress(OSError):  # The word may be too long for a file name.
        return word == "-" or bool(word and Path(word).exists())
    return False


def _is_file(word: str) -> bool:
    return exists(word) or FILE_NAME.fullmatch(word) is not None


def _read_folder(diagnosis: Diagnosis, name: str, screen: Screen) -> None:
    """Read the logs in a folder.

    One that cannot be read does not cost the others. Raises BadInput if there is none.
    """
    files = sorted(path for path in Path(name).rglob("*") if path.is_file())
    logs = [path for path in files if not is_binary(path)]
    if not logs and diagnosis.is_empty:
        raise BadInput(
            f"{name}: the folder has no UTF-8 text or gzip file; name one with logs, in UTF-8"
        )
    if len(logs) < len(files):
        screen.warn(
            f"{name}: left out {plural(len(files) - len(logs), 'binary file')}; "
            "only UTF-8 text and gzip are read"
        )
    for path in logs:
        try:
            _read(diagnosis, str(path), screen)
        except BadInput as error:
            screen.warn(str(error))


def _read(diagnosis: Diagnosis, name: str, screen: Screen) -> None:
    if any(file.name == name for file in diagnosis.files):
        return
    size = ""
    if _is_file(name) and Path(name).is_file():
        size = f" of {Path(name).stat().st_size / 1e6:,.0f}"
    with screen.status(f"reading {name}", in_logs=True) as show_status:
        diagnosis.read(
            name, lambda nbytes: show_status(f"reading {name}: {nbytes / 1e6:,.0f}{size} MB")
        )
    if diagnosis.files[-1].is_truncated:
        screen.warn(
            f"{name}: the gzip data is damaged or ends early; "
            f"only {diagnosis.files[-1].lines:,} lines were read"
        )


def as_json(diagnosis: Diagnosis, races: Sequence[Race]) -> dict[str, Any]:
    """The files, the groups of errors, and the candidates in order."""
    return {
        "files": [
            {"name": file.name, "lines": file.lines, "truncated": file.is_truncated}
            for file in diagnosis.files
        ],
        "first_errors": [*map(_error_as_json, diagnosis.first_errors())],
        "preceding_warnings": [*map(_error_as_json, diagnosis.preceding_warnings())],
        "later_errors": [*map(_error_as_json, diagnosis.later_errors())],
        "following_errors": [*map(_error_as_json, diagnosis.following_errors())],
        "survived_errors": [*map(_error_as_json, diagnosis.survived_errors())],
        "errors": [
            _group_as_json(group, diagnosis.is_consequence(group)) for group in diagnosis.known()
        ],
        "races": [*map(_candidate_as_json, diagnosis.candidates(races))],
    }


def _group_as_json(group: Group, is_consequence: bool) -> dict[str, Any]:
    message = group.message
    return {
        "name": message.name,
        "engine": message.engine,
        "means": message.means,
        "look_at": message.look_at,
        "count": group.count,
        "example": group.example,
        "place": group.place or None,
        "kind": message.cause.kind if message.cause else None,
        "remedy": message.cause.remedy if message.cause else None,
        "consequence": is_consequence,
        "hint": group.is_hint,
    }


def _candidate_as_json(candidate: Candidate) -> dict[str, Any]:
    return candidate.race.as_json() | {
        "evidence": candidate.evidence,
        "missing": candidate.missing,
        "score": round(candidate.score, 3),
    }


def _error_as_json(sighting: Sighting) -> dict[str, Any]:
    names = [name for name in sighting.names if not sighting.log.figures.had_room.get(name)]
    return sighting.error._asdict() | {"place": sighting.place or None, "known_as": names}


def show(diagnosis: Diagnosis, races: Sequence[Race], screen: Screen) -> None:
    """Print each log's first error, the known errors, their consequences, and the candidates."""
    lines = sum(file.lines for file in diagnosis.files)
    extent = plural(lines, "line") if diagnosis.files else "this text"
    firsts = diagnosis.first_errors()
    groups = diagnosis.known()
    consequences = [group for group in groups if diagnosis.is_consequence(group)]
    leads = [group for group in groups if not diagnosis.is_consequence(group)]

    _show_errors(_title_of_firsts(firsts), firsts, screen)
    _show_errors("Library warnings before the failure", diagnosis.preceding_warnings(), screen)
    for group in groups[: len(leads)]:  # The consequences come last.
        _show_group(group, screen)
    _show_errors("Later errors", diagnosis.later_errors(), screen)
    _show_consequences(consequences, diagnosis.following_errors(), screen)
    _show_errors("Probably harmless, since the server went on", diagnosis.survived_errors(), screen)

    if not firsts and not groups:
        screen.say(f"No known transfer error, crash or fatal exception in {extent}.")
        screen.say("Races that return wrong tokens usually log nothing: kvpoll list races S5")
    elif candidates := diagnosis.candidates(races):
        _show_candidates(candidates, screen)
    else:
        if advice := _next_step(firsts, leads, extent):
            screen.wrap(advice)
        _show_no_match(leads, races, screen)


def _title_of_firsts(firsts: list[Sighting]) -> str:
    is_warning = any(first.error.form == "warning" for first in firsts)
    title = "First warning" if is_warning else "First error"
    return f"{title} of each log" if len(firsts) > 1 else title


def _show_no_match(leads: list[Group], races: Sequence[Race], screen: Screen) -> None:
    screen.say("No known race matches: none of these errors is specific to one.")
    for group in leads:
        name = group.message.name
        if group.message.is_specific and any(name in race.logs for race in races):
            screen.wrap(
                f"Unrelated bugs log {name}. To see the known ones: kvpoll list races {name}"
            )


def _show_candidates(candidates: Sequence[Candidate], screen: Screen) -> None:
    screen.wrap(
        "Candidates among the known races, best match first. Other bugs can log the same messages."
    )
    for place, candidate in enumerate(candidates[:SHOWN], 1):
        _show_candidate(place, candidate, screen)
    if others := [candidate.race.name for candidate in candidates[SHOWN:]]:
        screen.say()
        screen.wrap(f"Further candidates (kvpoll list races NAME): {', '.join(others)}", 0, 4)


def _next_step(firsts: list[Sighting], leads: list[Group], extent: str) -> str:
    """Return what to do if no cause is named. ``leads`` are the groups that are no consequences."""
    if any(lead.message.cause and (firsts or not lead.is_hint) for lead in leads):
        return ""
    has_symptom = any(lead.message.is_symptom for lead in leads)
    if firsts and firsts[0].error.form in REAL and not has_symptom:
        if not firsts[0].names:
            return (
                "The first error is no known set-up fault. Search the engine's issues for its text."
            )
        if firsts[0].error.form in DEADLY:
            return ""
    if not firsts and all(lead.message.is_normal or lead.is_hint for lead in leads):
        return ""
    return (
        f"No known set-up fault in {extent} explains this. Add the other side's log and the "
        "router's if they are missing, from their start and with standard error. If a log just "
        "ends, look for a kill in `dmesg` or `kubectl describe pod`. If no request has ever "
        "worked, check the path with `kvpoll doctor --hosts`; if only some fail, "
        "check both sides' queues and free KV memory."
    )


def _show_errors(title: str, errors: list[Sighting], screen: Screen) -> None:
    if not errors:
        return
    screen.say(title, "bold")
    for sighting in errors[: 2 * SHOWN]:
        screen.wrap(_quoted(sighting), 4, 6)
        if sighting.error.frame:
            screen.wrap(f"raised at {sighting.error.frame}", 6, 6, "dim")
    if left := errors[2 * SHOWN :]:
        screen.say(f"    and {len(left)} more; see --json")
    screen.say()


def _quoted(sighting: Sighting) -> str:
    return ": ".join(filter(None, (sighting.place, sighting.log.container, sighting.error.text)))


def _show_consequences(groups: list[Group], errors: list[Sighting], screen: Screen) -> None:
    if not groups and not errors:
        return
    screen.say("Probably consequences", "bold")
    for group in groups:
        message = group.message
        line = f"{message.name}{_occurrences(group)}"
        if message.cause:
            line += f": {group.example}"
        elif message.is_symptom or message.is_error:
            line += f". If not, look at {message.look_at}."
        screen.wrap(line, 4, 6)
    for sighting in errors[:SHOWN]:
        screen.wrap(_quoted(sighting), 4, 6)
    screen.say()


def _occurrences(group: Group) -> str:
    return f", {plural(group.count, 'time')}, first at {group.place}" if group.place else ""


def _show_group(group: Group, screen: Screen) -> None:
    message = group.message
    cause = message.cause
    origin = KINDS[cause.kind] if cause else message.engine
    heading = f"{_certainty(group)}{message.name} ({origin}){_occurrences(group)}"
    screen.wrap(heading, 0, 4, "bold")
    screen.wrap(f"> {group.example}", 4, 6, "dim")
    screen.wrap(message.means, 4, 4)
    if cause:
        screen.wrap(f"Check: {cause.check}.", 4, 4)
        screen.wrap(f"Remedy: {cause.remedy}.", 4, 4)
    else:
        screen.wrap(f"Look at {message.look_at}.", 4, 4)
    screen.say()


def _certainty(group: Group) -> str:
    """Return the words before a group's name, which say how likely it is the cause."""
    cause = group.message.cause
    if group.is_hint:
        return "Warning that may be related: "
    if cause is None:
        return ""
    return "Possible cause: " if cause.is_symptom or cause.is_general else "Likely cause: "


def _show_candidate(place: int, candidate: Candidate, screen: Screen) -> None:
    race = candidate.race
    missing = f"; not seen: {', '.join(candidate.missing)}" if candidate.missing else ""
    screen.say()
    screen.wrap(f"{place}. {race.name}: {race.symptom}", 0, 4, "bold")
    screen.wrap(f"Evidence: {', '.join(candidate.evidence)}{missing}", 4, 6)
    screen.say(
        f"    Fixed in: {race.fixed_in or 'not known'} ({link(race.upstream)})\n    {race.command}"
    )
