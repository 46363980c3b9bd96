"""Calls the functions that an engine gives to a transfer: its callbacks, and the checks of its
device.

They are called in the endpoint's thread, which has no event loop. A callback's coroutine is handed
to the engine's loop. Any other coroutine is refused, because it would never run and would count as
true.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from types import FunctionType
from typing import Any, Final

from kvpoll.runtime.api.transfer_state import TransferError
from kvpoll.runtime.hosting.device_waiter import DeviceWaiter, Wait

_log = logging.getLogger("kvpoll.runtime")

AFTER: Final = (
    "give an event with query(), or a function that returns True or False at once, "
    "such as event.is_set"
)
NO_LOOP: Final = "call admit in the event loop that is to await it, or give a plain function"

_running: set[asyncio.Task[None]] = set()  # an event loop keeps only weak references to its tasks


def is_async(function: object) -> bool:
    """Return whether calling this is known to give a coroutine."""
    # Every admit asks this, and inspect takes ten calls for a plain function.
    if type(function) is FunctionType and not function.__dict__:
        return bool(
            function.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR)
        )
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def loop_for(*callbacks: object) -> asyncio.AbstractEventLoop | None:
    """Return the caller's event loop, or None if it has none.

    Raises TransferError if one of the callbacks is a coroutine function and there is no loop.
    """
    # Unlike get_running_loop, this raises no exception on every admit of an engine without asyncio.
    loop = asyncio._get_running_loop()
    for callback in callbacks:
        if loop is None and callback is not None and is_async(callback):
            raise TransferError(
                f"admit: the callback {callback!r} is a coroutine function; {NO_LOOP}"
            )
    return loop


def start(
    coroutine: Coroutine[Any, Any, Any],
    loop: asyncio.AbstractEventLoop | None,
    failed: Callable[[], None],
) -> None:
    """Run a callback's coroutine as a task of the engine's event loop.

    ``failed`` is called while the coroutine's exception is being handled. Raises TransferError if
    there is no loop, or it is closed.
    """

    async def run() -> None:
        try:
            await coroutine
        except Exception:
            failed()

    def create_task() -> None:
        task = asyncio.create_task(run())
        _running.add(task)
        task.add_done_callback(_running.discard)

    if loop is not None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(create_task)
            return
    coroutine.close()
    raise TransferError(
        f"a callback has returned a coroutine, and there is no event loop for it; {NO_LOOP}"
    )


@dataclass(slots=True)
class DeviceWork:
    """Tracks the work on a device that one ``send`` or ``publish`` waits for.

    query: returns whether the work has finished.
    synchronize: blocks until then, if the event can.
    is_over: the query has returned true. It is not called again.
    """

    query: Callable[[], object]
    synchronize: Callable[[], object] | None = field(compare=False)
    waiter: DeviceWaiter = field(compare=False)
    is_over: bool = field(default=False, compare=False)
    _wait: Wait | None = field(default=None, compare=False)

    @classmethod
    def of(cls, call: str, after: object, waiter: DeviceWaiter) -> DeviceWork:
        """Wrap an event or a function. Raises TransferError for anything that cannot be polled."""
        query = getattr(after, "query", after)
        if not callable(query) or is_async(query):
            raise TransferError(
                f"{call}: after={after!r} cannot be polled, and is not awaited; {AFTER}"
            )
        return cls(query, getattr(after, "synchronize", None), waiter)

    def announce(self, check: Callable[[], None]) -> bool:
        """Have ``check`` called when the work ends. Returns False if it must be polled instead."""
        if self._wait is None and self.synchronize is not None:
            self._wait = self.waiter.start(self.synchronize, check)
        # A second wait might return at once too, and so on in a busy loop.
        return self._wait is not None and not self._wait.has_returned

    def __call__(self) -> bool:
        """Return whether the work has finished. Raises what the device raises."""
        if self.is_over:
            return True
        result = self.query()
        if not isinstance(result, bool) and inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            raise TransferError(f"after has returned an awaitable; {AFTER}")
        if result:
            self.is_over = True
        return self.is_over

    def has_ended(self) -> bool:
        """Return whether the work has finished or failed."""
        try:
            return self()
        except BaseException:  # the rank reports this as the transfer's failure
            return True
