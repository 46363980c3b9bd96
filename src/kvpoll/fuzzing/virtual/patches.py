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
from collections.abc import Callable
from importlib import import_module
from typing import Any, Final, NoReturn

from kvpoll.fuzzing.checks.sources import is_tested
from kvpoll.fuzzing.system.rebinding import rebind
from kvpoll.fuzzing.virtual import files, kernel, private, sockets, threads, zeromq
from kvpoll.fuzzing.virtual.kernel import running

UPTIME_S: Final = 100_000


@functools.cache
def install() -> None:
    """Call this after the tested code has been imported, and before a kernel is created."""
    private.variable(os.environ, "_data")
    pid, pairs = os.getpid(), list[tuple[Any, Any]]()
    for name, origin_s in (
        ("time", math.ceil(time.time())),
        ("monotonic", UPTIME_S),
        ("perf_counter", UPTIME_S),
    ):
        pairs.append(
            _in_threads(getattr(time, name), lambda at=origin_s: at + running.kernel.clock.now)
        )
        pairs.append(
            _in_threads(getattr(time, f"{name}_ns"), functools.partial(_nanoseconds, origin_s))
        )
    pairs += [
        # a copy of the cluster must not look like a forked child
        _in_threads(os.getpid, lambda: pid),
        _in_threads(os.urandom, lambda count: running.kernel.entropy.randbytes(count)),
        _in_threads(os._exit, _exit),
        _in_threads(os.kill, lambda _, number: number and _exit(-number)),
        _in_threads(os.sched_setaffinity, lambda *_: None),
        _in_threads(os.eventfd, files.eventfd),
        _in_threads(select.select, files.select_),
        _in_threads(select.poll, files.Poll),
        (time.sleep, staticmethod(kernel.sleep)),
        (os.eventfd_read, files.dispatching(os.eventfd_read, "read")),
        (os.eventfd_write, files.dispatching(os.eventfd_write, "write")),
        (os.close, files.dispatching(os.close, "discard")),
        (selectors.DefaultSelector, files.Selector),
        (socket.socket, sockets.Socket),
        (socket.socketpair, sockets.socketpair),
        (threading.Lock, threads.Lock),
        (_thread.allocate_lock, threads.Lock),
        (threading.local, threads.Local),
        (threading.get_ident, staticmethod(threads.get_ident)),
        (threading.main_thread, threads.main_thread),
        (queue.SimpleQueue, vars(queue)["_PySimpleQueue"]),
    ]
    with contextlib.suppress(ImportError):  # it waits in native code
        vars(import_module("uvloop"))["Loop"] = asyncio.SelectorEventLoop
    rebind(pairs, spared=[vars(_thread)])  # imports keep their real locks
    vars(threading)["_CRLock"] = None
    _replace_instances()
    vars(subprocess)["_PopenSelector"] = files.RealSelector
    for name in ("start", "join", "is_alive"):
        setattr(threading.Thread, name, getattr(threads, name))
    loops = type("Loops", (threads.Local,), {"_loop": None, "_set_called": False})
    type(asyncio.get_event_loop_policy()).__mro__[-3]._Local = loops  # type: ignore[attr-defined]
    asyncio.set_event_loop_policy(None)
    zeromq.install()


def _in_threads(real: Callable[..., Any], virtual: Callable[..., Any]) -> tuple[Any, Any]:
    """A function and its replacement, which differs only for virtual threads.

    That is a ``staticmethod``, because a class may store it: like a built-in function, it must not
    become a method.
    """
    kept = (real,)  # where ``rebind`` leaves it
    return real, staticmethod(
        lambda *arguments: (kept[0] if running.task is None else virtual)(*arguments)
    )


def _nanoseconds(origin_s: int) -> int:
    return origin_s * 10**9 + round(running.kernel.clock.now * 1e9)


def _exit(status: int) -> NoReturn:
    raise ProcessExit(f"status {status}")


class ProcessExit(BaseException):
    """The tested code has called ``os._exit`` or ``os.kill``."""


def _replace_instances() -> None:
    """Replace the locks and thread-local objects that modules and their classes made when they were
    imported.
    """
    makers: dict[type, Callable[[Any], Any]] = {
        _thread.LockType: lambda _: threads.Lock(),
        _thread.RLock: lambda _: threading.RLock(),
        _thread._local: lambda old: type("Local", (threads.Local,), dict(vars(old)))(),
    }
    replacement = functools.cache(lambda old: makers[type(old)](old))
    for name, module in list(sys.modules.items()):
        values = getattr(module, "__dict__", {})
        if name == "concurrent.futures.thread" or is_tested(str(values.get("__file__") or "<")):
            classes = [
                each
                for each in values.values()
                if issubclass(type(each), type) and each.__module__ == name
            ]
            for owner in (module, *classes):
                for key, value in [each for each in vars(owner).items() if type(each[1]) in makers]:
                    setattr(owner, key, replacement(value))
