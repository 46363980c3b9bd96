"""A user's own invariants: defining them, and naming them on the command line
as ``FILE.py:NAME``.
"""

from __future__ import annotations

import functools
import inspect
import typing
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any

from kvpoll.sim.inputs.user_files import reference_of, run_file
from kvpoll.spec.blame import blame
from kvpoll.spec.invariants import Invariant, Monitor
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.trace import EVENTS, Event


def invariant(sentence: str) -> Callable[[Callable[[Any], bool | None] | type[Monitor]], Invariant]:
    """Decorator that makes an invariant, named after what it decorates. ``sentence`` states what
    must hold.

    A function takes one event; its annotation selects the event types of ``kvpoll.spec.trace``. It
    reports a violation with ``assert`` or by returning False, which may be NumPy's or torch's. It
    must keep no state. A check that needs state is a subclass of
    ``kvpoll.spec.invariants.Monitor``.

    Raises TypeError for a coroutine or a generator, whose body would never run.
    """
    if not isinstance(sentence, str):
        raise TypeError('@invariant needs a sentence: write @invariant("What must hold.")')

    def define(check: Callable[[Any], bool | None] | type[Monitor]) -> Invariant:
        monitor = check if isinstance(check, type) else _monitor_of(check)
        if not issubclass(monitor, Monitor) or not monitor.handles:
            raise TypeError(
                f"{check.__name__} must be a Monitor with a handler, such as on_resulted(self, "
                "event)"
            )
        monitor.invariant = check.__name__
        for name in {*monitor.handles.values(), "begin", "lapse"}:
            if inspect.isfunction(inspect.getattr_static(monitor, name, None)):
                _require_plain(getattr(monitor, name))
                setattr(monitor, name, _naming_errors(getattr(monitor, name)))
        origin = inspect.stack(0)[1].filename
        return Invariant(check.__name__, check.__name__, "safety", monitor, sentence, origin=origin)

    return define


def _require_plain(function: Callable[..., Any]) -> None:
    """Raise TypeError if a call of this function would not run its body."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if any(test(function) for test in tests):
        raise TypeError(
            f"{function.__name__} would never run; write a plain function, without async or yield"
        )


def _is_false(result: Any) -> bool:
    """Return whether a check's result is False, or an array or tensor with a False in it.

    Raises TypeError for a result that is still to be computed.
    """
    if result is None or isinstance(result, bool):
        return result is False
    if isinstance(result, Awaitable | Generator | AsyncGenerator):
        raise TypeError(
            f"it returned a {type(result).__name__}, which would never run; return True or False"
        )
    # NumPy and torch are not imported for this. Both convert their values to Python's.
    if hasattr(result, "tolist"):
        return _is_false(result.tolist())
    return isinstance(result, list | tuple) and any(map(_is_false, result))


def _naming_errors(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a monitor's method, so that its exceptions name the invariant and the event."""

    @functools.wraps(method)
    def call(monitor: Monitor, /, *arguments: Any, **keywords: Any) -> Any:
        try:
            return method(monitor, *arguments, **keywords)
        except Exception as error:
            events = [argument for argument in arguments if isinstance(argument, Event)]
            blame(error, monitor.invariant, repr(events[0]) if events else f"{method.__name__}()")
            raise

    return call


def _monitor_of(check: Callable[[Any], bool | None]) -> type[Monitor]:
    _require_plain(check)
    names = list(inspect.signature(check).parameters)
    hint = typing.get_type_hints(check, localns=EVENTS).get(names[0]) if len(names) == 1 else None
    kinds = tuple(EVENTS.values()) if hint is Event else typing.get_args(hint) or (hint,)
    if not all(kind in EVENTS.values() for kind in kinds):
        example = f"def {check.__name__}(event: Resulted)"
        raise TypeError(
            f"annotate the one parameter with event types of kvpoll.spec.trace, as in `{example}`"
        )

    class FunctionMonitor(Monitor):
        def check_event(self, event: Any) -> None:
            try:
                text = "" if _is_false(check(event)) else None
            except AssertionError as error:
                text = str(error).partition("\n")[0]
            if text is not None:
                pair = getattr(event, "pair", None) or getattr(
                    getattr(event, "incarnation", None), "pair", None
                )
                self.violate(event.t, event.node, pair, text or repr(event))

    FunctionMonitor.handles = {
        kind: "check_event" for kind in kinds if kind is not EVENTS["Violated"]
    }
    return FunctionMonitor


def reference_to(own: Invariant) -> str:
    """The value of ``--check`` that loads this invariant."""
    return reference_of(own.origin or "?", own.id)


def load_invariants(reference: str) -> list[Invariant]:
    """Run ``FILE.py`` and return the invariant ``:NAME``, or all that it defines.
    Raises BadInput.
    """
    names, name = run_file("--check", reference)
    found = {
        each.id: each for each in names.values() if isinstance(each, Invariant) and each.origin
    }
    if not found or (name and name not in found):
        hint = nearest(name, found) if found else ""
        raise BadInput(
            f"--check {reference}: no such invariant{hint}; "
            "define it with @invariant at the top level"
        )
    return [found[name]] if name else list(found.values())
