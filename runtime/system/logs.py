"""Structured logs of the runtime: one JSON object per line, through Python's ``logging``. Off by
default.

    handler = to_json()                      # to standard error, INFO and above
    handler = to_json(Path("kvpoll.jsonl"))  # or to a file
    stop(handler)

The logger is "kvpoll.runtime"; an engine that has its own handlers may use ``JsonLines`` with them,
or read the fields from ``record.kvpoll``. Every line has ``time`` (UTC), ``level``, ``event``,
``node``, ``epoch``; a line about a request has ``room``, ``attempt``, ``rid``; a failure has its
first ``cause``. Events:

    registering, registered, exhausted,    a prefill rank at its bootstrap server
    leaving, left
    admitted, succeeded, failed            a transfer (succeeded is logged at DEBUG)
    quarantined, released                  pages are held after a failure, or are free again
                                           (``pages``)
    peer_suspected, link_restored          a peer does not answer, or answers again (``peer``)
    peer_left, peer_died                   it sent Goodbye; its instances before ``before_epoch``
                                           have exited
    messages_dropped                       control messages (``reason``, ``count``, the ``last``
                                           one); rate-limited
    write_discarded                        decode did not place a write (``peer``, ``reason``,
                                           ``count``); rate-limited
    data_path                              how KV arrives over NIXL or Mooncake (``peer``, ``way``,
                                           ``reason``)
    fallback_network                       the tcp fallback cannot follow UCX_NET_DEVICES
    mappings_refused, mappings_kept        the library cannot unmap a dead peer's GPU memory
    mappings_repeated                      it may map a peer's GPU memory again for each transfer
                                           (``peer``)
    room_reused                            a room is used again without an attempt number or a
                                           digest; logged once
    violated                               an invariant (``invariant``, ``text``), in monitored mode
    closed                                 the endpoint has ended
    note                                   anything else that is logged below this logger (``text``)

Events that a remote client can trigger at will are rate-limited to one line of each kind per
``AGAIN_S``.
Metrics have the counts.
"""

from __future__ import annotations

import json
import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any, Final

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
# so that nothing is printed where nobody has configured logging
_log.addHandler(logging.NullHandler())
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


class JsonLines(logging.Formatter):
    """A record as one line of JSON. Records of other modules below the logger become ``note``."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the JSON line, without a newline."""
        at = datetime.fromtimestamp(record.created, UTC).replace(tzinfo=None)
        line: dict[str, Any] = {
            "time": f"{at.isoformat(timespec='milliseconds')}Z",
            "level": record.levelname.lower(),
        }
        fields = getattr(record, "kvpoll", None)
        line |= fields if fields is not None else {"event": "note", "text": record.getMessage()}
        if record.exc_info and record.exc_info[1] is not None:
            line["error"] = f"{type(record.exc_info[1]).__name__}: {record.exc_info[1]}"
        return json.dumps(line, default=str)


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


def to_json(where: IO[str] | Path | None = None, level: int = logging.INFO) -> logging.Handler:
    """Write the runtime's log as JSON lines to a stream or file (None: standard error). Returns the
    handler.
    """
    if isinstance(where, Path):
        handler: logging.Handler = logging.FileHandler(where, encoding="utf-8")
    else:
        handler = logging.StreamHandler(where if where is not None else sys.stderr)
    handler.setFormatter(JsonLines())
    handler.setLevel(level)
    _log.addHandler(handler)
    _log.setLevel(min(level, _log.level or level))
    return handler


def stop(handler: logging.Handler) -> None:
    """Remove a handler that ``to_json`` returned, and close its file."""
    _log.removeHandler(handler)
    if all(isinstance(each, logging.NullHandler) for each in _log.handlers):
        _log.setLevel(logging.NOTSET)
    handler.close()
