"""``kvpoll prove``: proves the protocol's properties, or shows the facts that break them."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from kvpoll.commands.options import (
    Parser,
    add_adapter,
    add_defects,
    add_profile,
    add_require_checked,
    add_verbose,
)
from kvpoll.commands.screen import Screen
from kvpoll.commands.status import exit_status
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.protocol import REFERENCE

if TYPE_CHECKING:
    from kvpoll.proof.results import ProofResult, PropertyResult, TableResult

STYLES: Final = {"proved": "green", "violated": "red", "not proved": "yellow"}

WITHOUT_FENCE: Final = (
    "On a transport without a fence, pages that a silent peer may still reach do not come back."
)


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll prove``."""
    add_profile(parser, REFERENCE, "profile whose tables are proved (default: reference)")
    add_adapter(parser)
    add_defects(parser)
    add_require_checked(parser)
    add_verbose(parser, "also show what each property and assumption means, and unreached rows")
    parser.exit_status = (
        "Exit status: 0 proved, 1 violated, 2 invalid input, "
        "4 undecided, or a row of yours never fires."
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Prove the profile, and print the verdicts."""
    # The help must work without Z3.
    from kvpoll.proof.api import prove_quietly

    with screen.status("proving") as show_status:
        result = prove_quietly(
            arguments.profile,
            arguments.adapter or "",
            arguments.defects,
            on_part=lambda role: show_status(f"proving the {role}"),
        )
    if arguments.json:
        screen.json(result.as_json())
    else:
        _show(result, screen, arguments.verbose)
    return exit_status(result.conclusion, screen, require_checked=arguments.require_checked)


def show_summary(result: ProofResult, screen: Screen) -> None:
    """Print the verdicts without their explanations."""
    _show_verdicts(result, screen)
    screen.command(f"{result.repeat} --verbose", "to see what these mean, and what is assumed")


def _show(result: ProofResult, screen: Screen, verbose: bool) -> None:
    _show_headline(result, screen)
    if verbose:
        for table in result.tables:
            _show_table(table, screen)
    else:
        if not result.obstacles:
            _show_verdicts(result, screen)
        _show_failures(result, screen)
    if result.obstacles:
        screen.say()
        screen.say("Nothing counts as proved; use `kvpoll explore` or `kvpoll run`", "bold")
        for obstacle in result.obstacles:
            screen.wrap(obstacle, 2, 4)
    else:
        _show_assumptions(result, screen, verbose)
    screen.command(result.repeat)


def _show_headline(result: ProofResult, screen: Screen) -> None:
    violated = [f"{found.role} {found.name}" for found in result.failures if found.counterexample]
    if violated:
        screen.wrap(f"violated: {', '.join(violated)}", style=STYLES["violated"])
    elif result.failures or result.obstacles:
        screen.wrap("not proved, and no counterexample was found", style=STYLES["not proved"])
    elif result.is_proved:
        text = (
            f"proved, given the assumptions: {result.profile} is safe, and neither hangs nor leaks"
        )
        screen.wrap(text, style=STYLES["proved"])
    else:
        text = "no verdict: every property is proved, but a row of yours never fires"
        screen.wrap(text, style=STYLES["not proved"])


def _show_verdicts(result: ProofResult, screen: Screen) -> None:
    for table in result.tables:
        screen.wrap(f"{table.role}, for {table.scope}")
        for verdict, style in STYLES.items():
            names = [found.name for found in table.properties if found.verdict == verdict]
            if names:
                screen.wrap(f"{verdict}: {', '.join(names)}", 2, 4, style)


def _show_failures(result: ProofResult, screen: Screen) -> None:
    """Explain the violations. Without any, explain what is undecided."""
    results = [found for table in result.tables for found in table.properties]
    violated = [found for found in results if found.verdict == "violated"]
    explained: dict[tuple[str, ...], str] = {}
    for found in violated or [found for found in results if found.reason]:
        name = f"{found.role} {found.name}"
        first = explained.setdefault(tuple(found.explanation()), name)
        screen.say()
        lines = found.explanation() if first == name else [f"as for {first}"]
        _show_property(found, name, lines, screen, indent=0)


def _show_table(table: TableResult, screen: Screen) -> None:
    screen.say()
    screen.wrap(f"The {table.role}, for {table.scope}", style="bold")
    for found in table.properties:
        _show_property(found, found.name, found.explanation(), screen, indent=2)
    for row in table.unreached or ():
        screen.wrap(f"never reached: {row}", 2, 4)


def _show_property(
    found: PropertyResult, name: str, explanations: Iterable[str], screen: Screen, indent: int
) -> None:
    line = f"{found.verdict}: {name}. {found.sentence}"
    screen.wrap(line, indent, indent + 2, STYLES[found.verdict])
    for explanation in explanations:
        screen.wrap(explanation, indent + 4, indent + 8)


def _show_assumptions(result: ProofResult, screen: Screen, verbose: bool) -> None:
    screen.say()
    if not verbose:
        count = len(result.assumptions)
        screen.wrap(f"The proof makes {count} assumptions, which --verbose lists. {WITHOUT_FENCE}")
        return
    screen.say("Assumed of the code around the tables", "bold")
    for assumption in result.assumptions:
        screen.wrap(f"{assumption.name}: {assumption.sentence}", 2, 4)
        screen.wrap(f"checked by {', '.join(map(with_names, assumption.checked_by))}", 4, 6)
