"""Generates docs/commands.md, the command reference, from the argument parsers.

``make docs`` runs ``python -m builders.command_reference docs/commands.md``; a test fails when the
page is stale.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from kvpoll.commands.verbs import EXAMPLES, EXIT_STATUSES, VERBS, parser_of

HEAD: Final = """\
# Command reference

<!-- Generated from the argument parsers by `make docs`. Edit src/kvpoll/commands/ and run it again.
-->

Run `kvpoll SUBCOMMAND --help` for the same text in a terminal. `python -m kvpoll` is equivalent to
`kvpoll`.
"""

COMMON: Final = """\
## Common behaviour

Every subcommand accepts `--json`, which prints one JSON object on standard output instead of text.
Progress and errors go to standard error. The last line of a run's text output is the command that
repeats it.

| environment variable | effect |
|---|---|
| `KVPOLL_DEBUG=1` | print the traceback of an internal error |
| `FORCE_COLOR=1` | use colours and progress indicators even when the output is not a terminal |

Files are written as UTF-8. Scenario and defect files may be UTF-8, or UTF-16 with a byte order
mark, with any line ending. Under an ASCII locale such as `LC_ALL=C`, `kvpoll` treats arguments,
file names and its output as UTF-8.
"""


def page() -> str:
    """The whole reference as Markdown."""
    index = [f"| [`{name}`](#kvpoll-{name}) | {summary} |" for name, summary in VERBS.items()]
    statuses = [f"| {status} | {meaning} |" for status, meaning in EXIT_STATUSES.items()]
    parts = [HEAD, "| subcommand | purpose |", "|---|---|", *index, "", COMMON]
    parts += ["| exit status | meaning |", "|---|---|", *statuses]
    return "\n".join([*parts, *(line for name in VERBS for line in _section(name))]) + "\n"


def _section(name: str) -> Iterator[str]:
    parser = parser_of(name)
    actions = [action for action in parser._actions if action.dest not in ("help", "json")]
    usage = " ".join(
        [
            parser.prog,
            *(_spelling(each) for each in actions if not each.option_strings),
            "[options]",
        ]
    )
    yield from ("", f"## {parser.prog}", "", f"Usage: `{usage}`", "")
    yield from ("| argument | meaning |", "|---|---|")
    of_run = {_row(action) for action in parser_of("run")._actions} if name != "run" else set()
    shared = [action for action in actions if action.option_strings and _row(action) in of_run]
    yield from (_row(action) for action in actions if action not in shared)
    if shared:
        yield (
            f"| {', '.join(f'`{each.option_strings[0]}`' for each in shared)} | as for "
            "[`run`](#kvpoll-run) |"
        )
    if parser.notes:
        yield from ("", parser.notes)
    yield from ("", "```sh", *EXAMPLES[name], "```")


def _row(action: argparse.Action) -> str:
    return f"| `{_spelling(action)}` | {action.help} |"


def _spelling(action: argparse.Action) -> str:
    """How an argument is written. argparse's own usage text differs between Python versions and
    terminal widths.
    """
    value = f"{{{','.join(action.choices)}}}" if action.choices else str(action.metavar)
    if action.option_strings:
        return ", ".join(action.option_strings) + ("" if action.nargs == 0 else f" {value}")
    return {"?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}.get(
        str(action.nargs), value
    )


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page(), encoding="utf-8")
