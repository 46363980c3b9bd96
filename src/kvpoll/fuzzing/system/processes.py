"""The forked processes of one case. Calls to them never wait, because the code under test may
block.

``settle`` waits until no thread of any process can run. Time moves only after that, so a busy
machine makes a case slower but does not make its timeouts expire.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import math
import os
import select
import signal
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, cast

from kvpoll.fuzzing.checks.sources import describe_error
from kvpoll.fuzzing.system.clock import Clock
from kvpoll.fuzzing.system.messages import Outbox
from kvpoll.harness.workers.worker import Report, Worker
from kvpoll.spec.trace import engine_of

RING: Final = b"t"
SPIN_S: Final = 0.02
"""CPU seconds after which a background thread that is still running counts as polling, and is not
waited for.
"""

CALL_LIMIT_S: Final = 20.0
"""The same for the main thread."""

WAKES_MAX: Final = 8
"""A background thread that is found running so often in one ``settle`` also counts as polling."""

START_S: Final = 20.0
PAUSE_MAX_S: Final = 0.015
MADV_COLLAPSE, HUGE_PAGE = 25, 2 << 20

HUGE_PAGES_CASES_MIN: Final = 32
"""Moving the memory to huge pages copies all of it, which costs more than it saves in
fewer cases.
"""


class Process:
    """One forked process. is_busy: it has not answered its start or its last call. answer: the
    latest one.

    errors: (thread, exception) for what has ended a thread, a call or the process.
    """

    def __init__(self, make: Callable[[], Any], clock: Clock, slot: int) -> None:
        self.slot, self.is_busy, self.is_ready, self.is_paused = slot, True, False, False
        self.started_t = time.monotonic()
        self.answer: Any = None
        self.errors: list[tuple[str, str]] = []
        signals, self._signals = os.pipe()
        self._threads: dict[str, int] = {}
        self._worker = Worker("rank", fork=os.fork)
        self._worker.start(lambda report: _Served(report, make, signals, clock.adopt(slot)))
        self.pid, self.pipe = self._worker.pid, cast(Connection, self._worker.pipe)
        os.close(signals)

    def call(self, method: str, *arguments: Any) -> None:
        """Call a method of its object. It must not be busy."""
        self.is_busy, self.answer = True, None
        with contextlib.suppress(OSError):  # ``collect`` reports that it has ended
            self._worker.post("call", method, arguments)

    def signal(self, what: bytes) -> None:
        """Ring its alarms, or switch its ``Outbox``. This works while it is busy."""
        with contextlib.suppress(OSError):
            os.write(self._signals, what)

    def pause(self, is_paused: bool) -> None:
        """SIGSTOP or SIGCONT."""
        self.is_paused = is_paused
        self._worker.signal(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def collect(self) -> None:
        """Read what it has answered."""
        try:
            while select.select([self.pipe], [], [], 0)[0]:
                thread, value = self.pipe.recv()
                if thread is None:
                    self.is_busy, self.is_ready, self.answer = False, True, value
                else:
                    self.errors.append((thread, value))
        except (EOFError, OSError):
            self.errors = self.errors or [("process", "the process has ended")]

    def runnable(self) -> list[str]:
        """The ids of its threads that are running or waiting for a core."""
        return [thread for thread in os.listdir(f"/proc/{self.pid}/task") if self.can_run(thread)]  # noqa: PTH208

    def can_run(self, thread: str) -> bool:
        """Whether this thread of it is running or waiting for a core."""
        try:
            if thread not in self._threads:
                self._threads[thread] = os.open(f"/proc/{self.pid}/task/{thread}/stat", os.O_RDONLY)
            state = os.pread(self._threads[thread], 48, 0)
        except (FileNotFoundError, ProcessLookupError):
            return False
        return state[state.rindex(b")") + 2] in b"RD"

    def cpu_s(self, thread: str) -> float:
        """How long this thread of it has run."""
        try:
            return (
                int(Path(f"/proc/{self.pid}/task/{thread}/schedstat").read_bytes().split()[0]) / 1e9
            )
        except OSError:
            return 0.0

    def kill(self) -> None:
        """SIGKILL. ``close`` must follow."""
        self._worker.signal(signal.SIGKILL)

    def close(self) -> None:
        """Wait until it has ended."""
        self._worker.kill()
        for file in (self._signals, *self._threads.values()):
            os.close(file)


def prepare_to_fork(cases: float = math.inf) -> None:
    """Make the forks of so many cases cheaper. With SGLang imported, page tables are a third of a
    case's cost.
    """
    gc.freeze()  # or a collection in a forked process would copy all of its memory
    if cases < HUGE_PAGES_CASES_MIN:
        return
    libc = ctypes.CDLL(None)
    for line in Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines():
        addresses, mode, _, _, inode, *_ = line.split()
        if mode == "rw-p" and inode == "0":
            start, end = (int(each, 16) for each in addresses.split("-"))
            for page in range(-start % HUGE_PAGE + start, end - HUGE_PAGE + 1, HUGE_PAGE):
                # older kernels refuse
                libc.madvise(ctypes.c_void_p(page), ctypes.c_size_t(HUGE_PAGE), MADV_COLLAPSE)


class _Served:
    """The other end of a ``Process``. It reports (None, result) for a call, and (thread, error) for
    an exception.
    """

    def __init__(
        self, report: Report, make: Callable[[], Any], signals: int, ring: Callable[[], None]
    ) -> None:
        self._report, self._lock = report, threading.Lock()

        def listen(outbox: Outbox) -> None:
            while what := os.read(signals, 1):
                ring() if what == RING else outbox.switch(what)

        threading.excepthook = lambda failure: self._fail("background", failure.exc_value)
        threading.Thread(target=listen, args=(Outbox(),), daemon=True).start()
        self._object = self._guarded(make)
        self._send(None, None)

    def call(self, method: str, arguments: tuple[Any, ...]) -> None:
        self._send(None, self._guarded(lambda: getattr(self._object, method)(*arguments)))

    def _guarded(self, function: Callable[[], Any]) -> Any:
        try:
            return function()
        except BaseException as error:
            self._fail("scheduler", error)
            raise SystemExit from None

    def _fail(self, thread: str, error: BaseException | None) -> None:
        traceback.print_exception(error)
        self._send(thread, describe_error(error))

    def _send(self, thread: str | None, value: Any) -> None:
        with self._lock:
            self._report((thread, value))


class Processes(dict[str, Process]):
    """The running processes, by node name, and their clock. schedulers: ids of threads that count
    as main threads.
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock = clock
        self.schedulers: set[str] = set()
        self._polling: set[str] = set()

    def start(self, name: str, make: Callable[[], Any]) -> None:
        """Fork a process that serves what ``make`` returns."""
        slot = min(set(range(len(self) + 1)) - {process.slot for process in self.values()})
        self.clock.reset(slot)
        self[name] = Process(make, self.clock, slot)

    def kill(self, *names: str) -> None:
        """SIGKILL these processes, and wait until they have ended."""
        for name in names:
            self[name].kill()
        for name in names:
            self.pop(name).close()

    def next_alarm(self) -> float:
        """When the first process that is not paused wants to be woken."""
        return min(
            (self.clock.due(each.slot) for each in self.values() if not each.is_paused),
            default=math.inf,
        )

    def advance(self, by_s: float) -> None:
        """Let time pass, and let the processes do what is due."""
        self.clock.advance(by_s)
        for process in self.values():
            if not process.is_paused and self.clock.due(process.slot) <= self.clock.now:
                process.signal(RING)
        self.settle()

    def settle(self) -> None:
        """Wait until two looks in a row find every thread asleep. Then read the answers."""
        looks: Counter[str] = Counter()
        quiet_looks = 0
        while quiet_looks < 2:
            quiet_looks = 1 if self._await_starts() else quiet_looks + 1
            seen = [
                (each, thread)
                for each in self.values()
                if not each.is_paused
                for thread in each.runnable()
            ]
            if not looks:
                self._polling &= {thread for _, thread in seen}
            for process, thread in seen:
                if thread not in self._polling:
                    self._await_sleep(process, thread)
                    looks[thread] += 1
                    if looks[thread] > WAKES_MAX and not self._is_main(process, thread):
                        self._polling.add(thread)
                    quiet_looks = 0
        for process in self.values():
            process.collect()

    def _is_main(self, process: Process, thread: str) -> bool:
        return thread == str(process.pid) or thread in self.schedulers

    def _await_sleep(self, process: Process, thread: str) -> None:
        limit_s, pause_s = CALL_LIMIT_S if self._is_main(process, thread) else SPIN_S, 2e-4
        first_s = math.inf
        while True:
            time.sleep(pause_s := min(3 * pause_s, PAUSE_MAX_S))
            if not process.can_run(thread):
                return
            if pause_s == PAUSE_MAX_S:
                ran_s = process.cpu_s(thread)
                if ran_s > (first_s := min(first_s, ran_s)) + limit_s:
                    self._polling.add(thread)
                    return

    def _await_starts(self) -> bool:
        """Native libraries start on the real clock. So wait for an engine that is starting, unless
        one of its ranks is paused or waits for the virtual clock. Returns whether there was one.
        """
        has_waited = False
        while self.clock.is_virtual and not all(process.is_ready for process in self.values()):
            for process in self.values():
                process.collect()
            starting = {
                name: each for name, each in self.items() if not each.is_ready and not each.errors
            }
            blocked = {
                engine_of(name)
                for name, each in starting.items()
                if each.is_paused or self.clock.due(each.slot) < math.inf
            }
            pipes = [
                each.pipe
                for name, each in starting.items()
                if engine_of(name) not in blocked and time.monotonic() < each.started_t + START_S
            ]
            if not pipes:
                break
            select.select(pipes, [], [], 3 * PAUSE_MAX_S)
            has_waited = True
        return has_waited
