"""Takes observations from an engine's threads, and writes them from a thread of its own."""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import secrets
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, Protocol

from msgspec.structs import replace

from kvpoll.engines.watch import VARIABLE
from kvpoll.engines.watch.recorder.events import Events
from kvpoll.engines.watch.recorder.files import Files
from kvpoll.engines.watch.recording import Header

FLUSH_S: Final = 1.0
"""The time between two writes. A killed rank loses the events of this last period."""

EXIT_S: Final = 0.5
"""The longest that the last write delays the exit of a process."""

QUEUE_BYTES_MAX: Final = 16 << 20
ROW_BYTES: Final = 256
"""About the memory of one observation without pages."""

Note = Callable[..., None]


class Recorder:
    """The recording of one rank. It writes nothing before ``start``.

    is_on: false after any error. Observers then do nothing more.
    after_flush: called in the recorder's thread after each write.
    """

    def __init__(self, header: Header, events: Events, log: logging.Logger) -> None:
        self.is_on = True
        self.after_flush: Callable[[], None] | None = None
        self._events = events
        self._log = log
        self._origin_s = time.monotonic()
        header = replace(
            header,
            host=socket.gethostname(),
            pid=os.getpid(),
            instance=secrets.token_hex(4),
            started=time.time(),
        )
        self.files = Files(folder(), header)
        self._rows: deque[tuple[float, Note, tuple[object, ...]]] = deque()
        self._queued_bytes = 0
        self._has_dropped = False
        self._is_ending = threading.Event()

    def start(self) -> None:
        """Start the thread that writes."""
        thread = threading.Thread(target=self._write_until_end, name="kvpoll-watch", daemon=True)
        thread.start()
        atexit.register(self._end, thread)

    def add(self, method: Note, *arguments: object, size_bytes: int = 0) -> None:
        """Queue a call of a method of the rank's ``Events``. Never waits."""
        self._queued_bytes += ROW_BYTES + size_bytes
        # Once a row is lost, the later ones would mislead until the gap has been marked.
        if self._has_dropped or self._queued_bytes > QUEUE_BYTES_MAX:
            self._has_dropped = True
        else:
            self._rows.append((time.monotonic(), method, arguments))

    def flush(self) -> None:
        """Translate and write what has been queued. Raises OSError."""
        events = self._events
        has_dropped = self._has_dropped
        now_s = time.monotonic()
        self._queued_bytes = 0
        origin_s = self._origin_s
        next_row = self._rows.popleft
        for _ in range(len(self._rows)):
            row_s, method, arguments = next_row()
            events.advance(row_s - origin_s)
            method(events, *arguments)
        events.advance(now_s - self._origin_s)
        if has_dropped:
            events.gap()
            self._has_dropped = False
        events.alive()
        self.files.write(events.take())
        if self.after_flush:
            self.after_flush()

    def fail(self, error: Exception) -> None:
        """Turn the watcher off. Only the first error is logged."""
        if self.is_on:
            self.is_on = False
            log_failure(self._log, error)

    def close(self) -> None:
        """End the recording after one more write."""
        self._is_ending.set()

    def _write_until_end(self) -> None:
        try:
            self.flush()
            while self.is_on and not self._is_ending.is_set():
                self._is_ending.wait(FLUSH_S)
                self.flush()
            self._events.stopped(is_exit=self.is_on)
            self.files.write(self._events.take())
        except Exception as error:
            self.fail(error)
        self.is_on = False
        self._rows.clear()
        self.files.close()

    def _end(self, thread: threading.Thread) -> None:
        self.close()
        thread.join(EXIT_S)


class Observer(Protocol):
    """What the notes of a hook are methods of."""

    recorder: Recorder


def observing(
    find: Callable[[], Observer | None],
    *,
    before: Note | None = None,
    after: Note | None = None,
    raised: Note | None = None,
) -> Callable[..., object]:
    """Return a hook that calls the original function unchanged, whatever its notes do.

    * find: returns the observer of this process, if there is one.
    * before: called with the observer and the function's arguments.
    * after: called with the observer, the function's result and its arguments.
    * raised: called with the observer if the function raises.
    """

    # This runs with cold caches, where each further call would cost about a microsecond.
    def hook(original: Callable[..., object], /, *args: Any, **kwargs: Any) -> object:
        observer = find()
        if observer is None or not observer.recorder.is_on:
            return original(*args, **kwargs)
        if before:
            try:
                before(observer, *args, **kwargs)
            except Exception as error:
                observer.recorder.fail(error)
        try:
            result = original(*args, **kwargs)
        except Exception:
            if raised:
                call_note(raised, observer)
            raise
        if after:
            try:
                after(observer, result, *args, **kwargs)
            except Exception as error:
                observer.recorder.fail(error)
        return result

    return hook


def call_note(note: Note, observer: Observer, *arguments: object) -> None:
    """Call a method of an observer. An error turns the watcher off."""
    try:
        note(observer, *arguments)
    except Exception as error:
        observer.recorder.fail(error)


@contextlib.contextmanager
def setting_up(log: logging.Logger) -> Iterator[None]:
    """Log an error of the block in one line, and continue without the watcher."""
    try:
        yield
    except Exception as error:
        log_failure(log, error)


def log_failure(log: logging.Logger, error: Exception) -> None:
    """Log the one line with which the watcher turns itself off."""
    cause = " ".join(f"{type(error).__name__}: {error}".split())
    if isinstance(error, OSError):
        remedy = f"give {VARIABLE} a writable folder with free space"
    elif isinstance(error, NotWatchable):
        cause = str(error)
        remedy = f"unset {VARIABLE} for this server"
    else:
        remedy = "this release of the engine may need a newer kvpoll"
    log.warning("kvpoll watch is off, and the server goes on: %s; %s", cause, remedy)


class NotWatchable(Exception):
    """The server uses a connector that the watcher does not know."""


def folder() -> Path:
    """Return the folder that the operator has named."""
    return Path(os.environ[VARIABLE]).expanduser().absolute()
