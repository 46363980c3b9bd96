"""``kvpoll prove``: proves the protocol's tables safe, or shows the facts that break them."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from kvpoll.commands.options import Parser, add_adapter, add_defects, add_profile
from kvpoll.commands.screen import HOLDS, VIOLATED, Screen
from kvpoll.sim.outcomes.symptoms import with_names
from kvpoll.spec.protocol import REFERENCE

if TYPE_CHECKING:
    from kvpoll.proof.results import ProofResult, TableResult

STYLES: Final = {"proved": "green", "violated": "red", "not proved": "yellow"}


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll prove``."""
    add_profile(parser, REFERENCE, "profile whose tables are proved (default: reference)")
    add_adapter(parser)
    add_defects(parser)
    parser.exit_status = "Exit status: 0 everything is proved, 1 something is not, 2 invalid input."


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Prove the profile, and print the verdicts and assumptions."""
    # The help must work without Z3.
    from kvpoll.proof import prove

    adapter = arguments.adapter or ""
    with screen.status("proving"):
        result = prove(arguments.profile, adapter=adapter, defects=arguments.defects)
    if arguments.json:
        screen.json(result.as_json())
    else:
        _show(result, screen)
    return status(result)


def status(result: ProofResult) -> int:
    """Return the exit status of a proof."""
    return HOLDS if result.is_proved else VIOLATED


def show_summary(result: ProofResult, screen: Screen) -> None:
    """Print the verdicts without their explanations."""
    for table in result.tables:
        screen.wrap(f"{table.role}, for {table.scope}")
        for verdict, style in STYLES.items():
            names = [found.name for found in table.properties if found.verdict == verdict]
            if names:
                screen.wrap(f"{verdict}: {', '.join(names)}", 2, 4, style)
    screen.command(result.repeat, "to see what these mean, and what is assumed")


def _show(result: ProofResult, screen: Screen) -> None:
    for table in result.tables:
        _show_table(table, screen)
    if result.tables:
        screen.say("Assumed of the code around the tables", "bold")
        for assumption in result.assumptions:
            screen.wrap(f"{assumption.name}: {assumption.sentence}", 2, 4)
            screen.wrap(f"checked by {', '.join(map(with_names, assumption.checked_by))}", 4, 6)
        screen.say()
    if result.obstacles:
        screen.say("Nothing counts as proved; use `kvpoll explore` or `kvpoll run`", "bold")
        for obstacle in result.obstacles:
            screen.wrap(obstacle, 2, 4)
        screen.say()
    _show_verdict(result, screen)
    screen.command(result.repeat)


def _show_table(table: TableResult, screen: Screen) -> None:
    screen.wrap(f"The {table.role}, for {table.scope}", style="bold")
    for found in table.properties:
        line = f"{found.verdict}: {found.name}. {found.sentence}"
        screen.wrap(line, 2, 4, STYLES[found.verdict])
        for explanation in found.explanation():
            screen.wrap(explanation, 6, 10)
    if table.unreached == ():
        screen.say("  every row was reached")
    for row in table.unreached or ():
        screen.wrap(f"never reached: {row}", 2, 4)
    screen.say()


def _show_verdict(result: ProofResult, screen: Screen) -> None:
    violated = [f"{found.role} {found.name}" for found in result.failures if found.counterexample]
    if result.is_proved:
        text = f"proved: {result.profile} has these properties. They do not exclude hangs or leaks."
        screen.wrap(text, style=STYLES["proved"])
    elif violated:
        screen.wrap(f"violated: {', '.join(violated)}", style=STYLES["violated"])
    else:
        screen.wrap("not proved, and no counterexample was found", style=STYLES["not proved"])
