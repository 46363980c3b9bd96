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
"""SlipCover's threshold for keeping a probe that has reported. Each fork would have to remove it
again.
"""

_CATCHES: Final = dis.opmap["CHECK_EXC_MATCH"]

Point = tuple[str, int | tuple[int, int]]
"""A file, with a line or with a branch from one line to another."""


class Moment(NamedTuple):
    """One turn of the schedulers in a case, with the points that it was the first to reach.

    step: the index of the wait in which it ran, or the number of steps if it ran after them; None
    for the start and the probes. turns, after_s: since that wait began. is_active: something
    happened in it.
    """

    step: int | None
    turns: int = 0
    after_s: float = 0.0
    is_active: bool = False
    points: tuple[Point, ...] = ()


class Tracer:
    """Puts probes into the files of a scope, also into those imported later. Raises ImportError
    without SlipCover.

    files: those that were already imported. untraced: the file and name of each function that got
    no probes.
    """

    active: ClassVar[Any] = None

    def __init__(self, scope: Scope) -> None:
        self.scope, self.files, self.untraced = scope, set[str](), set[tuple[str, str]]()
        Tracer.active = import_module("slipcover").Slipcover(
            branch=True, d_miss_threshold=NEVER_REMOVE
        )
        inner = vars(import_module("slipcover.slipcover"))
        inner["findlinestarts"] = functools.partial(_entries, inner["findlinestarts"])
        paths, load = scope.connector + scope.scheduler, SourceFileLoader.get_code
        gc.unfreeze()
        functions = [each for each in gc.get_objects() if type(each) is FunctionType]
        gc.freeze()
        for function in functions:
            if (code := function.__code__).co_filename.startswith(paths):
                self.files.add(code.co_filename)
                function.__code__ = self._probed(code)

        def get_code(loader: SourceFileLoader, name: str) -> CodeType | None:
            code = load(loader, name)
            return self._probed(code) if code and code.co_filename.startswith(paths) else code

        SourceFileLoader.get_code = get_code  # type: ignore[method-assign, assignment]

    def _probed(self, code: CodeType) -> CodeType:
        """Code that differs from its source, as after pytest has rewritten its assertions, stays as
        it is.
        """
        if (marked := _marked(code.co_filename).get(code)) is None:
            self.untraced.update((code.co_filename, each.co_name) for each in _nested(code))
            return code
        return _instrumented(code.co_filename, marked)


def take() -> tuple[Point, ...]:
    """The points that were reached since the last call."""
    seen = Tracer.active.newly_seen if Tracer.active else {}
    points = tuple((file, each) for file, reached in seen.items() for each in reached)
    seen.clear()
    return points


def _entries(
    lines: Callable[[CodeType], Iterable[tuple[int, int]]], code: CodeType
) -> list[tuple[int, int]]:
    """The lines that get a probe in Python 3.11, where one on every line would slow a case by a
    third.

    These are the first two of a function and of each exception handler. The branches imply the
    others.
    """
    starts = list(lines(code))
    entries = [2 * index for index, each in enumerate(code.co_code[::2]) if each == _CATCHES]
    firsts = (bisect.bisect(starts, (offset, 0)) for offset in (0, *entries))
    return sorted({each for first in firsts for each in starts[first : first + 2]})


@functools.cache
def _instrumented(file: str, marked: CodeType) -> CodeType:
    # with a parent, it leaves out its own slow inventory
    probed: CodeType = Tracer.active.instrument(marked, marked)
    return probed


@functools.cache
def _marked(file: str) -> dict[CodeType, CodeType]:
    """For each code object of a file, the same with SlipCover's marks at its branches."""
    try:
        source = Path(file).read_bytes()
        tree = import_module("slipcover.branch").preinstrument(ast.parse(source))
        plain, marked = (
            _named(compile(each, file, "exec", dont_inherit=True)) for each in (source, tree)
        )
    except (OSError, SyntaxError, ValueError):
        return {}
    return {code: marked[key] for key, code in plain.items() if key in marked}


def _named(module: CodeType) -> dict[tuple[str, int], CodeType]:
    return {
        (each.co_qualname, each.co_firstlineno): each
        for each in _nested(module)
        if each.co_name != "<lambda>"
    }


def _nested(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested(constant)
