"""Keeps text from a client or a peer on its own log line.

Request ids, addresses, peer names and failure reasons come from outside, and many log calls show
them. So no call has to remember this: every record of kvpoll's loggers is escaped when it is
created. That takes a record factory, because a logger's filter does not see the records of its
children, and the handlers belong to the engine.
"""

from __future__ import annotations

import contextlib
import logging
import traceback
from typing import Any, Final

LOGGER_PREFIXES: Final = ("kvpoll.", "vllm.kvpoll.")
"""These loggers and their children are kvpoll's. The records of all others stay as they are."""


def escaped(text: str) -> str:
    """Replace line breaks, terminal controls and all other unprintable characters by their Python
    escapes.
    """
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else ascii(character)[1:-1] for character in text
    )


def install() -> None:
    """Escape the records of kvpoll's loggers from now on. A record factory that was set earlier
    stays in use.
    """
    create_record = logging.getLogRecordFactory()

    def create_escaped_record(*arguments: Any, **named: Any) -> logging.LogRecord:
        record = create_record(*arguments, **named)
        if f"{record.name}.".startswith(LOGGER_PREFIXES):
            # A message that cannot be formatted is for the handler to report. A log call must not
            # raise.
            with contextlib.suppress(Exception):
                _escape(record)
        return record

    logging.setLogRecordFactory(create_escaped_record)


def _escape(record: logging.LogRecord) -> None:
    message = record.getMessage()
    if not message.isprintable():
        record.msg = escaped(message)
        record.args = ()
    if record.exc_info and record.exc_info[1] is not None:
        # A formatter prints ``exc_text`` in place of its own traceback.
        parts = traceback.format_exception(*record.exc_info)
        record.exc_text = "\n".join(_escape_part(part.removesuffix("\n")) for part in parts)


def _escape_part(part: str) -> str:
    """Escape one part of a traceback. Frames and separators keep their lines, and an exception's
    text gets one.
    """
    is_frame_or_separator = part.startswith((" ", "\n"))
    if is_frame_or_separator:
        return "\n".join(map(escaped, part.split("\n")))
    return escaped(part)
