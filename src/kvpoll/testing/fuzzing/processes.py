"""The forked processes of one case. Calls to them never wait, because the code under test may block.

``settle`` waits until no thread of any process can run. Time moves only after that, so a busy machine makes a case
slower but does not make its timeouts expire.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import select
import signal
import threading
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe
from pathlib import Path
from typing import Any, Final, NoReturn

from kvpoll.testing.backend_cluster import PR_SET_PDEATHSIG
from kvpoll.testing.fuzzing.clock import Clock
from kvpoll.testing.fuzzing.messages import Outbox

RING: Final = b"t"
TICKING: Final = b"(gloo_tcp_loop)"
"""The name of a thread that wakes every 10 ms of real time. That it has run does not mean that it had work."""

SPIN_S: Final = 0.02
"""CPU seconds after which a background thread that is still running counts as polling, and is not waited for."""

CALL_LIMIT_S: Final = 20.0
"""The same for the main thread."""


class Process:
    """One forked process. is_busy: it has not answered its start or its last call. answer: the latest one.

    errors: (thread, exception) for what has ended a thread, a call or the process.
    """

    def __init__(self, make: Callable[[], Any], clock: Clock, slot: int) -> None:
        self.slot, self.is_busy, self.is_ready, self.is_paused = slot, True, False, False
        self.answer: Any = None
        self.errors: list[tuple[str, str]] = []
        self._pipe, theirs = Pipe()
        signals, self._signals = os.pipe()
        self._threads: dict[str, tuple[int, int]] = {}
        self.pid = os.fork()
        if not self.pid:
            _serve(make, theirs, signals, clock.adopt(slot))
        theirs.close()
        os.close(signals)

    def call(self, method: str, *arguments: Any) -> None:
        """Call a method of its object. It must not be busy."""
        self.is_busy, self.answer = True, None
        with contextlib.suppress(OSError):  # ``collect`` reports that it has ended
            self._pipe.send((method, arguments))

    def signal(self, what: bytes) -> None:
        """Ring its alarms, or switch its ``Outbox``. This works while it is busy."""
        with contextlib.suppress(OSError):
            os.write(self._signals, what)

    def pause(self, is_paused: bool) -> None:
        """SIGSTOP or SIGCONT."""
        self.is_paused = is_paused
        os.kill(self.pid, signal.SIGSTOP if is_paused else signal.SIGCONT)

    def collect(self) -> None:
        """Read what it has answered."""
        try:
            while select.select([self._pipe], [], [], 0)[0]:
                thread, value = self._pipe.recv()
                if thread is None:
                    self.is_busy, self.is_ready, self.answer = False, True, value
                else:
                    self.errors.append((thread, value))
        except (EOFError, OSError):
            self.errors = self.errors or [("process", "the process has ended")]

    def threads(self) -> list[tuple[int, bool, int]]:
        """For each thread: its id, whether it can run, and the nanoseconds that it has run."""
        found = []
        for name in os.listdir(f"/proc/{self.pid}/task"):  # noqa: PTH208
            with contextlib.suppress(OSError):  # it has ended
                if name not in self._threads:
                    folder = f"/proc/{self.pid}/task/{name}"
                    self._threads[name] = os.open(f"{folder}/stat", 0), os.open(f"{folder}/schedstat", 0)
                state, times = (os.pread(file, 128, 0) for file in self._threads[name])
                ran_ns = 0 if TICKING in state else int(times.split()[0])
                found.append((int(name), state.rpartition(b") ")[2][:1] in b"RD", ran_ns))
        return found

    def kill(self) -> None:
        """SIGKILL. ``close`` must follow."""
        os.kill(self.pid, signal.SIGKILL)

    def close(self) -> None:
        """Wait until it has ended."""
        os.waitpid(self.pid, 0)
        self._pipe.close()
        for file in (self._signals, *itertools.chain(*self._threads.values())):
            os.close(file)


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent ends."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _serve(make: Callable[[], Any], pipe: Connection, signals: int, ring: Callable[[], None]) -> NoReturn:
    lock = threading.Lock()

    def send(thread: str | None, value: Any) -> None:
        with lock:
            pipe.send((thread, value))

    def report(thread: str, error: BaseException | None) -> None:
        traceback.print_exception(error)
        frames = traceback.extract_tb(error.__traceback__) if error else []
        place = f" in {frames[-1].name} ({Path(frames[-1].filename).name})" if frames else ""
        send(thread, f"{type(error).__name__}{place}: {str(error).partition(chr(10))[0][:200]}")

    def listen(outbox: Outbox) -> None:
        while what := os.read(signals, 1):
            ring() if what == RING else outbox.switch(what)

    try:
        die_with_parent()
        threading.excepthook = lambda failure: report("background", failure.exc_value)
        threading.Thread(target=listen, args=(Outbox(),), daemon=True).start()
        served = make()
        send(None, None)
        while True:
            method, arguments = pipe.recv()
            send(None, getattr(served, method)(*arguments))
    except BaseException as error:
        report("scheduler", error)
    finally:
        os._exit(1)  # backends leave threads that never end


class Processes(dict[str, Process]):
    """The running processes, by node name, and their clock. schedulers: ids of threads that count as main threads."""

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock = clock
        self.schedulers: set[int] = set()
        self._slots = itertools.count()
        self._polling: set[int] = set()

    def start(self, name: str, make: Callable[[], Any]) -> None:
        """Fork a process that serves what ``make`` returns."""
        self[name] = Process(make, self.clock, next(self._slots))

    def kill(self, *names: str) -> None:
        """SIGKILL these processes, and wait until they have ended."""
        for name in names:
            self[name].kill()
        for name in names:
            self.pop(name).close()

    def next_alarm(self) -> float:
        """The time of the first alarm of a process that is not paused."""
        return min((self.clock.due(each.slot) for each in self.values() if not each.is_paused), default=float("inf"))

    def advance(self, by_s: float) -> None:
        """Let time pass, and let the processes do what is due."""
        self.clock.advance(by_s)
        for process in self.values():
            if not process.is_paused and self.clock.due(process.slot) <= self.clock.now:
                process.signal(RING)
        self.settle()

    def settle(self) -> None:
        """Wait until two looks in a row find every thread asleep and none has run in between. Then read the answers."""
        first: dict[int, int] = {}
        last = None
        mains, polling = {process.pid for process in self.values()} | self.schedulers, self._polling
        while True:
            threads = [thread for each in self.values() if not each.is_paused for thread in each.threads()]
            for number, can_run, ran_ns in threads:
                ran_s = (ran_ns - first.setdefault(number, ran_ns)) / 1e9
                if ran_s > (CALL_LIMIT_S if number in mains else SPIN_S):
                    polling.add(number)
                elif not can_run and last is None:
                    polling.discard(number)
            look = [thread for thread in threads if thread[0] not in polling]
            if any(can_run for _, can_run, _ in look):
                time.sleep(0.0003)
            elif look == last:
                break
            last = look
        for process in self.values():
            process.collect()
