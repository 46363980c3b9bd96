"""Takes observations from an engine's threads, and writes them from a thread of its own."""

from __future__ import annotations

import atexit
import contextlib
import logging
import multiprocessing.util
import os
import re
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
from kvpoll.engines.watch.recorder.events import Events, Sample
from kvpoll.engines.watch.recorder.files import Files
from kvpoll.engines.watch.recording import Header

FLUSH_S: Final = 1.0
"""The time between two writes. A killed rank loses the events of this last period."""

EXIT_S: Final = 0.5
"""The longest that the last write delays the exit of a process."""

QUIET_S: Final = 60.0
"""An error is logged only if there has been none for this long."""

QUEUE_BYTES_MAX: Final = 16 << 20
ROW_BYTES: Final = 256
"""About the memory of one observation without pages."""

Note = Callable[..., None]


class Recorder:
    """The recording of one rank. It writes nothing before ``start``.

    An error never ends it: what is lost becomes a gap, and the next write is tried as usual.

    has_failed: there has been an error.
    sample: looks at the scheduler. It runs in the recorder's thread, so a step costs nothing.
    after_flush: called in the recorder's thread after each attempt to write.
    """

    def __init__(self, header: Header, events: Events, log: logging.Logger) -> None:
        self.has_failed = False
        self.sample: Callable[[], Sample] | None = None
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
        self._thread: threading.Thread | None = None
        self._error_s: float | None = None

    def start(self) -> None:
        """Start the thread that writes."""
        thread = threading.Thread(target=self._write_until_end, name="kvpoll-watch", daemon=True)
        thread.start()
        self._thread = thread
        header = self.files.header
        is_first_rank = not re.search("[1-9]", header.position) and header.role != "bootstrap"
        if is_first_rank and header.untested_warning:
            self._log.warning("%s", header.untested_warning)
        atexit.register(self.close)
        # A forked child of multiprocessing skips atexit.
        multiprocessing.util.Finalize(None, self.close, exitpriority=0)

    def add(self, method: Note, *arguments: object, size_bytes: int = 0) -> None:
        """Queue a call of a method of the rank's ``Events``. Never waits."""
        self._queued_bytes += ROW_BYTES + size_bytes
        # Once a row is lost, the later ones would mislead until the gap has been marked.
        if self._has_dropped or self._queued_bytes > QUEUE_BYTES_MAX:
            self._has_dropped = True
        else:
            self._rows.append((time.monotonic(), method, arguments))

    def flush(self) -> None:
        """Translate and write what has been queued."""
        try:
            self._translate()
            self.files.write(self._events.take())
        except Exception as error:
            self._log_error(error)
            self._events.take()
            self._events.gap()
        if self.after_flush:
            # The recording has the same disk, and reports its errors.
            with contextlib.suppress(OSError):
                self.after_flush()

    def _translate(self) -> None:
        if self.sample:
            try:
                self.add(Events.sampled, self.sample())
            except Exception as error:
                self.fail(error)
        events = self._events
        has_dropped = self._has_dropped
        now_s = time.monotonic()
        self._queued_bytes = 0
        origin_s = self._origin_s
        next_row = self._rows.popleft
        for _ in range(len(self._rows)):
            row_s, method, arguments = next_row()
            events.advance(row_s - origin_s)
            try:
                method(events, *arguments)
            except Exception as error:
                self._log_error(error)
                events.gap()
        events.advance(now_s - origin_s)
        if has_dropped:
            events.gap()
            self._has_dropped = False
        events.alive()

    def fail(self, error: Exception) -> None:
        """Note that an error has cost an observation."""
        self._has_dropped = True
        self._log_error(error)

    def _log_error(self, error: Exception) -> None:
        now_s = time.monotonic()
        if self._error_s is None or now_s > self._error_s + QUIET_S:
            text = "kvpoll watch loses events until this ends, and the server goes on: %s"
            self._log.warning(text, _cause_and_remedy(error))
        self._error_s = now_s
        self.has_failed = True

    def close(self) -> None:
        """End the recording after one more write."""
        self._is_ending.set()
        if self._thread is not None:
            self._thread.join(EXIT_S)

    def _write_until_end(self) -> None:
        self.flush()
        while not self._is_ending.is_set():
            self._is_ending.wait(FLUSH_S)
            self.flush()
        self._events.stopped()
        with contextlib.suppress(OSError):
            self.files.write(self._events.take())
        self.files.close()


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
        if observer is None:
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
    """Call a method of an observer. An error leaves a gap."""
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
        log.warning("kvpoll watch is off, and the server goes on: %s", _cause_and_remedy(error))


def _cause_and_remedy(error: Exception) -> str:
    cause = " ".join(f"{type(error).__name__}: {error}".split())
    if isinstance(error, OSError):
        return f"{cause}; give {VARIABLE} a writable folder with free space"
    if isinstance(error, NotWatchable):
        return f"{error}; unset {VARIABLE} for this server"
    if isinstance(error, EngineChanged):
        cause = str(error)
    return f"{cause}; this release of the engine may need a newer kvpoll"


class NotWatchable(Exception):
    """The server uses a connector that the watcher does not know."""


class EngineChanged(Exception):
    """An internal that the watcher relies on is missing, or is no longer as it expects."""


def folder() -> Path:
    """Return the folder that the operator has named."""
    return Path(os.environ[VARIABLE]).expanduser().absolute()
