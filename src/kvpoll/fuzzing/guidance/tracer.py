"""Records the lines and branches that the tested code reaches, with SlipCover.

A probe reports only once in a process. Each case runs in a fork, so it reports all that the warm-up
has not reached.
"""

from __future__ import annotations

import ast
import bisect
import dis
import functools
import gc
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, ClassVar, Final, NamedTuple

from kvpoll.fuzzing.guidance.scope import Scope

NEVER_REMOVE: Final = -1
"""SlipCover's threshold for removing a probe that has reported. Each fork would have to redo it."""

_CATCHES: Final = dis.opmap["CHECK_EXC_MATCH"]

Point = tuple[str, int | tuple[int, int]]
"""A file, with a line or with a branch from one line to another."""


class Moment(NamedTuple):
    """One turn of the schedulers in a case, with the points that it was the first to reach.

    * step: the index of the wait in which it ran, or the number of steps if it ran after them. It
      is None for the start and the probe requests.
    * turns, after_s: since that wait began.
    * is_active: something happened in it.
    """

    step: int | None
    turns: int = 0
    after_s: float = 0.0
    is_active: bool = False
    points: tuple[Point, ...] = ()


class Tracer:
    """Puts probes into the files of a scope, also into those that are imported later.

    Raises ImportError without SlipCover.

    * files: those that were already imported.
    * untraced: the file and the name of each function that got no probes.
    """

    active: ClassVar[Any] = None
    """This process's ``slipcover.Slipcover``, once a tracer has been made."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.files: set[str] = set()
        self.untraced: set[tuple[str, str]] = set()
        self._prefixes = scope.connector + scope.scheduler

        slipcover = import_module("slipcover")
        Tracer.active = slipcover.Slipcover(branch=True, d_miss_threshold=NEVER_REMOVE)
        # SlipCover puts a probe on each line that this function of its module returns.
        its_globals = vars(import_module("slipcover.slipcover"))
        its_globals["findlinestarts"] = functools.partial(
            _probed_lines, its_globals["findlinestarts"]
        )
        self._probe_existing_functions()
        self._probe_later_imports()

    def _probe_existing_functions(self) -> None:
        gc.unfreeze()  # ``get_objects`` leaves out the frozen ones.
        functions = [found for found in gc.get_objects() if type(found) is FunctionType]
        gc.freeze()
        for function in functions:
            code = function.__code__
            if code.co_filename.startswith(self._prefixes):
                self.files.add(code.co_filename)
                function.__code__ = self._probed(code)

    def _probe_later_imports(self) -> None:
        original_get_code = SourceFileLoader.get_code

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            code = original_get_code(loader, name)
            if code is not None and code.co_filename.startswith(self._prefixes):
                return self._probed(code)
            return code

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]

    def _probed(self, code: CodeType) -> CodeType:
        """Return the same code with probes.

        Branches are marked in the source. So code that differs from its source, as after pytest has
        rewritten its assertions, stays as it is.
        """
        marked = _marked(code.co_filename).get(code)
        if marked is None:
            self.untraced.update((code.co_filename, inner.co_name) for inner in _nested(code))
            return code
        return _instrumented(code.co_filename, marked)


def take() -> tuple[Point, ...]:
    """Return the points that were reached since the last call."""
    if not Tracer.active:
        return ()
    reached_by_file = Tracer.active.newly_seen
    points: list[Point] = []
    for file, reached in reached_by_file.items():
        points += [(file, line_or_branch) for line_or_branch in reached]
    reached_by_file.clear()
    return tuple(points)


def _probed_lines(
    line_starts_of: Callable[[CodeType], Iterable[tuple[int, int]]], code: CodeType
) -> list[tuple[int, int]]:
    """Return the bytecode offset and the number of each line that gets a probe in Python 3.11.

    These are the first two of a function and of each exception handler. The branches imply the
    others, and a probe on every line would slow a case by a third.
    """
    line_starts = list(line_starts_of(code))
    opcodes = code.co_code[::2]  # An instruction is an opcode and one byte of argument.
    handler_offsets = [2 * index for index, opcode in enumerate(opcodes) if opcode == _CATCHES]
    probed: set[tuple[int, int]] = set()
    for offset in (0, *handler_offsets):
        first = bisect.bisect(line_starts, (offset, 0))
        probed.update(line_starts[first : first + 2])
    return sorted(probed)


@functools.cache
def _instrumented(file: str, marked: CodeType) -> CodeType:
    """Insert the probes. ``file`` is for the cache: equal code of two files compares equal."""
    # Given a parent, which is the second argument, SlipCover skips its slow inventory of lines.
    probed: CodeType = Tracer.active.instrument(marked, marked)
    return probed


@functools.cache
def _marked(file: str) -> dict[CodeType, CodeType]:
    """Map each code object of a file to the same code with SlipCover's marks at its branches."""
    try:
        source = Path(file).read_bytes()
        marked_tree = import_module("slipcover.branch").preinstrument(ast.parse(source))
        plain = _by_name_and_line(compile(source, file, "exec", dont_inherit=True))
        marked = _by_name_and_line(compile(marked_tree, file, "exec", dont_inherit=True))
    except (OSError, SyntaxError, ValueError):
        return {}
    return {code: marked[key] for key, code in plain.items() if key in marked}


def _by_name_and_line(module: CodeType) -> dict[tuple[str, int], CodeType]:
    """Index a module's code objects. Lambdas are left out, since one line may have several."""
    return {
        (code.co_qualname, code.co_firstlineno): code
        for code in _nested(module)
        if code.co_name != "<lambda>"
    }


def _nested(code: CodeType) -> Iterator[CodeType]:
    """Yield a code object, and those of all functions and classes inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)
