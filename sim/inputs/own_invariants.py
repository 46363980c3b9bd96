"""A user's own invariants: the decorator that defines one, and loading them for ``--check``."""

from __future__ import annotations

import functools
import inspect
import reprlib
import typing
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any

from kvpoll.sim.inputs.user_files import reference_of, require_asserts, run_file
from kvpoll.spec.blame import blame
from kvpoll.spec.invariants import Invariant, Monitor
from kvpoll.spec.invariants.monitor import TimedMonitor
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.trace import EVENTS, Event, Pair, Violated

Check = Callable[[Any], bool | None]
"""A user's function that checks one event."""


def invariant(
    sentence: str, *, forbids_event: bool = False
) -> Callable[[Callable[[Any], bool | None] | type[Monitor]], Invariant]:
    """Return a decorator that makes an invariant, named after what it decorates.

    ``sentence`` states what must hold. A check in which the invariant is never called has no
    verdict, unless ``forbids_event`` declares that its events are not meant to occur.

    A function takes one event; its annotation selects the event types of ``kvpoll.spec.trace``. It
    reports a violation with ``assert`` or by returning False, which may be NumPy's or torch's. It
    must keep no state. A check that needs state is a subclass of
    ``kvpoll.spec.invariants.Monitor``, whose methods report in the same ways, or with ``violate``.
    The number 0 counts as False. A result such as a text raises TypeError in the run.

    Raises TypeError for a coroutine or a generator, whose body would never run, and BadInput if
    `python -O` has removed its asserts.
    """
    if not isinstance(sentence, str):
        raise TypeError('@invariant needs a sentence: write @invariant("What must hold.")')

    def define(check: Check | type[Monitor]) -> Invariant:
        name = check.__name__
        monitor = check if isinstance(check, type) else _monitor_of(check)
        if not issubclass(monitor, Monitor) or not monitor.handles:
            raise TypeError(
                f"{name} must be a Monitor with a handler, such as on_resulted(self, event)"
            )
        monitor.invariant = name
        _wrap_handlers(monitor)
        users_file = inspect.stack(0)[1].filename
        require_asserts(users_file)
        return Invariant(
            name, name, "safety", monitor, sentence, origin=users_file, forbids_event=forbids_event
        )

    return define


def reference_to(own: Invariant) -> str:
    """Return the value of ``--check`` that loads this invariant."""
    return reference_of(own.origin or "?", own.id)


def load_invariants(reference: str) -> list[Invariant]:
    """Run ``FILE.py``, and return the invariant ``:NAME`` or all that it has. Raises BadInput."""
    variables, name = run_file("--check", reference)
    # A built-in invariant that the file has imported has no origin.
    defined = {
        value.id: value
        for value in variables.values()
        if isinstance(value, Invariant) and value.origin
    }
    if name in defined:
        return [defined[name]]
    if defined and not name:
        return list(defined.values())
    hint = nearest(name, defined) if defined else ""
    raise BadInput(
        f"--check {reference}: no such invariant{hint}; define it with @invariant at the top level"
    )


# -- a user's monitor


def _wrap_handlers(monitor: type[Monitor]) -> None:
    """Make the results of a monitor's methods count, and their exceptions name the invariant."""
    for name in {*monitor.handles.values(), "begin", "lapse", "finish"}:
        method = inspect.getattr_static(monitor, name, None)
        if method not in (None, Monitor.finish, TimedMonitor.finish):
            _require_plain(getattr(monitor, name))
            setattr(monitor, name, _checking(name, method))


def _require_plain(function: Callable[..., Any]) -> None:
    """Raise TypeError if a call of this function would not run its body."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if any(test(function) for test in tests):
        raise TypeError(
            f"{function.__name__} would never run; write a plain function, without async or yield"
        )


def _checking(name: str, method: Any) -> Callable[..., None]:
    """Wrap a method of any kind. Its first argument is an event, or the time in seconds."""

    @functools.wraps(method)
    def call(monitor: Monitor, /, *arguments: Any, **keywords: Any) -> None:
        subject = next(iter((*arguments, *keywords.values())), None)
        bound = method.__get__(monitor, type(monitor)) if hasattr(method, "__get__") else method
        try:
            if subject is None:  # ``begin`` checks nothing.
                bound()
                return
            message = _failure_of(functools.partial(bound, *arguments, **keywords))
        except Exception as error:
            occasion = repr(subject) if isinstance(subject, Event) else f"{name}()"
            blame(error, monitor.invariant, occasion)
            raise
        if message is None:
            return
        if isinstance(subject, Event):
            monitor.violate(subject.t, subject.node, _pair_of(subject), message or repr(subject))
        else:
            monitor.violate(subject, "R", None, message or f"{name}() has failed")

    return call


def _failure_of(check: Callable[[], Any]) -> str | None:
    """Return None if a check holds, or else its message, which may be ""."""
    try:
        return "" if _is_false(check()) else None
    except AssertionError as error:
        # pytest appends its explanation of the assertion, on further lines.
        message, _, _ = str(error).partition("\n")
        return message


# -- a user's function


def _monitor_of(check: Check) -> type[Monitor]:
    """Return a monitor that passes each event of the annotated types to the function."""
    _require_plain(check)
    event_types = _event_types_of(check)

    class FunctionMonitor(Monitor):
        def check_event(self, event: Any) -> bool | None:
            return check(event)

    FunctionMonitor.handles = {kind: "check_event" for kind in event_types if kind is not Violated}
    return FunctionMonitor


def _event_types_of(check: Check) -> tuple[Any, ...]:
    """Return the event types that annotate a function's parameter. Raises TypeError."""
    parameters = list(inspect.signature(check).parameters)
    annotation = None
    if len(parameters) == 1:
        annotation = typing.get_type_hints(check, localns=EVENTS).get(parameters[0])
    if annotation is Event:
        return tuple(EVENTS.values())
    event_types = typing.get_args(annotation) or (annotation,)
    if not all(kind in EVENTS.values() for kind in event_types):
        example = f"def {check.__name__}(event: Resulted)"
        raise TypeError(
            f"annotate the one parameter with event types of kvpoll.spec.trace, as in `{example}`"
        )
    return event_types


def _pair_of(event: Event) -> Pair | None:
    """Return the (room, attempt) that an event is about, if it is about one."""
    incarnation = getattr(event, "incarnation", None)
    return getattr(event, "pair", None) or getattr(incarnation, "pair", None)


def _is_false(result: Any) -> bool:
    """Return whether a check's result is False or 0, or an array or tensor with that in it.

    Raises TypeError for any other kind of result. A text, say, is true but may report an error.
    """
    if result is None:
        return False
    if isinstance(result, bool | int | float):
        return not result
    if isinstance(result, Awaitable | Generator | AsyncGenerator):
        raise TypeError(
            f"it returned a {type(result).__name__}, which would never run; return True or False"
        )
    # NumPy and torch are not imported for this. Both convert their values to Python's.
    if hasattr(result, "tolist"):
        return _is_false(result.tolist())
    if isinstance(result, list | tuple):
        return any(map(_is_false, result))
    raise TypeError(f"it returned {reprlib.repr(result)}; return True, False or None")
