"""``kvpoll list``: prints the names that options and scenario files accept.

The simulator is imported only where it is needed, so that the other sections work on the base
install.
"""

from __future__ import annotations

import argparse
import shlex
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from kvpoll.commands.options import add_changes, add_profile
from kvpoll.commands.screen import HOLDS, Screen, plural
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.event_list import summary_of
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Number, Profile, Protocol, labelled, load
from kvpoll.spec.source import BadInput, Source, nearest
from kvpoll.spec.trace import EVENTS

if TYPE_CHECKING:
    from kvpoll.sim.outcomes.catalogue import Race
    from kvpoll.sim.outcomes.race_search import Ranking

TOPICS: Final = {
    "races": "known races; add words, an error or log files to search them",
    "scenarios": "bundled scenarios; add a name to print that file, to copy it",
    "profiles": "variants of the protocol, for --profile",
    "defects": "engines' bugs, for --defect",
    "decisions": "behaviours that --set can switch",
    "numbers": "timeouts and limits, for --set",
    "invariants": "what every run must keep",
    "faults": "what a scenario can inject",
    "events": "what a trace contains",
}

SECTIONS: Final = tuple(topic for topic in TOPICS if topic != "races")
"""The topics that are plain tables."""

HEADINGS: Final = {
    "for": "subcommand", "says": "description", "asks": "question", "answers": "choices",
    "waits for": "checked only with",
}  # fmt: skip
"""JSON key -> column heading, where they differ."""

SEARCH_CHARACTERS_MAX = 200


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options of ``kvpoll list``."""
    parser.add_argument(
        "sections",
        nargs="*",
        metavar="SECTION",
        help=(
            f"any of {', '.join(SECTIONS)}; `scenarios NAME`, which prints that file; or `races`, "
            "with search words, an error or log files (default: the topics; with --json, all "
            "sections)"
        ),
    )
    add_profile(
        parser,
        "reference",
        "profile whose races, defects, decisions and timeouts are shown (default: reference)",
    )
    add_changes(parser)
    parser.epilog = (
        "`numbers` lists the timeouts and limits. "
        "`decisions` lists the behaviours that --set can switch."
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Print the sections that were asked for."""
    match arguments.sections:
        case [] if not arguments.json:
            _profile(load(), arguments)  # A mistake in the options is an error here too.
            _show_topics(screen)
            return HOLDS
        case ["scenarios", name] if name not in TOPICS:
            _print_scenario(name, arguments.json, screen)
            return HOLDS
    is_races = arguments.sections[:1] == ["races"]
    if not is_races:
        _check_sections(arguments.sections)
    protocol = load()
    profile = _profile(protocol, arguments)
    if is_races:
        return _races(arguments.sections[1:], profile, arguments.json, screen)
    protocol = protocol.with_defects(profile.defects)
    found = {name: entries(name, protocol, profile) for name in arguments.sections or SECTIONS}
    if arguments.json:
        screen.json(found)
        return HOLDS
    for name, section in found.items():
        screen.say(name.upper(), "bold")
        rows = [[_cell(key, value) for key, value in entry.items()] for entry in section]
        screen.listing([HEADINGS.get(key, key) for key in section[0]], rows)
        screen.say()
    screen.say(shlex.join(["kvpoll", "list", *arguments.sections, "--profile", profile.name]))
    return HOLDS


def _show_topics(screen: Screen) -> None:
    screen.table(["topic", "lists"], list(TOPICS.items()))
    screen.say()
    screen.command("kvpoll list scenarios", "to list one")


def _print_scenario(name: str, as_json: bool, screen: Screen) -> None:
    """Print a scenario's file and nothing else, so that the output can be saved as a copy."""
    from kvpoll.sim.inputs.scenario import find

    path = find(name)
    text = Source(path).text
    if as_json:
        screen.json({"name": path.stem, "text": text})
    else:
        print(text, end="", flush=True)


def _check_sections(names: list[str]) -> None:
    for name in names:
        if name == "races":
            raise BadInput(
                "`races` cannot follow another section; run `kvpoll list races [WORD ...]`"
            )
        if name not in SECTIONS:
            raise BadInput(f"unknown section {name!r}{nearest(name, (*SECTIONS, 'races'))}")


def _profile(protocol: Protocol, arguments: argparse.Namespace) -> Profile:
    """The profile that the options select.

    Defects may come from files and hooks, which the simulator loads.
    """
    label = arguments.profile
    changes = arguments.changes
    adapter = arguments.adapter or ""
    sets_only_values = all("=" in change for change in changes)
    if label in protocol.profiles and sets_only_values and not arguments.defects:
        return protocol.sound(protocol.profile(labelled(label, changes), adapter))
    from kvpoll.sim.campaigns.plan import chosen_profile

    return chosen_profile(protocol, label, arguments.defects, changes, adapter=adapter)


def _races(words: list[str], profile: Profile, as_json: bool, screen: Screen) -> int:
    """Print the races that fit a description, or diagnose the logs that the words name or quote.

    Any profile but the reference limits the races to those that it has.
    """
    from kvpoll.commands import list_logs
    from kvpoll.sim.logs.diagnosis import Diagnosis
    from kvpoll.sim.outcomes.catalogue import known_races, races_of, single_faults
    from kvpoll.sim.outcomes.race_search import ANSWERS_MIN, Ranking, literal_matches, search

    races = known_races(load()) if profile.name == REFERENCE else races_of(profile, load())
    literal = literal_matches(races, words)
    logs = Diagnosis()
    if any(map(list_logs.exists, words)) or not literal:
        logs = list_logs.diagnosis_of(words, screen)
    ranking = Ranking(matches=[], nearest=[])
    if (literal and logs.is_empty) or list_logs.is_description(" ".join(words), logs):
        ranking = search(races, words)

    faults = []
    if logs.is_empty:
        faults = _fitting(single_faults(profile, load()), races, words)
        answer = {"races": [race.as_json() for race in ranking.matches]}
        nearest_races = ranking.nearest
    else:
        # The description quotes an error. Only the log reader may call a race a candidate for it.
        answer = list_logs.as_json(logs, races)
        nearest_races = [] if answer["races"] else (ranking.matches + ranking.nearest)[:ANSWERS_MIN]

    if as_json:
        answer["nearest"] = [race.as_json() for race in nearest_races]
        answer["likely"] = [race.as_json() for race in ranking.likely]
        answer["guides"] = [guide.as_json() for guide in ranking.guides]
        answer["scenarios"] = [fault.as_json() for fault in faults]
        screen.json(answer)
    elif logs.is_empty:
        # A few words that match are a search. Anything longer may be a pasted log.
        is_found = ranking.matches or ranking.close or ranking.guides or faults
        is_search = is_found and len(" ".join(words)) <= SEARCH_CHARACTERS_MAX
        if words and not literal and not is_search:
            screen.say("Found no log file and no known transfer error in these words.")
        _show_ranking(ranking, words, screen)
        _show_single_faults(faults, screen, with_cause=bool(words))
        _show_total(len(ranking.matches), len(races), words, profile, screen)
    else:
        list_logs.show(logs, races, screen)
        _show_nearest(nearest_races, ranking, screen)
        _show_guides(ranking, screen)
    return HOLDS


def _fitting(faults: list[Race], races: list[Race], words: list[str]) -> list[Race]:
    """Return the single faults that the words would find if they were among the races."""
    from kvpoll.sim.outcomes.race_search import search

    ranking = search([*races, *faults], words)
    found = dict.fromkeys([*ranking.matches, *ranking.close])
    return [race for race in found if race in faults]


def _show_single_faults(faults: list[Race], screen: Screen, *, with_cause: bool) -> None:
    if faults:
        screen.say("\nScenarios of a single fault, which have no upstream report:\n")
    for fault in faults:
        _show_race(fault, screen, with_cause=with_cause)


def _show_ranking(ranking: Ranking, words: list[str], screen: Screen) -> None:
    from kvpoll.sim.outcomes.race_search import ANSWERS_MIN

    if ranking.is_no_race:
        _show_guides(ranking, screen)
    if words and not ranking.matches:
        screen.wrap("No race matches all these words.")
    described = ANSWERS_MIN if words else 0
    for place, race in enumerate(ranking.matches):
        _show_race(race, screen, with_cause=place < described)
    if not ranking.is_no_race:
        _show_guides(ranking, screen)
    _show_nearest(ranking.nearest, ranking, screen)
    if words and not (ranking.matches or ranking.guides):
        screen.wrap(
            "If none fits, give the servers' logs to `kvpoll list races`, or check the servers "
            "with `kvpoll doctor --pair`. See docs/troubleshooting.md"
        )


def _show_guides(ranking: Ranking, screen: Screen) -> None:
    if ranking.guides:
        screen.say(f"This {'is probably' if ranking.is_no_race else 'may also be'} no race:\n")
    for guide in ranking.guides:
        screen.wrap(f"{guide.name}: {guide.symptom}", 0, 4, "bold")
        screen.wrap(guide.advice, 4, 4)
        screen.say(f"    {guide.page}\n")


def _show_nearest(races: list[Race], ranking: Ranking, screen: Screen) -> None:
    if races:
        screen.say("Nearest races, which share some of the words and may be unrelated:\n")
    for race in sorted(races, key=lambda race: race not in ranking.close):
        _show_race(race, screen, with_cause=not ranking.is_no_race)


def _show_race(race: Race, screen: Screen, *, with_cause: bool) -> None:
    from kvpoll.sim.outcomes.catalogue import link

    screen.wrap(f"{race.name}: {race.symptom} ({', '.join(race.invariants)})", 0, 4, "bold")
    if with_cause:
        analogue = f" An analogue: {race.analogue}." if race.analogue else ""
        screen.wrap(race.cause + analogue, 4, 4)
        fixed = f" (fixed in {race.fixed_in})" if race.fixed_in else ""
        if race.upstream:
            screen.say(f"    {link(race.upstream)}{fixed}")
        screen.say(f"    {race.command}\n")


def _show_total(found: int, known: int, words: list[str], profile: Profile, screen: Screen) -> None:
    if profile.name != REFERENCE:
        matching = f" matching {shlex.join(words)}" if words else ""
        screen.say(
            f"\nThe defects of {profile.name} cause {plural(found, 'known race')}{matching}."
        )
        screen.wrap(
            "The other races need defects that the profile does not list; "
            "the release may still have some.",
            0,
            0,
        )
        screen.say(shlex.join(["kvpoll", "list", "defects", "--profile", profile.name]))
    elif words:
        screen.say(f"{found} of {known} races match {shlex.join(words)} in every word")
        screen.say("To read about one: kvpoll list races NAME. To list all: kvpoll list races")
    else:
        screen.say(
            f"\n{known} races; to search, describe a symptom: kvpoll list races hang after restart"
        )


def _cell(column: str, value: object) -> str:
    if value is None:
        return "-"
    if not isinstance(value, list):
        return str(value)
    text = ", ".join(value)
    return with_names(text) if column == "breaks" else text


def _scenarios(protocol: Protocol) -> list[dict[str, Any]]:
    from kvpoll.sim.campaigns.races import FIELD
    from kvpoll.sim.inputs.scenario import find, load_scenario, names_available

    subcommands = {
        "": "run",
        "small": "explore",
        "pull": "explore",
        "engines": "run --engine",
        "up": "up",
        FIELD: "reproduce",
        "clock": "explore",
        "production": "run --swarm",
        "pairing": "run",
    }
    rows = []
    for folder, subcommand in subcommands.items():
        for name in names_available(folder):
            scenario = load_scenario(find(name), protocol)
            rows.append(
                {
                    "name": scenario.name,
                    "for": subcommand,
                    "race": scenario.race,
                    "title": scenario.title,
                    "profiles": [expected.profile.name for expected in scenario.expectations],
                }
            )
    return rows


def entries(section: str, protocol: Protocol, profile: Profile) -> list[dict[str, Any]]:
    """Return the rows of one section, each as column -> value.

    The profile's own values are in a column that is named after it.
    """
    builders: dict[str, Callable[[], list[dict[str, Any]]]] = {
        "scenarios": lambda: _scenarios(protocol),
        "profiles": lambda: _profiles(protocol),
        "defects": lambda: _defects(protocol, profile),
        "decisions": lambda: _decisions(protocol, profile),
        "numbers": lambda: _numbers(protocol, profile),
        "invariants": _invariants,
        "faults": _faults,
        "events": _events,
    }
    return builders[section]()


def _profiles(protocol: Protocol) -> list[dict[str, Any]]:
    return [
        {
            "name": profile.name,
            "title": profile.title,
            "base": profile.base or None,
            "without": list(profile.without),
            "upstream": profile.upstream or None,
        }
        for profile in protocol.profiles.values()
    ]


def _defects(protocol: Protocol, profile: Profile) -> list[dict[str, Any]]:
    present = {defect.name for defect in profile.defects}
    return [
        {
            "name": defect.name,
            profile.name: "has it" if defect.name in present else None,
            "breaks": list(defect.breaks),
            "title": defect.title,
            "source": defect.source,
        }
        for defect in protocol.defects.values()
    ]


def _decisions(protocol: Protocol, profile: Profile) -> list[dict[str, Any]]:
    return [
        {
            "name": name,
            profile.name: profile[name],
            "answers": list(decision.answers),
            "asks": decision.asks,
        }
        for name, decision in protocol.decisions.items()
    ]


def _numbers(protocol: Protocol, profile: Profile) -> list[dict[str, Any]]:
    declared = {
        name: Number(value, f"how long a timer of {defect.name} lasts")
        for defect in profile.defects
        for name, value in defect.durations_s.items()
    }
    return [
        {
            "name": name,
            profile.name: profile[name],
            "says": number.says or None,
            "SGLang's variable": number.env or None,
        }
        for name, number in {**protocol.numbers, **declared}.items()
    ]


def _invariants() -> list[dict[str, Any]]:
    return [
        {
            "id": invariant.id,
            "name": invariant.name,
            "class": invariant.klass,
            "what must hold": invariant.sentence,
            "waits for": invariant.waits_for,
        }
        for invariant in INVARIANTS.values()
    ]


def _events() -> list[dict[str, Any]]:
    return [
        {"event": name, "fields": list(event.__struct_fields__), "says": summary_of(event)}
        for name, event in EVENTS.items()
    ]


def _faults() -> list[dict[str, Any]]:
    from kvpoll.sim.inputs.faults import TOOLS, table

    def tool_title(tool: str, alias: object) -> str:
        return f"fuzz (also as {alias})" if tool == "fuzz" and alias else TOOLS[tool]

    return [
        {
            "kind": kind.name,
            "what it does": kind.says,
            "parameters": [f"{name}={value}" for name, value in kind.parameters.items()],
            "tools": [tool_title(tool, kind.fuzz.get("alias")) for tool in kind.tools],
        }
        for kind in table().values()
    ]
