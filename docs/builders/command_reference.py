"""Writes the command reference from the argument parsers.

python -m builders.command_reference docs/commands.md
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from builders.markdown import code_spans, compact_table
from kvpoll.commands.verbs import EXAMPLES, EXIT_STATUSES, VERBS, parser_of

HEAD: Final = """\
# Commands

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

Files are UTF-8, with or without a byte order mark. Any other encoding is an error, except that a
stray byte in an engine's log is replaced.

[The result of a check](testing.md#the-result-of-a-check) says when a command exits with status 1
or 4, and what to do about a 4.
"""


def page() -> str:
    """Return the whole reference as Markdown."""
    index = [(f"[`{name}`](#kvpoll-{name})", summary) for name, summary in VERBS.items()]
    statuses = [(str(status), meaning) for status, meaning in EXIT_STATUSES.items()]
    lines = [
        HEAD,
        *compact_table(("subcommand", "purpose"), index),
        "",
        COMMON,
        *compact_table(("exit status", "meaning"), statuses),
    ]
    for name in VERBS:
        lines += _section(name)
    return "\n".join(lines) + "\n"


def _section(name: str) -> list[str]:
    parser = parser_of(name)
    actions = [action for action in parser._actions if action.dest not in ("help", "json")]
    positionals = [_spelling(action) for action in actions if not action.option_strings]
    usage = " ".join([parser.prog, *positionals, "[options]"])
    lines = ["", f"## {parser.prog}", "", f"Usage: `{usage}`", ""]
    lines += compact_table(("argument", "meaning"), _rows(name, actions))
    for paragraph in filter(None, (parser.notes, parser.exit_status)):
        lines += ["", paragraph]
    return [*lines, "", "```sh", *EXAMPLES[name], "```"]


def _rows(name: str, actions: list[argparse.Action]) -> Iterator[tuple[str, str]]:
    """Yield a row for each argument. The flags that are the same as those of ``run`` share one."""
    rows_of_run = [] if name == "run" else [_row(action) for action in parser_of("run")._actions]
    shared_flags = []
    for action in actions:
        if action.option_strings and _row(action) in rows_of_run:
            shared_flags.append(action.option_strings[0])
        else:
            yield _row(action)
    if shared_flags:
        yield code_spans(shared_flags), "as for [`run`](#kvpoll-run)"


def _row(action: argparse.Action) -> tuple[str, str]:
    return f"`{_spelling(action)}`", str(action.help)


def _spelling(action: argparse.Action) -> str:
    """Return how an argument is written.

    argparse's own usage text differs between Python versions and terminal widths.
    """
    names = action.metavar if isinstance(action.metavar, tuple) else [str(action.metavar)]
    value = f"{{{','.join(action.choices)}}}" if action.choices else " ".join(names)
    if action.option_strings:
        flags = ", ".join(action.option_strings)
        return flags if action.nargs == 0 else f"{flags} {value}"
    by_nargs = {"?": f"[{value}]", "*": f"[{value} ...]", "+": f"{value} ..."}
    return by_nargs.get(str(action.nargs), value)


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(page(), encoding="utf-8")
