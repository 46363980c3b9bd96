"""``kvpoll check``: gives one verdict on a change, from the proof, explorer and simulator."""

from __future__ import annotations

import argparse
import shlex
from typing import TYPE_CHECKING, Final

from kvpoll.commands.options import Parser, add_settings, counted, repeated
from kvpoll.commands.screen import Screen, plural
from kvpoll.commands.status import exit_status
from kvpoll.commands.verdict import show_view_command

if TYPE_CHECKING:
    from kvpoll.changes.results import ChangeResult, Part

STATES: Final = 300_000
SEEDS: Final = 6

WORDS: Final = {"holds": "holds", "breaks": "breaks", "inconclusive": "no verdict"}
STYLES: Final = {"holds": "green", "breaks": "red", "inconclusive": "yellow"}


def add(parser: Parser) -> None:
    """Declare the options of ``kvpoll check``."""
    parser.add_argument(
        "defects",
        nargs="+",
        metavar="FILE",
        help="a defect file with your change to the reference; several are checked together",
    )
    add_settings(parser)
    parser.add_argument(
        "--seeds",
        metavar="N",
        type=counted,
        default=SEEDS,
        help=f"seeds of each scenario with drawn faults (default: {SEEDS})",
    )
    parser.add_argument(
        "--states",
        metavar="N",
        type=counted,
        default=STATES,
        help=f"give up a search after N states (default: {STATES:,})",
    )
    parser.epilog = "The scenario that shows a violation is written to the folder .kvpoll."
    parser.exit_status = (
        "Exit status: 0 holds, 1 violated, 2 invalid input, "
        "4 undecided, or nothing reached a row of yours."
    )


def act(arguments: argparse.Namespace, screen: Screen) -> int:
    """Check the change, and print each part as it ends."""
    # The help must work without Z3.
    from kvpoll.changes.checking import Check

    def show(part: Part) -> None:
        if not arguments.json:
            line = f"{WORDS[part.verdict]:<10} {part.tool:<9} {part.title} ({part.size})"
            screen.wrap(line, 0, 21, STYLES[part.verdict])

    with screen.status("reading the change") as show_status:
        check = Check(
            arguments.defects, arguments.changes, arguments.states, arguments.seeds, show_status
        )
        result = check.run(show)
    words = repeated(arguments, "defects", "changes", "seeds", "states")
    repeat = shlex.join(["kvpoll", "check", *words])
    if arguments.json:
        screen.json({**result.as_json(), "repeat": repeat})
    else:
        screen.say()
        _show_verdict(result, repeat, screen)
    return exit_status(result.conclusion, screen)


def _show_verdict(result: ChangeResult, repeat: str, screen: Screen) -> None:
    verdict = result.conclusion.verdict
    if verdict == "breaks":
        _show_findings(result.parts[-1], screen)
        return
    reached = f"{result.rows - len(result.unreached)} of your {plural(result.rows, 'row')} fired"
    screen.wrap(
        f"{WORDS[verdict]}: {result.profile} broke nothing; {reached}", 0, 2, STYLES[verdict]
    )
    for part in result.parts:
        if part.undecided:
            screen.say(f"for the details: {part.repeat}")
    screen.command(repeat)


def _show_findings(part: Part, screen: Screen) -> None:
    first, *others = part.findings
    screen.wrap(f"breaks: {first.says}", 0, 2, STYLES["breaks"])
    for line in first.evidence:
        screen.wrap(line, 4, 8)
    if others:
        screen.wrap(f"also broken: {', '.join(finding.name for finding in others)}", 0, 2)
    if part.tool != "proof":
        show_view_command(part.repeat, screen)
    screen.command(part.repeat, "to repeat it")
