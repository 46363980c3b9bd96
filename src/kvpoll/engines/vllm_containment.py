"""Keeps the connector's exceptions from vLLM, which ends the engine when any of its hooks raises."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import Any, Final, TypeVar, cast

from kvpoll.runtime.logs import is_due

F = TypeVar("F", bound=Callable[..., Any])

INTERNAL_ERROR: Final = "internal_error"

_log = logging.getLogger("vllm.kvpoll")
_logged: dict[str, float] = {}


def contained(fallback: Callable[..., Any] = lambda *arguments, **more: None) -> Callable[[F], F]:
    """Decorate a method so that an exception is logged, and the caller gets ``fallback(self, cause, *arguments)``.

    cause: "internal_error", followed by the exception.
    """

    def decorate(method: F) -> F:
        @functools.wraps(method)
        def call(self: Any, *arguments: Any, **more: Any) -> Any:
            try:
                return method(self, *arguments, **more)
            except Exception as error:
                if is_due(_logged, f"{method.__qualname__} {type(error).__name__}"):  # it may recur in every step
                    _log.exception("%s failed; the server goes on", method.__qualname__)
                return fallback(self, f"{INTERNAL_ERROR}: {type(error).__name__}: {error}", *arguments, **more)

        return cast(F, call)

    return decorate
