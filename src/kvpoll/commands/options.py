"""Options that several subcommands share, declared once so that they mean the same everywhere."""

from __future__ import annotations

import argparse
import contextlib
import re
import tempfile
import textwrap
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NoReturn

from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.source import BadInput, nearest

NEEDS: Final = {
    "speed": (("real",), "requires --real"),
    "transport": (("real",), "requires --real"),
    "connector": (("engine",), "requires --engine"),
    "jobs": (("seeds", "hunts"), "requires --seeds N"),
    "backend": (("seeds", "hunts"), "requires --seeds N"),
    "store": (("seeds", "hunts"), "requires --seeds N"),
}
"""Option -> the options of which it needs one, and the end of the error message."""


class Paragraphs(argparse.HelpFormatter):
    """A help formatter that keeps paragraphs apart, and does not wrap indented example commands."""

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        return "\n".join(
            line if line.startswith(" ") else textwrap.fill(line, width)
            for line in text.split("\n")
        )


class _Store(argparse.Action):
    """Stores an option's value as argparse does, and records one that it replaces."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        assert isinstance(parser, Parser)
        earlier = parser.given.get(self, values)
        if option_string and earlier != values:
            parser.overridden.append(
                f"{option_string} {earlier} is ignored, because {option_string} {values} "
                "follows; give the option once"
            )
        parser.given[self] = values
        setattr(namespace, self.dest, values)


class Collect(argparse.Action):
    """Appends an option as it was typed, with its value."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        """Leave the default alone, which all parses share."""
        earlier = getattr(namespace, self.dest) or []
        setattr(namespace, self.dest, [*earlier, (option_string, values)])


class Parser(argparse.ArgumentParser):
    """A parser that raises BadInput with the nearest valid name instead of exiting.

    * notes: a subcommand's own epilog, without the examples and exit statuses that are added to it.
    * exit_status: a subcommand's own paragraph on its exit status, if the usual one does not fit.
    * overridden: a warning for each value that a repeated option has replaced.
    * spellings: by the ``dest`` of a ``Collect`` option, a pattern for its further names.
    """

    notes = ""
    exit_status = ""

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_abbrev=False, **options)
        self.given: dict[argparse.Action, Any] = {}
        self.overridden: list[str] = []
        self.spellings: dict[str, re.Pattern[str]] = {}
        self.register("action", None, _Store)

    def accept_spellings(self, words: Sequence[str]) -> None:
        """Declare the options among these words that match ``spellings``."""
        for name in {word.partition("=")[0] for word in words} - {*self._option_string_actions}:
            for dest, pattern in self.spellings.items():
                if pattern.fullmatch(name):
                    self.add_argument(name, dest=dest, action=Collect, help=argparse.SUPPRESS)

    def error(self, message: str) -> NoReturn:
        """Raise BadInput instead of printing the usage and exiting."""
        raise BadInput(f"{message}; see `{self.prog} --help`")

    def _check_value(self, action: argparse.Action, value: Any) -> None:
        if action.choices is not None and value not in action.choices:
            what = action.option_strings[0] if action.option_strings else action.dest
            names = [str(choice) for choice in action.choices]
            raise BadInput(f"unknown {what} {value!r}{nearest(value, names)}")


def add_defects(parser: argparse.ArgumentParser) -> None:
    """--defect NAME"""
    parser.add_argument(
        "--defect",
        metavar="NAME",
        action="append",
        default=[],
        dest="defects",
        help=(
            "add a defect to the profile: a name from `kvpoll list defects`, or a file (repeatable)"
        ),
    )


def add_adapter(parser: argparse.ArgumentParser) -> None:
    """--adapter NAME"""
    parser.add_argument(
        "--adapter",
        choices=tuple(ADAPTERS),
        help=(
            "use the settings of this engine adapter: its attempt numbers, dispatch order, "
            "transport and timeouts"
        ),
    )


def add_changes(parser: argparse.ArgumentParser) -> None:
    """--adapter NAME, --defect NAME, --set NAME=VALUE"""
    add_adapter(parser)
    add_defects(parser)
    add_settings(parser)


def add_settings(parser: argparse.ArgumentParser) -> None:
    """--set NAME=VALUE"""
    parser.add_argument(
        "--set",
        metavar="NAME=VALUE",
        action="append",
        default=[],
        dest="changes",
        help=(
            "override a decision, timeout or limit; "
            "see `kvpoll list decisions numbers` (repeatable)"
        ),
    )


def add_checks(parser: argparse.ArgumentParser) -> None:
    """--check FILE.py:NAME, --hooks FILE.py:NAME"""
    parser.add_argument(
        "--check",
        metavar="FILE.py[:NAME]",
        action="append",
        default=[],
        dest="checks",
        help=(
            "also check your own invariant NAME, or all of the file's; "
            "this runs the Python file (repeatable)"
        ),
    )
    add_hooks(parser, "simulate with your own bug: the class of hooks NAME, or all of the file's")


def add_require_checked(parser: argparse.ArgumentParser) -> None:
    """--require-checked"""
    parser.add_argument(
        "--require-checked",
        action="store_true",
        help=(
            "also fail for a warning: a drawn fault misses, a fault is cut short, a setting is not "
            "applied, or an invariant breaks that [[expect]] allows only by its wildcard"
        ),
    )


def add_hooks(parser: argparse.ArgumentParser, help_text: str) -> None:
    """--hooks FILE.py:NAME"""
    help_text += "; this runs the Python file (repeatable)"
    parser.add_argument(
        "--hooks", metavar="FILE.py[:NAME]", action="append", default=[], help=help_text
    )


PROFILE_HELP: Final = (
    "protocol variant to run; see `kvpoll list profiles` (default: the scenario's, or reference)"
)


def add_profile(parser: argparse.ArgumentParser, default: str | None, help_text: str) -> None:
    """--profile NAME"""
    parser.add_argument("--profile", metavar="NAME", default=default, help=help_text)


def add_seed(parser: argparse.ArgumentParser) -> None:
    """--seed N"""
    parser.add_argument(
        "--seed", metavar="N", type=whole, default=0, help="random seed (default: 0)"
    )


def add_verbose(parser: argparse.ArgumentParser, help_text: str) -> None:
    """-v, --verbose"""
    parser.add_argument("-v", "--verbose", action="store_true", help=help_text)


def add_real(parser: argparse.ArgumentParser) -> None:
    """--real, --speed X, --transport NAME"""
    group = parser.add_argument_group("real processes")
    group.add_argument(
        "--real", action="store_true", help="run on real processes, sockets and memory"
    )
    group.add_argument(
        "--speed",
        metavar="X",
        type=lasting,
        help="with --real: clock speedup over wall time (default: the scenario's, or 20)",
    )
    group.add_argument(
        "--transport",
        choices=("shm", "tcp"),
        help="with --real: KV transport (default: the adapter's, or shm)",
    )


def add_engine(parser: argparse.ArgumentParser) -> None:
    """--engine NAME, --connector NAME"""
    group = parser.add_argument_group("real engines")
    group.add_argument(
        "--engine",
        choices=("vllm", "sglang"),
        help="run on a prefill and a decode server of this engine, on this machine's CPU",
    )
    group.add_argument(
        "--connector",
        metavar="NAME",
        help="with --engine: KV connector; kvpoll (default), nixl, or mooncake (SGLang only)",
    )


def check_dependent_options(arguments: argparse.Namespace) -> None:
    """Raise BadInput if an option is given without the one that it needs."""
    for option, (needed, problem) in NEEDS.items():
        is_given = getattr(arguments, option, None) is not None
        if is_given and not any(getattr(arguments, name, None) for name in needed):
            raise BadInput(f"--{option} {problem}")


def repeated(arguments: argparse.Namespace, *names: str) -> list[str]:
    """Return the words that repeat these options on a command line.

    Defaults are left out, except for the scenario, the profile and the seed.
    """
    words: list[str] = []
    for name in names:
        for action in arguments.parser._actions:
            if action.dest == name:
                words += _words_of(action, getattr(arguments, name))
    return words


def _words_of(action: argparse.Action, given: object) -> list[str]:
    is_always_shown = action.dest in ("profile", "seed", "scenario")
    if given is None or (given == action.default and not is_always_shown):
        return []
    flag = list(action.option_strings[-1:])  # A positional argument has none.
    words: list[str] = []
    for value in given if isinstance(given, list) else [given]:
        words += flag
        if isinstance(value, float):
            words.append(f"{value:g}")
        elif value is not True:
            words.append(str(value))
    return words


def _number(
    kind: type[int] | type[float], valid: str, fits: Callable[[float], bool]
) -> Callable[[str], Any]:
    """An argparse type for a number, whose error states the valid range."""

    def read(text: str) -> float:
        with contextlib.suppress(ValueError):
            number = kind(text)
            if fits(number):
                return number
        raise argparse.ArgumentTypeError(f"must be {valid}, got {text!r}")

    return read


whole = _number(int, "an integer", lambda number: True)
counted = _number(int, "1 or more", lambda number: number >= 1)
lasting = _number(float, "a number above 0", lambda number: 0 < number < float("inf"))


def unwritable(path: Path, error: OSError, instead: str = "path") -> BadInput:
    """Return the error for a file or folder that cannot be written."""
    return BadInput(f"{path}: cannot be written: {error.strerror}; choose another {instead}")


def folder_to_write(path: Path) -> Path:
    """Create and test a folder for later files, so that BadInput comes before the work."""
    try:
        path.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=path).close()
    except OSError as error:
        raise unwritable(path, error) from None
    return path
