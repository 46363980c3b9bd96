"""How the runtime logs its events. ``kvpoll.runtime.logs`` lists them, and writes them as JSON."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from kvpoll.runtime.system import clock, log_escaping
from kvpoll.spec.vocabulary import DECLINED

NAME: Final = "kvpoll.runtime"

LEVELS: Final = {
    "succeeded": logging.DEBUG,
    "failed": logging.WARNING,
    "quarantined": logging.WARNING,
    "fencing": logging.WARNING,
    "exhausted": logging.WARNING,
    "peer_suspected": logging.WARNING,
    "messages_dropped": logging.WARNING,
    "violated": logging.ERROR,
}
"""Levels of events; the others are INFO."""

AGAIN_S: Final = 600.0

_log = logging.getLogger(NAME)
# It has no NullHandler, so Python prints its warnings unless the program has configured logging.
log_escaping.install()


def is_due(logged: dict[str, float], kind: str) -> bool:
    """Rate limit: whether a line of this kind may be logged now. ``logged`` is the caller's record
    of the last times.
    """
    now = clock.now_s()
    due = now - logged.get(kind, -AGAIN_S) >= AGAIN_S
    if due:
        logged[kind] = now
    return due


class Moments:
    """Logs the events of one endpoint. Costs one comparison if the logger is off."""

    def __init__(self, node: str, epoch: int) -> None:
        self._who = {"node": node, "epoch": epoch}
        self._held: list[tuple[int, dict[str, Any]]] | None = None
        self._held_threads = threading.Thread

    def shows(self, event: str) -> bool:
        """Whether an event would be logged, so that a frequent one need not be described
        in vain.
        """
        return _log.isEnabledFor(LEVELS.get(event, logging.INFO))

    def __call__(
        self, event: str, pair: tuple[int, int] | None = None, level: int = 0, **more: Any
    ) -> None:
        """Log an event. pair: the request's (room, attempt). level: overrides ``LEVELS``. more:
        further fields, of which those that are None are omitted.
        """
        is_declined = "cause" in more and _is_declined(more["cause"])
        level = level or (logging.INFO if is_declined else LEVELS.get(event, logging.INFO))
        if not _log.isEnabledFor(level):
            return
        fields: dict[str, Any] = {"event": event, **self._who}
        if pair is not None:
            fields |= {"room": pair[0], "attempt": pair[1]}
        fields |= {name: value for name, value in more.items() if value is not None}
        if (held := self._held) is not None and isinstance(
            threading.current_thread(), self._held_threads
        ):
            held.append((level, fields))
        else:
            _say(level, fields)

    @contextmanager
    def held(self, threads: type[threading.Thread] = threading.Thread) -> Iterator[None]:
        """Defer the events of this class of threads while the caller waits for them. A signal
        handler may have interrupted a log call, whose lock they would otherwise wait for.
        """
        held: list[tuple[int, dict[str, Any]]] = []
        self._held_threads, self._held = threads, held
        yield
        self._held = None
        for level, fields in held:
            _say(level, fields)


def _is_declined(cause: object) -> bool:
    """A request that decode has declined ends as Failed, but nothing has gone wrong."""
    return isinstance(cause, str) and cause.partition(":")[0] == DECLINED


def _say(level: int, fields: dict[str, Any]) -> None:
    text = " ".join(f"{name}={value}" for name, value in fields.items())
    _log.log(level, "%s", text, extra={"kvpoll": fields})
