"""Structured logs of the runtime: one JSON object per line, through Python's ``logging``.

Until the program configures logging, warnings and errors go to standard error as plain text.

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

Events that a remote client can trigger at will are rate-limited to one line of each kind in ten
minutes. Metrics have the counts.
"""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any

from kvpoll.runtime.system.logs import NAME

_log = logging.getLogger(NAME)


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
    if not _log.handlers:
        _log.setLevel(logging.NOTSET)
    handler.close()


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
