"""Puts the virtual threads, clocks and sockets in the place of Python's. This cannot be undone."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import functools
import math
import os
import queue
import select
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Final, NoReturn

from kvpoll.fuzzing.checks.sources import is_tested
from kvpoll.fuzzing.system.rebinding import rebind
from kvpoll.fuzzing.virtual import files, kernel, private, sockets, threads, zeromq
from kvpoll.fuzzing.virtual.kernel import running

UPTIME_S: Final = 100_000
"""What the monotonic clock shows when a case begins."""

Pair = tuple[object, object]
"""An object of Python's, and its replacement."""


class ProcessExit(BaseException):
    """The tested code has called ``os._exit`` or ``os.kill``."""


@functools.cache
def install() -> None:
    """Patch Python, after the tested code has been imported and before a kernel is created."""
    private.variable(os.environ, "_data")
    pairs = [*_clocks(), *_process_calls(), *_files_and_sockets(), *_threading()]
    with contextlib.suppress(ImportError):
        # uvloop waits in native code.
        vars(import_module("uvloop"))["Loop"] = asyncio.SelectorEventLoop
    rebind(pairs, spared=[vars(_thread)])  # Imports keep their real locks.
    vars(threading)["_CRLock"] = None  # ``RLock`` is then written in Python, over our ``Lock``.
    _replace_instances()
    vars(subprocess)["_PopenSelector"] = files.RealSelector
    for name in ("start", "join", "is_alive"):
        setattr(threading.Thread, name, getattr(threads, name))
    _give_each_thread_an_event_loop()
    zeromq.install()


def _clocks() -> list[Pair]:
    origins_s = {"time": math.ceil(time.time()), "monotonic": UPTIME_S, "perf_counter": UPTIME_S}
    pairs: list[Pair] = [(time.sleep, staticmethod(kernel.sleep))]
    for name, origin_s in origins_s.items():
        seconds = functools.partial(_seconds, origin_s)
        nanoseconds = functools.partial(_nanoseconds, origin_s)
        pairs.append(_in_threads(getattr(time, name), seconds))
        pairs.append(_in_threads(getattr(time, f"{name}_ns"), nanoseconds))
    return pairs


def _process_calls() -> list[Pair]:
    pid = os.getpid()
    return [
        # A copy of the cluster must not look like a forked child.
        _in_threads(os.getpid, lambda: pid),
        _in_threads(os.urandom, lambda count: running.kernel.entropy.randbytes(count)),
        _in_threads(os._exit, _exit),
        _in_threads(os.kill, _kill),
        _in_threads(os.sched_setaffinity, lambda *_: None),
    ]


def _files_and_sockets() -> list[Pair]:
    return [
        _in_threads(os.eventfd, files.eventfd),
        _in_threads(select.select, files.select_),
        _in_threads(select.poll, files.Poll),
        (os.eventfd_read, files.dispatching(os.eventfd_read, "read")),
        (os.eventfd_write, files.dispatching(os.eventfd_write, "write")),
        (os.close, files.dispatching(os.close, "discard")),
        (selectors.DefaultSelector, files.Selector),
        (socket.socket, sockets.Socket),
        (socket.socketpair, sockets.socketpair),
    ]


def _threading() -> list[Pair]:
    return [
        (threading.Lock, threads.Lock),
        (_thread.allocate_lock, threads.Lock),
        (threading.local, threads.Local),
        (threading.get_ident, staticmethod(threads.get_ident)),
        (threading.main_thread, threads.main_thread),
        (queue.SimpleQueue, vars(queue)["_PySimpleQueue"]),
    ]


def _in_threads(real: Callable[..., object], virtual: Callable[..., object]) -> Pair:
    """Pair a function with a replacement that differs only for virtual threads."""
    # ``rebind`` would replace it in this closure too, but leaves tuples alone.
    kept = (real,)

    def call(*args: object) -> object:
        function = kept[0] if running.task is None else virtual
        return function(*args)

    # A class may store it. Like a built-in function, it must not become a method then.
    return real, staticmethod(call)


def _seconds(origin_s: int) -> float:
    return origin_s + running.kernel.clock.now


def _nanoseconds(origin_s: int) -> int:
    return origin_s * 10**9 + round(running.kernel.clock.now * 1e9)


def _exit(status: int) -> NoReturn:
    raise ProcessExit(f"status {status}")


def _kill(pid: int, signal_number: int) -> None:
    """End the calling process, whichever is named. Signal 0 only asks whether one exists."""
    if signal_number:
        _exit(-signal_number)


def _give_each_thread_an_event_loop() -> None:
    """asyncio's policy keeps the loops in a subclass of the real ``threading.local``."""
    policy_classes = type(asyncio.get_event_loop_policy()).__mro__
    *_, base_policy, _abstract_policy, _object = policy_classes
    loops = type("Loops", (threads.Local,), {"_loop": None, "_set_called": False})
    base_policy._Local = loops  # type: ignore[attr-defined]
    asyncio.set_event_loop_policy(None)


def _replace_instances() -> None:
    """Replace the locks and thread-local objects that were made during imports."""
    makers: dict[type, Callable[[object], object]] = {
        _thread.LockType: lambda _: threads.Lock(),
        _thread.RLock: lambda _: threading.RLock(),
        _thread._local: lambda old: type("Local", (threads.Local,), dict(vars(old)))(),
    }

    @functools.cache  # Two names of one lock must get the same replacement.
    def replacement(old: object) -> object:
        return makers[type(old)](old)

    for owner in _tested_modules_and_classes():
        for name, value in list(vars(owner).items()):
            if type(value) in makers:
                setattr(owner, name, replacement(value))


def _tested_modules_and_classes() -> Iterator[object]:
    for name, module in list(sys.modules.items()):
        members = getattr(module, "__dict__", {})
        file = members.get("__file__")
        # The thread pool is Python's own, but holds a global lock while it starts a thread.
        if name == "concurrent.futures.thread" or (file and is_tested(str(file))):
            # Not ``isinstance``, which would make a lazy proxy import its target.
            classes = [value for value in members.values() if issubclass(type(value), type)]
            yield module
            yield from (own for own in classes if own.__module__ == name)
