"""A user's own invariants: the decorator that defines one, and loading them for ``--check``."""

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
    ``kvpoll.spec.invariants.Monitor``.

    Raises TypeError for a coroutine or a generator, whose body would never run.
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
    """Make the exceptions of a monitor's methods name the invariant and the event."""
    for name in {*monitor.handles.values(), "begin", "lapse"}:
        # A wrapper would turn a static method or a class method into an ordinary one.
        if inspect.isfunction(inspect.getattr_static(monitor, name, None)):
            method = getattr(monitor, name)
            _require_plain(method)
            setattr(monitor, name, _naming_errors(method))


def _require_plain(function: Callable[..., Any]) -> None:
    """Raise TypeError if a call of this function would not run its body."""
    tests = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if any(test(function) for test in tests):
        raise TypeError(
            f"{function.__name__} would never run; write a plain function, without async or yield"
        )


def _naming_errors(method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def call(monitor: Monitor, /, *arguments: Any, **keywords: Any) -> Any:
        try:
            return method(monitor, *arguments, **keywords)
        except Exception as error:
            events = [argument for argument in arguments if isinstance(argument, Event)]
            occasion = repr(events[0]) if events else f"{method.__name__}()"
            blame(error, monitor.invariant, occasion)
            raise

    return call


# -- a user's function


def _monitor_of(check: Check) -> type[Monitor]:
    """Return a monitor that passes each event of the annotated types to the function."""
    _require_plain(check)
    event_types = _event_types_of(check)

    class FunctionMonitor(Monitor):
        def check_event(self, event: Any) -> None:
            try:
                if not _is_false(check(event)):
                    return
                message = ""
            except AssertionError as error:
                # pytest appends its explanation of the assertion, on further lines.
                message, _, _ = str(error).partition("\n")
            self.violate(event.t, event.node, _pair_of(event), message or repr(event))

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
