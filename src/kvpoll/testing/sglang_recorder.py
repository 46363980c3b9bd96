"""Records what SGLang's own KV managers do, as a trace that ``kvpoll validate`` reads.

SGLang needs no change. This is for tests: it records every message in one total order, so that
``kvpoll validate`` can also compare each step with a profile, and it waits for the disk to do so.
A server in production gets ``kvpoll.engines.watch`` instead, whose observer of the status table
this shares.

``kvpoll.judge.sglang_trace`` describes the format. Processes of one machine may record into the
same file.
"""

from __future__ import annotations

import fcntl
import inspect
import json
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from kvpoll.engines.watch.recorder import statuses
from kvpoll.spec.vocabulary import POLL_NUMBERS

POLLS: Final[dict[Any, str]] = {number: name for name, number in POLL_NUMBERS.items()}
METHODS: Final = (
    "add_transfer_request", "conclude_transfer", "apply_prefill_status", "record_failure",
    "_send_abort_ack", "note_abort_ack", "_handle_node_failure",
)  # fmt: skip
ARGUMENTS: Final = (
    "bootstrap_room",
    "room",
    "status",
    "failure_reason",
    "prefill_rank",
    "is_last_chunk",
)
LINE_BYTES_MAX: Final = 1 << 13

TEXT_CHARACTERS_MAX: Final = 500

FRAMES_MAX: Final = 9
FRAME_BYTES_MAX: Final = 24
"""Only the first frames of a message are recorded, and of a longer frame only its length."""


def recording(manager: type, node: str, path: Path | str) -> type:
    """Return a subclass of a ``CommonKVManager`` class that appends its events to a file.

    node: "P0", "P1", "D0", ...
    """
    if node[:1] not in ("P", "D"):
        raise ValueError(f"node must start with P (prefill) or D (decode), got {node!r}")
    log = _Log(path, node)

    def set_attribute(self: Any, name: str, value: Any) -> None:
        """Instrument the table and the socket as the constructor sets them, before any use."""
        if name == "server_socket":
            value.recv_multipart = _logged_receive(value.recv_multipart, log)
        elif name == "request_status":
            value = _logged_statuses(value, log)
        object.__setattr__(self, name, value)

    methods = {
        name: _logged(getattr(manager, name), name, log)
        for name in METHODS
        if hasattr(manager, name)
    }
    return type(manager.__name__, (manager,), {**methods, "__setattr__": set_attribute})


def _logged_receive(receive: Callable[..., Any], log: _Log) -> Callable[..., Any]:
    def received(*arguments: Any, **options: Any) -> Any:
        frames = receive(*arguments, **options)
        log.write("recv", frames=[_frame_text(frame) for frame in frames[:FRAMES_MAX]])
        return frames

    return received


def _frame_text(frame: bytes) -> str:
    return f"<{len(frame)}B>" if len(frame) > FRAME_BYTES_MAX else frame.decode("latin-1")


class _Log:
    """Appends numbered lines under a file lock, which gives all threads and processes one order."""

    def __init__(self, path: Path | str, node: str) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o644)
        self._node = node
        self.lock = threading.RLock()

    def write(self, kind: str, **fields: Any) -> None:
        with self.lock:
            fcntl.flock(self._file, fcntl.LOCK_EX)
            try:
                event = {
                    "seq": self._next_seq(),
                    "t": time.monotonic(),
                    "thr": threading.current_thread().name,
                    "node": self._node,
                    "ev": kind,
                    **fields,
                }
                os.write(self._file, json.dumps(event, default=int).encode() + b"\n")
            finally:
                fcntl.flock(self._file, fcntl.LOCK_UN)

    def _next_seq(self) -> int:
        """Continue from the file's last line, which another process may have written."""
        start = max(os.fstat(self._file).st_size - LINE_BYTES_MAX, 0)
        lines = os.pread(self._file, LINE_BYTES_MAX, start).splitlines()
        return int(json.loads(lines[-1])["seq"]) + 1 if lines else 0


def _logged_statuses(table: Any, log: _Log) -> Any:
    """Log each change of the room -> poll table before any other thread can see it."""

    def changed(room: int, poll: int | None) -> None:
        log.write("status", room=room, frm=POLLS.get(locked.get(room)), to=POLLS.get(poll))

    def under_lock(method: Callable[..., object]) -> Callable[..., object]:
        def call(*arguments: object) -> object:
            with log.lock:
                return method(*arguments)

        return call

    observed = statuses.observed(table, changed)
    methods = {name: under_lock(getattr(type(observed), name)) for name in ("__setitem__", "pop")}
    locked = statuses.with_methods(observed, methods)
    return locked


def _logged(method: Callable[..., Any], name: str, log: _Log) -> Callable[..., Any]:
    signature = inspect.signature(method)

    def call(*arguments: Any, **options: Any) -> Any:
        given = signature.bind(*arguments, **options).arguments
        fields = {
            key: value[:TEXT_CHARACTERS_MAX] if isinstance(value, str) else value
            for key, value in given.items()
            if key in ARGUMENTS
        }
        if "status" in fields:
            fields["status"] = POLLS[fields["status"]]
        log.write(name, **fields)
        return method(*arguments, **options)

    return call
