"""The forked processes of one case. Calls to them never wait, because the tested code may block.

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
from typing import Any, Final, NamedTuple, cast

from kvpoll.fuzzing.checks.sources import describe_error
from kvpoll.fuzzing.system.clock import Clock
from kvpoll.fuzzing.system.messages import Outbox
from kvpoll.harness.workers.worker import Report, Worker
from kvpoll.spec.trace import engine_of

RING: Final = b"t"
"""The signal that makes a process ring its alarms. All others are modes of its ``Outbox``."""

SPIN_S: Final = 0.02
"""After this much CPU time without a sleep, a background thread counts as polling.

``settle`` does not wait for a thread that polls.
"""

CALL_LIMIT_S: Final = 20.0
"""The same for a main thread."""

WAKES_MAX: Final = 8
"""A background thread that is found running this often in one ``settle`` also counts as polling."""

START_S: Final = 20.0
"""The longest real time that ``settle`` waits for a process to start."""

FIRST_PAUSE_S: Final = 6e-4
PAUSE_MAX_S: Final = 0.015
"""The pauses between two checks of a running thread grow from the one to the other."""

MADV_COLLAPSE: Final = 25
HUGE_PAGE: Final = 2 << 20

HUGE_PAGES_CASES_MIN: Final = 32
"""Moving to huge pages copies all memory, which costs more than it saves in fewer cases."""


class _Reply(NamedTuple):
    """What a process reports: the result of a call, or the error that has ended a thread."""

    failed_thread: str | None
    value: Any


class Process:
    """One forked process.

    * slot: its number on the clock.
    * is_ready: it has started.
    * is_busy: it has not answered its start or its last call.
    * answer: the result of its last call.
    * errors: (thread, exception) for what has ended a thread, a call or the process.
    """

    def __init__(self, make: Callable[[], object], clock: Clock, slot: int) -> None:
        self.slot = slot
        self.is_ready = False
        self.is_busy = True
        self.is_paused = False
        self.started_t = time.monotonic()
        self.answer: Any = None
        self.errors: list[tuple[str, str]] = []
        self._stat_files: dict[str, int] = {}  # By thread. They are read too often to reopen.

        signals_in, self._signals_out = os.pipe()
        self._worker = Worker("rank", fork=os.fork)
        self._worker.start(lambda report: _Served(report, make, signals_in, clock.adopt(slot)))
        os.close(signals_in)
        self.pid = self._worker.pid
        self.pipe = cast(Connection, self._worker.pipe)

    def call(self, method: str, *arguments: object) -> None:
        """Call a method of its object. It must not be busy."""
        self.is_busy = True
        self.answer = None
        with contextlib.suppress(OSError):  # ``collect`` reports that it has ended.
            self._worker.post("call", method, arguments)

    def signal(self, what: bytes) -> None:
        """Ring its alarms, or switch its ``Outbox``. This works while it is busy."""
        with contextlib.suppress(OSError):
            os.write(self._signals_out, what)

    def pause(self, is_paused: bool) -> None:
        """Send SIGSTOP or SIGCONT."""
        self.is_paused = is_paused
        self._worker.signal(signal.SIGSTOP if is_paused else signal.SIGCONT)

    def collect(self) -> None:
        """Read what it has reported, without waiting."""
        try:
            while select.select([self.pipe], [], [], 0)[0]:
                self._take(self.pipe.recv())
        except (EOFError, OSError):
            if not self.errors:
                self.errors = [("process", "the process has ended")]

    def _take(self, reply: _Reply) -> None:
        if reply.failed_thread is not None:
            self.errors.append((reply.failed_thread, reply.value))
            return
        self.is_busy = False
        self.is_ready = True
        self.answer = reply.value

    def runnable(self) -> list[str]:
        """Return the ids of its threads that are running or waiting for a core."""
        threads = os.listdir(f"/proc/{self.pid}/task")  # noqa: PTH208
        return [thread for thread in threads if self.can_run(thread)]

    def can_run(self, thread: str) -> bool:
        """Return whether one of its threads is running, or waiting for a core or the disk."""
        try:
            if thread not in self._stat_files:
                path = f"/proc/{self.pid}/task/{thread}/stat"
                self._stat_files[thread] = os.open(path, os.O_RDONLY)
            stat = os.pread(self._stat_files[thread], 48, 0)
        except (FileNotFoundError, ProcessLookupError):
            return False
        # The line begins with "ID (NAME) STATE", and the name may contain parentheses.
        state = stat[stat.rindex(b")") + 2]
        return state in b"RD"

    def cpu_s(self, thread: str) -> float:
        """Return how long one of its threads has run."""
        try:
            schedstat = Path(f"/proc/{self.pid}/task/{thread}/schedstat").read_bytes()
        except OSError:
            return 0.0
        running_ns = int(schedstat.split()[0])
        return running_ns / 1e9

    def kill(self) -> None:
        """Send SIGKILL. ``close`` must follow."""
        self._worker.signal(signal.SIGKILL)

    def close(self) -> None:
        """Wait until it has ended."""
        self._worker.kill()
        for file in (self._signals_out, *self._stat_files.values()):
            os.close(file)


def prepare_to_fork(cases: float = math.inf) -> None:
    """Make the forks for so many cases cheaper."""
    gc.freeze()  # A collection in a fork would copy all of its memory.
    if cases >= HUGE_PAGES_CASES_MIN:
        _move_to_huge_pages()


def _move_to_huge_pages() -> None:
    """With SGLang imported, copying the page tables is a third of a case's cost."""
    libc = ctypes.CDLL(None)
    for line in Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace").splitlines():
        addresses, mode, _offset, _device, inode, *_ = line.split()
        is_anonymous = inode == "0"
        if mode != "rw-p" or not is_anonymous:
            continue
        start, end = [int(address, 16) for address in addresses.split("-")]
        aligned_start = start + -start % HUGE_PAGE
        for page in range(aligned_start, end - HUGE_PAGE + 1, HUGE_PAGE):
            # Older kernels refuse this, which does no harm.
            libc.madvise(ctypes.c_void_p(page), ctypes.c_size_t(HUGE_PAGE), MADV_COLLAPSE)


class _Served:
    """The other end of a ``Process``, in the fork. Its constructor is the process's start."""

    def __init__(
        self, report: Report, make: Callable[[], object], signals: int, ring: Callable[[], None]
    ) -> None:
        self._report = report
        self._lock = threading.Lock()
        threading.excepthook = lambda failure: self._fail("background", failure.exc_value)
        threading.Thread(target=_obey_signals, args=(signals, ring, Outbox()), daemon=True).start()
        self._object = self._guarded(make)
        self._send(_Reply(failed_thread=None, value=None))

    def call(self, method: str, arguments: tuple[object, ...]) -> None:
        result = self._guarded(lambda: getattr(self._object, method)(*arguments))
        self._send(_Reply(failed_thread=None, value=result))

    def _guarded(self, function: Callable[[], object]) -> object:
        try:
            return function()
        except BaseException as error:
            self._fail("scheduler", error)
            raise SystemExit from None

    def _fail(self, thread: str, error: BaseException | None) -> None:
        traceback.print_exception(error)
        self._send(_Reply(failed_thread=thread, value=describe_error(error)))

    def _send(self, reply: _Reply) -> None:
        with self._lock:
            self._report(reply)


def _obey_signals(signals: int, ring: Callable[[], None], outbox: Outbox) -> None:
    while what := os.read(signals, 1):
        if what == RING:
            ring()
        else:
            outbox.switch(what)


class Processes(dict[str, Process]):
    """The running processes, by node name, and their clock.

    schedulers: the ids of further threads that count as main threads.
    """

    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self.clock = clock
        self.schedulers: set[str] = set()
        self._polling: set[str] = set()

    def start(self, name: str, make: Callable[[], object]) -> None:
        """Fork a process that serves what ``make`` returns."""
        used_slots = {process.slot for process in self.values()}
        slot = min(set(range(len(self) + 1)) - used_slots)
        self.clock.reset(slot)
        self[name] = Process(make, self.clock, slot)

    def kill(self, *names: str) -> None:
        """SIGKILL these processes, and wait until they have ended."""
        for name in names:
            self[name].kill()
        for name in names:
            self.pop(name).close()

    def next_alarm(self) -> float:
        """Return when the first process that is not paused wants to be woken."""
        return min((self.clock.due(process.slot) for process in self._unpaused()), default=math.inf)

    def advance(self, by_s: float) -> None:
        """Let time pass, and let the processes do what is due."""
        self.clock.advance(by_s)
        for process in self._unpaused():
            if self.clock.due(process.slot) <= self.clock.now:
                process.signal(RING)
        self.settle()

    def settle(self) -> None:
        """Wait until two scans in a row find every thread asleep. Then read the answers.

        One scan is not enough: a thread may wake one that was already scanned, and then sleep.
        """
        wakes: Counter[str] = Counter()
        quiet_scans = 0
        while quiet_scans < 2:
            if self._await_starts():
                quiet_scans = 0
            quiet_scans += 1
            running = [
                (process, thread) for process in self._unpaused() for thread in process.runnable()
            ]
            if not wakes:
                # A thread that is asleep at first has stopped polling.
                self._polling &= {thread for _, thread in running}
            for process, thread in running:
                if thread in self._polling:
                    continue
                self._await_sleep(process, thread)
                quiet_scans = 0
                wakes[thread] += 1
                if wakes[thread] > WAKES_MAX and not self._is_main(process, thread):
                    self._polling.add(thread)
        self._collect()

    def _unpaused(self) -> list[Process]:
        return [process for process in self.values() if not process.is_paused]

    def _collect(self) -> None:
        for process in self.values():
            process.collect()

    def _is_main(self, process: Process, thread: str) -> bool:
        return thread == str(process.pid) or thread in self.schedulers

    def _await_sleep(self, process: Process, thread: str) -> None:
        """Wait until a thread sleeps, or has run for so long that it counts as polling."""
        limit_s = CALL_LIMIT_S if self._is_main(process, thread) else SPIN_S
        pause_s = FIRST_PAUSE_S
        first_cpu_s = math.inf
        while True:
            time.sleep(pause_s)
            if not process.can_run(thread):
                return
            # Most threads sleep within the short pauses, so their CPU time is never read.
            if pause_s == PAUSE_MAX_S:
                cpu_s = process.cpu_s(thread)
                first_cpu_s = min(first_cpu_s, cpu_s)
                if cpu_s > first_cpu_s + limit_s:
                    self._polling.add(thread)
                    return
            pause_s = min(3 * pause_s, PAUSE_MAX_S)

    def _await_starts(self) -> bool:
        """Wait for the engines that are starting, and return whether there were any.

        Native libraries start on the real clock, so their threads may sleep meanwhile.
        """
        has_waited = False
        while self.clock.is_virtual and not all(process.is_ready for process in self.values()):
            self._collect()
            pipes = [process.pipe for process in self._starting_in_real_time()]
            if not pipes:
                break
            select.select(pipes, [], [], 3 * PAUSE_MAX_S)
            has_waited = True
        return has_waited

    def _starting_in_real_time(self) -> list[Process]:
        starting = {
            name: process
            for name, process in self.items()
            if not (process.is_ready or process.errors)
        }
        # An engine cannot finish its start while a rank is paused or waits for the virtual clock.
        blocked_engines = {
            engine_of(name)
            for name, process in starting.items()
            if process.is_paused or self.clock.due(process.slot) < math.inf
        }
        now = time.monotonic()
        return [
            process
            for name, process in starting.items()
            if engine_of(name) not in blocked_engines and now < process.started_t + START_S
        ]
