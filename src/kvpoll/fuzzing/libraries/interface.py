"""Gives every call of a stand-in the faults of the real library's call.

A stand-in class lists its whole interface in ``@interface``, with one ``Behavior`` for each call.
The faults ``call_fail`` and ``call_block`` then reach those calls. No other code knows their names.
"""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, NoReturn, TypeVar

from kvpoll.fuzzing.case import Fault
from kvpoll.fuzzing.libraries.fabric import Fabric, block_in_local_call
from kvpoll.fuzzing.virtual.kernel import Task, running, sleep

StandIn = TypeVar("StandIn", bound=type)


@dataclass(frozen=True)
class Behavior:
    """What one call of the real library can do besides succeeding at once.

    * failure: runs in the place of a call that fails, with its arguments.
    * fails_only_if: takes the same arguments, and returns whether the call can fail now.
    * can_block: it takes a lock of the library, or waits for a driver or a peer.
    * waits_for_peer: a peer decides how long it takes, so a scheduler's step must not make it.
    """

    failure: Callable[..., object] | None = None
    fails_only_if: Callable[..., bool] | None = None
    can_block: bool = True
    waits_for_peer: bool = False


LOCAL: Final = Behavior(can_block=False)
"""The call only converts its arguments or reads a field."""

BLOCKS: Final = Behavior()
"""The call can block. It has no error of its own, but may report that of a failed transfer."""

INTERFACES: Final[dict[type, Mapping[str, Behavior]]] = {}
"""The calls of each declared class."""

_inside_library: Final[set[Task]] = set()


def raises(error: type[Exception], message: str) -> Callable[..., NoReturn]:
    """Return the ``failure`` of a call that raises."""

    def fail(*args: object, **kwargs: object) -> NoReturn:
        raise error(message)

    return fail


def returns(value: object) -> Callable[..., object]:
    """Return the ``failure`` of a call that returns an error code."""
    return lambda *args, **kwargs: value


def public_calls(stand_in: type) -> set[str]:
    """Return the names of the public methods that a class defines itself."""
    public = (name for name in vars(stand_in) if not name.startswith("_"))
    return {name for name in public if inspect.isroutine(getattr(stand_in, name))}


def calls_for(fault: Fault) -> set[str]:
    """Return the names of the declared calls that a fault can hit."""
    names = set()
    for calls in INTERFACES.values():
        for name, behavior in calls.items():
            can_hit = behavior.failure is not None if fault.has("errs") else behavior.can_block
            if can_hit:
                names.add(name)
    return names


def interface(
    calls: Mapping[str, Behavior], is_cache: bool = False
) -> Callable[[StandIn], StandIn]:
    """Return a class decorator that adds the faults. It raises TypeError if a call is left out.

    is_cache: the library belongs to a cache, so only the faults of caches hit it.
    """

    def declare(stand_in: StandIn) -> StandIn:
        if left_out := sorted(public_calls(stand_in) - calls.keys()):
            raise TypeError(f"{stand_in.__name__} declares no Behavior for {', '.join(left_out)}")
        INTERFACES[stand_in] = calls
        for name, behavior in calls.items():
            method = getattr(stand_in, name)
            if behavior != LOCAL:
                setattr(stand_in, name, _with_faults(method, name, behavior, is_cache))
        return stand_in

    return declare


def _with_faults(
    method: Callable[..., object], name: str, behavior: Behavior, is_cache: bool
) -> Callable[..., object]:
    @functools.wraps(method)
    def call(*args: object, **kwargs: object) -> object:
        task = running.task
        # What a stand-in calls internally is no call of the tested code.
        if task is None or task in _inside_library:
            return method(*args, **kwargs)
        failure = behavior.failure
        if behavior.fails_only_if and not behavior.fails_only_if(*args, **kwargs):
            failure = None
        fault = Fabric.present.fire_at_call(name, can_fail=failure is not None, is_cache=is_cache)
        if fault:
            _block(fault, behavior)
            if failure and fault.has("errs"):
                return failure(*args, **kwargs)
        _inside_library.add(task)
        try:
            return method(*args, **kwargs)
        finally:
            _inside_library.discard(task)

    return call


def _block(fault: Fault, behavior: Behavior) -> None:
    """Hold the calling thread for as long as the fault lasts."""
    hold = sleep if behavior.waits_for_peer else block_in_local_call
    if fault.has("kills"):
        hold(math.inf)
    elif fault.for_s:
        hold(fault.for_s)
