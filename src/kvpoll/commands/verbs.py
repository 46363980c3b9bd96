"""The subcommands, and the one place that turns their errors into a message and an exit status.

No user action ends in a traceback. Invalid input is reported in one line with its place, cause and
fix, and status 2. An internal error is one line too, with status 3; KVPOLL_DEBUG=1 adds the
traceback.

Each subcommand is a module of the same name: ``add`` declares its options, and ``act`` runs it and
returns the exit status. Only the module of the given subcommand is imported.
"""

from __future__ import annotations

import argparse
import errno
import io
import os
import sys
import traceback
from collections.abc import Sequence
from importlib import import_module
from typing import Final, Protocol, cast

from kvpoll import __version__
from kvpoll.commands.options import Paragraphs, Parser
from kvpoll.commands.screen import (
    BAD_INPUT,
    DEFECT,
    HOLDS,
    INCONCLUSIVE,
    INTERRUPTED,
    VIOLATED,
    Screen,
)
from kvpoll.spec.blame import blame_of
from kvpoll.spec.extras import how_to_install
from kvpoll.spec.file_access import protecting_inputs
from kvpoll.spec.source import BadInput, nearest

VERBS: Final = {
    "demo": "Reproduce the known races, simulate traffic with faults, and prove the tables.",
    "reproduce": "Run known races and report what goes wrong under each profile.",
    "run": "Run a scenario with one or many seeds; report violations, failures and latency.",
    "explore": (
        "Check every interleaving of a small scenario and write the shortest counterexamples."
    ),
    "prove": "Prove that the protocol is safe, and neither hangs nor leaks.",
    "check": "Give one verdict on a change to the protocol, from proof, explorer and simulator.",
    "fuzz": (
        "Search a vLLM connector or an SGLang backend for invariant violations, "
        "and shrink each to a few steps."
    ),
    "shrink": "Minimize a run that breaks an invariant and write it as a scenario file.",
    "replay": "Repeat a recorded run and compare it byte for byte with its trace.",
    "validate": "Check a trace, or the recordings of a stock engine, against the invariants.",
    "view": (
        "Show a race, scenario, counterexample or trace as an HTML page, "
        "a figure or a Perfetto trace."
    ),
    "diagram": "Print the state machine of a role in Mermaid.",
    "list": (
        "Find the races that match an engine's log; list scenarios, profiles, timeouts, "
        "invariants and more."
    ),
    "up": "Start a local cluster of real processes under load, watch it and inject faults.",
    "serve": "Run the bootstrap server, where prefill ranks register and decode ranks find them.",
    "doctor": "Test this machine's transports, the KV path between two hosts, or a running pair.",
    "convert": "Write a file of an earlier release in today's format.",
    "bench": "Benchmark kvpoll against comparable tools on this machine (needs a checkout).",
}


EXAMPLES: Final = {
    "demo": ("kvpoll demo",),
    "reproduce": ("kvpoll reproduce sglang-24772", "kvpoll reproduce sglang-25125 --real"),
    "run": (
        "kvpoll run sglang-24772 --profile before-sglang-24772",
        "kvpoll run --seeds 200 --store seeds.jsonl",
    ),
    "explore": ("kvpoll explore one-room-small --profile sglang-0.5.23 --out counterexamples",),
    "prove": ("kvpoll prove", "kvpoll prove --defect source-pages-reused-at-once"),
    "check": ("kvpoll check source-pages-reused-at-once",),
    "fuzz": ("kvpoll fuzz NixlConnector --budget 300", "kvpoll fuzz mooncake --cases 500 --jobs 4"),
    "shrink": ("kvpoll shrink sglang-21299 --profile before-sglang-21299 --invariant S7",),
    "replay": ("kvpoll run happy --record trace.jsonl", "kvpoll replay trace.jsonl"),
    "validate": ("kvpoll run happy --record trace.jsonl", "kvpoll validate trace.jsonl"),
    "view": ("kvpoll view sglang-24772 --out race.html", "kvpoll view sglang-24772 --out race.png"),
    "diagram": ("kvpoll diagram sender",),
    "list": (
        "kvpoll list numbers --profile sglang-0.5.23",
        "kvpoll list scenarios pp-abort",
        "kvpoll list races 'KV checksum mismatch'",
    ),
    "up": ("kvpoll up --kill decode0 --at 5 --for 3",),
    "serve": ("kvpoll serve --port 8998",),
    "doctor": ("kvpoll doctor shm tcp",),
    "convert": ("kvpoll convert campaign.sqlite",),
    "bench": ("kvpoll bench steps",),
}

DISK_IS_FULL: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

OUT_OF_MEMORY: Final = (
    "out of memory; give the process more (see `ulimit -v`), or use a smaller input: "
    "in a scenario, fewer ranks, kv_pages or requests"
)

EXIT_STATUSES: Final = {
    HOLDS: "success",
    VIOLATED: "a check failed",
    BAD_INPUT: "invalid input",
    DEFECT: "internal error",
    INCONCLUSIVE: "no verdict",
    INTERRUPTED: "interrupted",
}

EPILOG: Final = (
    f"Exit status: {', '.join(f'{status} {meaning}' for status, meaning in EXIT_STATUSES.items())}."
)


class Subcommand(Protocol):
    """What the module of a subcommand defines."""

    def add(self, parser: Parser) -> None:
        """Declare its options."""

    def act(self, arguments: argparse.Namespace, screen: Screen) -> int:
        """Run it, and return the exit status."""


def perform(words: list[str]) -> int:
    """Execute a command line and return the exit status. Only KeyboardInterrupt is passed on."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # The locale may lack a character of a title.
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        return _interruptibly(words)
    except BadInput as error:
        return _fail(_one_line(error), BAD_INPUT)
    except BrokenPipeError:
        # The reader (head, less) has seen enough. Python would complain again when it flushes at
        # exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return INTERRUPTED
    except MemoryError as error:
        # The frames hold what has filled the memory, and printing needs some.
        traceback.clear_frames(error.__traceback__)
        return _fail(OUT_OF_MEMORY, BAD_INPUT)
    except Exception as error:
        if problem := _environment_problem(error, words):
            return _fail(problem, BAD_INPUT)
        if os.environ.get("KVPOLL_DEBUG"):
            traceback.print_exc()
        if blamed := blame_of(error):
            return _fail(f"{blamed}; KVPOLL_DEBUG=1 shows the traceback", DEFECT)
        problem = f"internal error: {type(error).__name__}: {_one_line(error)}"
        return _fail(f"{problem}; please report it with the output of KVPOLL_DEBUG=1", DEFECT)


def _environment_problem(error: Exception, words: list[str]) -> str | None:
    """Describe an error that the user can fix: a missing package, a full disk, or the locale."""
    if isinstance(error, ModuleNotFoundError):
        package = (error.name or "kvpoll").partition(".")[0]
        if package != "kvpoll":
            problem = f"`kvpoll {words[0]}` needs {error.name}, which is not installed"
            return f"{problem}: {how_to_install(error.name)}"
    if isinstance(error, OSError) and error.errno in DISK_IS_FULL:
        return f"cannot write: {error.strerror}; free some disk space and retry"
    if isinstance(error, UnicodeEncodeError) and error.encoding != "utf-8":
        problem = f"{error.object[:200]!r} cannot be encoded in this locale ({error.encoding})"
        return f"{problem}; set PYTHONUTF8=1"
    return None


def _interruptibly(words: list[str]) -> int:
    """Execute a command line. An error in the cleanup after Ctrl-C counts as that interruption."""
    try:
        return _act(words)
    except Exception as error:
        earlier = error.__context__
        while earlier is not None and not isinstance(earlier, KeyboardInterrupt):
            earlier = earlier.__context__
        if earlier is None:
            raise
    raise KeyboardInterrupt


def _act(words: list[str]) -> int:
    if not words:
        _main_parser().print_help(sys.stderr)
        return BAD_INPUT
    if words[0].startswith("-"):
        _main_parser().parse_args(words)
    arguments = read(words)
    overridden = arguments.parser.overridden
    if overridden and getattr(arguments, "require_checked", False):
        raise BadInput(overridden[0])
    screen = Screen()
    screen.warn(*overridden)
    with protecting_inputs():
        return int(arguments.act(arguments, screen))


def _main_parser() -> Parser:
    """The parser of ``kvpoll`` itself; ``read`` looks up the subcommand."""
    verbs = "\n".join(f"  {name:<10} {summary}" for name, summary in VERBS.items())
    parser = Parser(
        prog="kvpoll",
        usage="kvpoll SUBCOMMAND ...",
        epilog=(
            f"subcommands:\n{verbs}\n\nRun `kvpoll SUBCOMMAND --help` for its options.\n{EPILOG}"
        ),
        description=(
            "Simulate, check and run the KV-transfer protocol of prefill/decode disaggregation."
        ),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=f"kvpoll {__version__}")
    return parser


def parser_of(verb: str) -> Parser:
    """The parser of one subcommand.

    Raises BadInput for an unknown one, with the nearest valid name.
    """
    if verb not in VERBS:
        raise BadInput(f"unknown subcommand {verb!r}{nearest(verb, VERBS)}")
    module = cast(Subcommand, import_module(f"kvpoll.commands.{verb}"))
    parser = Parser(
        prog=f"kvpoll {verb}",
        description=VERBS[verb],
        formatter_class=Paragraphs,
    )
    parser.add_argument(
        "--json", action="store_true", help="print one JSON object on standard output"
    )
    parser.set_defaults(act=module.act, parser=parser)
    module.add(parser)
    parser.notes = parser.epilog or ""
    paragraphs = [parser.notes] if parser.notes else []
    if verb in EXAMPLES:
        paragraphs.append("\n  ".join(["example:", *EXAMPLES[verb]]))
    paragraphs.append(parser.exit_status or EPILOG)
    parser.epilog = "\n\n".join(paragraphs)
    return parser


def read(words: Sequence[str]) -> argparse.Namespace:
    """Parse one command line that starts with its subcommand. Raises BadInput."""
    verb, *rest = words
    parser = parser_of(verb)
    parser.accept_spellings(rest)
    arguments, unknown = parser.parse_known_args(rest)
    if unknown:
        given = unknown[0].partition("=")[0]
        if not given.startswith("-"):
            raise BadInput(f"unexpected argument {unknown[0]!r}; see `{parser.prog} --help`")
        options = [
            name
            for action in parser._actions
            for name in action.option_strings
            if name.startswith("--")
        ]
        raise BadInput(f"{parser.prog} has no option {given!r}{nearest(given, options)}")
    return arguments


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split())


def _fail(message: str, status: int) -> int:
    print(f"kvpoll: {message}", file=sys.stderr)
    return status
