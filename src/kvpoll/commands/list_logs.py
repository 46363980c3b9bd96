"""``kvpoll list races`` for log files or a pasted error: prints the first error, its causes and
candidate races.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.screen import Screen, plural
from kvpoll.sim.logs.diagnosis import Candidate, Diagnosis, Group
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
    found, names = Diagnosis(), [word for word in words if _is_file(word)]
    if others := [word for word in words if word not in names]:
        found.paste(" ".join(words))
        # Among other words, "-", "/" and "." are punctuation, and "/health" is a route.
        existing = [word for word in names if exists(word) and word.strip("-/.")]
        if not found.is_empty:
            names = existing
        elif existing or LOG_NAME.fullmatch(words[0]):
            names = [word for word in names if word.strip("/")]
            screen.warn(
                f"left out, since no such file exists: {', '.join(others)}; to search, "
                "quote the words together"
            )
        else:
            return found
    for name in names:
        (_read_folder if exists(name) and Path(name).is_dir() else _read)(found, name, screen)
    return found


def is_description(text: str, found: Diagnosis) -> bool:
    """Whether a text is in a person's own words. A log that shares words with a race proves
    nothing.
    """
    if found.files or LOG_LINE.search(text):
        return False
    # A set-up fault explains the words. A mere warning does not, wherever it stands in them.
    errors = [group for group in found.groups.values() if not group.is_hint]
    if any(group.message.cause for group in errors):
        return False
    messages = [group.example for group in errors]
    messages += [seen.error.text for seen in found.first_errors() if seen.error.form in REAL]
    return not text.strip().startswith(tuple(messages))


def exists(word: str) -> bool:
    """Whether a word names a file, a folder or standard input."""
    with contextlib.suppress(OSError):  # too long for a name
        return word == "-" or bool(word and Path(word).exists())
    return False


def _is_file(word: str) -> bool:
    return exists(word) or FILE_NAME.fullmatch(word) is not None


def _read_folder(found: Diagnosis, name: str, screen: Screen) -> None:
    """Read the logs in a folder. One that cannot be read does not cost the others. Raises BadInput
    if there is none.
    """
    files = sorted(each for each in Path(name).rglob("*") if each.is_file())
    logs = [each for each in files if not is_binary(each)]
    if not logs and found.is_empty:
        raise BadInput(f"{name}: the folder has no text or gzip file; name one with logs")
    if len(logs) < len(files):
        screen.warn(
            f"{name}: left out {plural(len(files) - len(logs), 'binary file')}; "
            "only text and gzip are read"
        )
    for path in logs:
        try:
            _read(found, str(path), screen)
        except BadInput as error:
            screen.warn(str(error))


def _read(found: Diagnosis, name: str, screen: Screen) -> None:
    if any(each.name == name for each in found.files):
        return
    size = (
        f" of {Path(name).stat().st_size / 1e6:,.0f}"
        if _is_file(name) and Path(name).is_file()
        else ""
    )
    with screen.status(f"reading {name}", in_logs=True) as tell:
        found.read(name, lambda nbytes: tell(f"reading {name}: {nbytes / 1e6:,.0f}{size} MB"))
    if found.files[-1].is_truncated:
        screen.warn(
            f"{name}: the gzip data is damaged or ends early; "
            f"only {found.files[-1].lines:,} lines were read"
        )


def as_json(found: Diagnosis, races: Sequence[Race]) -> dict[str, Any]:
    """The files, the groups of errors, and the candidates in order."""
    return {
        "files": [
            {"name": each.name, "lines": each.lines, "truncated": each.is_truncated}
            for each in found.files
        ],
        "first_errors": [*map(_error_as_json, found.first_errors())],
        "preceding_warnings": [*map(_error_as_json, found.preceding_warnings())],
        "later_errors": [*map(_error_as_json, found.later_errors())],
        "following_errors": [*map(_error_as_json, found.following_errors())],
        "survived_errors": [*map(_error_as_json, found.survived_errors())],
        "errors": [
            {key: getattr(each.message, key) for key in ("name", "engine", "means", "look_at")}
            | {"count": each.count, "example": each.example, "place": each.place or None}
            | {key: getattr(each.message.cause, key, None) for key in ("kind", "remedy")}
            | {"consequence": found.is_consequence(each), "hint": each.is_hint}
            for each in found.known()
        ],
        "races": [
            each.race.as_json()
            | {"evidence": each.evidence, "missing": each.missing, "score": round(each.score, 3)}
            for each in found.candidates(races)
        ],
    }


def _error_as_json(seen: Sighting) -> dict[str, Any]:
    names = [name for name in seen.names if not seen.log.figures.had_room.get(name)]
    return seen.error._asdict() | {"place": seen.place or None, "known_as": names}


def show(found: Diagnosis, races: Sequence[Race], screen: Screen) -> None:
    """Print the first error of each log, the known errors, their consequences, and
    the candidates.
    """
    read = plural(sum(each.lines for each in found.files), "line") if found.files else "this text"
    firsts, groups = found.first_errors(), found.known()
    is_warning = any(each.error.form == "warning" for each in firsts)
    _show_errors(
        ("First warning" if is_warning else "First error") + " of each log" * (len(firsts) > 1),
        firsts,
        screen,
    )
    _show_errors("Library warnings before the failure", found.preceding_warnings(), screen)
    consequences = [each for each in groups if found.is_consequence(each)]
    for group in groups[: len(groups) - len(consequences)]:
        _show_group(group, screen)
    _show_errors("Later errors", found.later_errors(), screen)
    _show_consequences(consequences, found.following_errors(), screen)
    _show_errors("Probably harmless, since the server went on", found.survived_errors(), screen)
    if not firsts and not groups:
        screen.say(f"No known transfer error, crash or fatal exception in {read}.")
        screen.say("Races that return wrong tokens usually log nothing: kvpoll list races S5")
        return
    candidates = found.candidates(races)
    if not candidates:
        leads = [each for each in groups if each not in consequences]
        if advice := _next_step(firsts, leads, read):
            screen.wrap(advice)
        screen.say("No known race matches: none of these errors is specific to one.")
        for name in (
            each.message.name
            for each in groups
            if each.message.is_specific and each not in consequences
        ):
            if any(name in race.logs for race in races):
                screen.wrap(
                    f"Unrelated bugs log {name}. To see the known ones: kvpoll list races {name}"
                )
        return
    screen.wrap(
        "Candidates among the known races, best match first. Other bugs can log the same messages."
    )
    for place, each in enumerate(candidates[:SHOWN], 1):
        _show_candidate(place, each, screen)
    if others := [each.race.name for each in candidates[SHOWN:]]:
        screen.say()
        screen.wrap(f"Further candidates (kvpoll list races NAME): {', '.join(others)}", 0, 4)


def _next_step(firsts: list[Sighting], leads: list[Group], read: str) -> str:
    """What to do if no cause is named. leads: the groups that are not consequences."""
    if any(each.message.cause and (firsts or not each.is_hint) for each in leads):
        return ""
    if (
        firsts
        and firsts[0].error.form in REAL
        and not any(each.message.is_symptom for each in leads)
    ):
        if not firsts[0].names:
            return (
                "The first error is no known set-up fault. Search the engine's issues for its text."
            )
        if firsts[0].error.form in DEADLY:
            return ""
    if not firsts and all(each.message.is_normal or each.is_hint for each in leads):
        return ""
    return (
        f"No known set-up fault in {read} explains this. Add the other side's log and the "
        "router's if they are missing, from their start and with standard error. If a log just "
        "ends, look for a kill in `dmesg` or `kubectl describe pod`. If no request has ever "
        "worked, check the path with `kvpoll doctor --hosts`; if only some fail, "
        "check both sides' queues and free KV memory."
    )


def _show_errors(title: str, errors: list[Sighting], screen: Screen) -> None:
    if not errors:
        return
    screen.say(title, "bold")
    for each in errors[: 2 * SHOWN]:
        screen.wrap(_quoted(each), 4, 6)
        if each.error.frame:
            screen.wrap(f"raised at {each.error.frame}", 6, 6, "dim")
    if left := errors[2 * SHOWN :]:
        screen.say(f"    and {len(left)} more; see --json")
    screen.say()


def _quoted(seen: Sighting) -> str:
    return ": ".join(filter(None, (seen.place, seen.log.container, seen.error.text)))


def _show_consequences(groups: list[Group], errors: list[Sighting], screen: Screen) -> None:
    if not groups and not errors:
        return
    screen.say("Probably consequences", "bold")
    for group in groups:
        message = group.message
        otherwise = f". If not, look at {message.look_at}." * (
            message.is_symptom or message.is_error
        )
        screen.wrap(
            f"{message.name}{_occurrences(group)}"
            + (f": {group.example}" if message.cause else otherwise),
            4,
            6,
        )
    for each in errors[:SHOWN]:
        screen.wrap(_quoted(each), 4, 6)
    screen.say()


def _occurrences(group: Group) -> str:
    return f", {plural(group.count, 'time')}, first at {group.place}" if group.place else ""


def _show_group(group: Group, screen: Screen) -> None:
    message, cause = group.message, group.message.cause
    title = (
        ""
        if cause is None
        else "Possible cause: "
        if cause.is_symptom or cause.is_general
        else "Likely cause: "
    )
    title = "Warning that may be related: " if group.is_hint else title
    screen.wrap(
        f"{title}{message.name} "
        f"({KINDS[cause.kind] if cause else message.engine}){_occurrences(group)}",
        0,
        4,
        "bold",
    )
    screen.wrap(f"> {group.example}", 4, 6, "dim")
    advice = (
        [f"Check: {cause.check}.", f"Remedy: {cause.remedy}."]
        if cause
        else [f"Look at {message.look_at}."]
    )
    for line in (message.means, *advice):
        screen.wrap(line, 4, 4)
    screen.say()


def _show_candidate(place: int, candidate: Candidate, screen: Screen) -> None:
    race = candidate.race
    missing = f"; not seen: {', '.join(candidate.missing)}" if candidate.missing else ""
    screen.say()
    screen.wrap(f"{place}. {race.name}: {race.symptom}", 0, 4, "bold")
    screen.wrap(f"Evidence: {', '.join(candidate.evidence)}{missing}", 4, 6)
    screen.say(
        f"    Fixed in: {race.fixed_in or 'not known'} ({link(race.upstream)})\n    {race.command}"
    )
