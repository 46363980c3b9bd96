"""Keeps an adapter's exceptions out of the engine's loop, where they would end the server."""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable
from typing import Final, TypeVar, cast

F = TypeVar("F", bound=Callable[..., object])

REPEAT_S: Final = 60.0
"""An exception that recurs in every scheduler step is logged at this interval."""

logger = logging.getLogger(__name__)
_logged_s: dict[tuple[str, type], float] = {}


def cause_of(error: Exception) -> str:
    """Format an unexpected exception as the cause of a failed request."""
    return f"internal_error: {type(error).__name__}: {error}"


class logged:  # noqa: N801  (named like the context managers of contextlib)
    """Log an exception of the block, and continue after the block.

    This runs in every step, and a class is faster than ``contextlib.contextmanager``.
    """

    __slots__ = ("_activity",)

    def __init__(self, activity: str) -> None:
        self._activity = activity

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if isinstance(error, Exception):
            _log(self._activity, error)
            return True
        return False


def contained(fallback: Callable[..., object] = lambda *args, **kwargs: None) -> Callable[[F], F]:
    """Decorate a method so that it logs an exception instead of raising it.

    The caller then gets the result of ``fallback(self, cause, *args, **kwargs)``.
    """

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def call(self: object, *args: object, **kwargs: object) -> object:
            try:
                return method(self, *args, **kwargs)
            except Exception as error:
                _log(f"running {method.__qualname__}", error)
                return fallback(self, cause_of(error), *args, **kwargs)

        return cast(F, call)

    return decorate


def _log(activity: str, error: Exception) -> None:
    kind = (activity, type(error))
    now_s = time.monotonic()
    if kind not in _logged_s or now_s - _logged_s[kind] >= REPEAT_S:
        _logged_s[kind] = now_s
        logger.error("kvpoll: internal_error while %s", activity, exc_info=error)
