"""Virtual processes, their threads and their clock.

The player runs outside all threads. It calls ``Kernel.settle``, which runs threads until all of
them wait. A thread gives up control only in ``wait`` and ``yield_to_others``, on which every lock,
socket and sleep is built. ``Kernel`` has the interface of ``system.processes.Processes``.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
import threading
import time
import traceback
from asyncio import AbstractEventLoop, events, tasks
from collections.abc import Callable, Hashable, Iterable
from typing import Any, Final, NamedTuple, TypeVar

from greenlet import getcurrent, greenlet

from kvpoll.fuzzing.checks.sources import describe_error
from kvpoll.fuzzing.system import messages
from kvpoll.fuzzing.virtual import private

ResultT = TypeVar("ResultT")

SOON_S: Final = 1e-7
"""A wait of this length ends when the clock next moves."""

ROUNDING_S: Final = 1e-9
"""A deadline counts as reached this much early, because it is a sum of floats."""

POLLS_MAX: Final = 50
"""A thread that polls in vain this often in a row is spinning, and sleeps until the clock moves."""

RUNS_MAX: Final = 2000
"""The same for a thread that is woken this often while the clock stands at one time."""

SWITCH_CHANCE: Final = 0.1
"""In a case with an interleaving, the chance that other threads run first at a switch point."""

DELAY_CHANCE: Final = 0.02
"""The part of that chance in which a scheduler step runs first too."""


class _RealTime(NamedTuple):
    """A tuple, because ``patches`` replaces these functions wherever a dictionary holds them."""

    monotonic: Callable[[], float]
    sleep: Callable[[float], None]


REAL: Final = _RealTime(time.monotonic, time.sleep)
_idents: Final = itertools.count(1)
_unfinished: Final[set[Task]] = set()
"""Keeps the threads of killed processes alive. Collecting one would run its ``finally`` blocks."""


class Running:
    """The kernel of the present case, and the thread that it runs (None while the player runs)."""

    __slots__ = ("kernel", "task")

    def __init__(self) -> None:
        self.kernel: Kernel = None  # type: ignore[assignment]
        self.task: Task | None = None


running: Final = Running()


class Signal(dict[Callable[[], object], None]):
    """The callbacks of those who wait for something to change, as an ordered set."""

    __slots__ = ()

    def notify(self) -> None:
        """Call each callback. It may remove itself or others meanwhile."""
        for wake in tuple(self):
            wake()


class Task:
    """One thread, which is ready to run once it is created.

    * is_main: it is the first thread of its process, or counts as that.
    * due: when its timed wait ends.
    * is_ready: it is in the kernel's queue, or parked.
    * is_resting, rests: whether it is in ``rest`` now, and how often it has been.
    * polls: how many polls have found nothing since it last waited.
    * runs: how often it has run since the clock last moved. total_runs: since it began.
    * event_loop, async_task: its running asyncio loop and that loop's current task, while it waits.
    """

    def __init__(self, process: Process, thread: threading.Thread, is_main: bool = False) -> None:
        self.process = process
        self.thread = thread
        self.is_main = is_main
        self.ident = next(_idents)
        self.due = math.inf
        self.is_ready = False
        self.is_done = False
        self.ended = Signal()
        self.is_resting = False
        self.rests = 0
        self.polls = 0
        self.runs = 0
        self.total_runs = 0
        self.event_loop: AbstractEventLoop | None = None
        self.async_task: tasks.Task[Any] | None = None
        self.greenlet = greenlet(self._run, process.kernel.player)

        # What ``threading`` would do in a new native thread.
        vars(thread).update(_ident=self.ident, _native_id=self.ident, _virtual_task=self)
        vars(thread)["_started"].set()
        vars(threading)["_active"][self.ident] = thread

        process.tasks.append(self)
        _unfinished.add(self)
        self.wake()

    def wake(self) -> None:
        """Queue it to run."""
        if not self.is_ready:
            self.is_ready = True
            self.process.kernel.ready.append(self)

    def _run(self) -> None:
        try:
            self.thread.run()
        except BaseException as error:
            # As in Python, a background thread may end itself with SystemExit.
            if self.is_main or not isinstance(error, SystemExit):
                traceback.print_exception(error)
                role = "scheduler" if self.is_main else "background"
                self.process.errors.append((role, describe_error(error)))
        self.is_done = True
        self.process.tasks.remove(self)
        _unfinished.discard(self)
        del vars(threading)["_active"][self.ident]
        self.ended.notify()


class Message(NamedTuple):
    """Something that one process has sent to another. arrived_t: None if it was lost."""

    sender: str
    receiver: str
    frames: tuple[bytes, ...]
    sent_t: float
    arrived_t: float | None


Make = Callable[[], Callable[[], object] | None]
"""Starts the code of a process, and returns the loop of its main thread if that has one."""


class Process:
    """One virtual process.

    * is_ready: its ``make`` has returned.
    * is_starved: only its main thread runs.
    * errors: (thread, exception) for what has ended a thread.
    * parked: the threads that would run if it were not paused or starved.
    * at_exit: notified when it is killed.
    """

    def __init__(self, kernel: Kernel, name: str, make: Make) -> None:
        self.kernel = kernel
        self.name = name
        self.variables = private.Values()
        self.is_ready = False
        self.is_paused = False
        self.is_starved = False
        self.is_dead = False
        self.errors: list[tuple[str, str]] = []
        self.tasks: list[Task] = []
        self.parked: list[Task] = []
        self.at_exit = Signal()

        self._message_mode = messages.PASS
        self._spared = 0  # How many more messages pass in spite of that mode.
        self._delayed: list[Callable[[], None]] = []

        def main() -> None:
            loop = make()
            self.is_ready = True
            if loop is not None:
                loop()

        thread = threading.Thread(target=main, name="MainThread", daemon=False)
        self.main = Task(self, thread, is_main=True)

    def pause(self, is_paused: bool) -> None:
        """Act as SIGSTOP or SIGCONT."""
        self.is_paused = is_paused
        self._requeue_parked()

    def starve(self, is_starved: bool) -> None:
        """Pause or resume its background threads."""
        self.is_starved = is_starved
        self._requeue_parked()

    def _requeue_parked(self) -> None:
        """The kernel parks those again that still may not run."""
        self.kernel.ready.extend(self.parked)
        self.parked = []

    def signal(self, modes: bytes) -> None:
        """Pass, delay or drop its messages from now on, as ``messages.Outbox.switch`` does."""
        self._spared += modes.count(messages.SPARE)
        if mode := modes.replace(messages.SPARE, b""):
            self._message_mode = mode
        if modes == messages.PASS:
            self._spared = 0
            while self._delayed:
                deliver = self._delayed.pop(0)
                deliver()

    def send(
        self, deliver: Callable[[], None], *, may_drop: bool = True, may_delay: bool = True
    ) -> bool:
        """Call ``deliver`` now, or when a delay ends. Return False if the message is lost."""
        is_dropped = may_drop and self._message_mode == messages.DROP
        # No message may overtake a delayed one.
        is_delayed = may_delay and (self._message_mode == messages.DELAY or bool(self._delayed))
        if (is_dropped or is_delayed) and self._spared and not self._delayed:
            self._spared -= 1
        elif is_dropped:
            return False
        elif is_delayed:
            self._delayed.append(deliver)
            return True
        deliver()
        return True


class Time:
    """The clock, which moves in steps. Unless it is virtual, each takes as long in reality."""

    def __init__(self, is_virtual: bool) -> None:
        self.now = 0.0
        self.is_virtual = is_virtual

    def advance(self, by_s: float) -> None:
        """Let time pass."""
        self.now = round(self.now + by_s, 6)
        if not self.is_virtual:
            REAL.sleep(by_s)


class _Timer(NamedTuple):
    """A call of ``Kernel.later``. Its number keeps timers with one deadline in order."""

    due: float
    number: int
    action: Callable[[], object]


class Kernel(dict[str, Process]):
    """The running processes, by node name. Creating a kernel makes it the present one.

    * order: chooses among the threads that can run. With None, they run as they were woken.
    * is_busy: the clock moves in small steps now, so delaying a thread by one causes no timeout.
    * entropy: the source of ``os.urandom``.
    * files: by descriptor.
    * listeners: the listening sockets, by port or address.
    * dialling: the ZeroMQ connections that wait for a listener.
    """

    def __init__(self, is_virtual: bool = True) -> None:
        super().__init__()
        self.clock = Time(is_virtual)
        self.player = getcurrent()
        self.order: random.Random | None = None
        self.is_busy = False
        self.entropy = random.Random(0)
        self.ready: list[Task] = []
        self._timers: list[_Timer] = []

        # The modules that build on this one keep their tables here, so that a fork copies them.
        self.files: dict[int, Any] = {}
        self.listeners: dict[Hashable, object] = {}
        self.dialling: list[Any] = []
        self.ports = itertools.count(40000)
        self.messages: list[Message] = []

        running.kernel = self
        random.seed(0)

    def start(self, name: str, make: Make) -> None:
        """Create a process."""
        self[name] = Process(self, name, make)

    def kill(self, *names: str) -> None:
        """Act as SIGKILL: the threads never run again, and the files are closed."""
        killed = [self.pop(name) for name in names]
        for process in killed:
            process.is_dead = True
            process.at_exit.notify()

    def later(self, delay_s: float, action: Callable[[], object]) -> None:
        """Call a function after a delay, outside all processes. It must not wait."""
        heapq.heappush(self._timers, _Timer(self.clock.now + delay_s, next(_idents), action))

    def next_alarm(self) -> float:
        """Return when the first thread of a process that is not paused wants to be woken."""
        unpaused = [process for process in self.values() if not process.is_paused]
        return min((task.due for process in unpaused for task in process.tasks), default=math.inf)

    def next_timer(self) -> float:
        """Return when the first function of ``later`` is due."""
        return self._timers[0].due if self._timers else math.inf

    def advance(self, by_s: float) -> None:
        """Let time pass, and let the processes do what is due."""
        self.clock.advance(by_s)
        now = self.clock.now + ROUNDING_S
        while self._timers and self._timers[0].due <= now:
            heapq.heappop(self._timers).action()
        for process in self.values():
            for task in process.tasks:
                task.runs = 0
                if task.due <= now:
                    task.wake()
        self.settle()

    def settle(self) -> None:
        """Run threads until all of them wait."""
        ready = self.ready
        while ready:
            index = self.order.randrange(len(ready)) if self.order and len(ready) > 1 else 0
            task = ready.pop(index)
            process = task.process
            if process.is_dead or task.is_done:
                continue
            if process.is_paused or (process.is_starved and not task.is_main):
                process.parked.append(task)
                continue
            task.is_ready = False
            task.runs += 1
            if task.runs > RUNS_MAX:
                task.due = self.clock.now
            else:
                self._switch_to(task)

    def _switch_to(self, task: Task) -> None:
        """Run a thread until it waits."""
        self.enter(task.process)
        running.task = task
        task.total_runs += 1
        # All tasks share one native thread, for which asyncio keeps the running loop, and from
        # Python 3.14 on also the current task.
        if task.event_loop is not None:
            events._set_running_loop(task.event_loop)
            if task.async_task is not None:
                tasks._enter_task(task.event_loop, task.async_task)
        task.greenlet.switch()
        running.task = None
        task.event_loop = events._get_running_loop()
        if task.event_loop is not None:
            task.async_task = tasks.current_task(task.event_loop)
            if task.async_task is not None:
                tasks._leave_task(task.event_loop, task.async_task)
            events._set_running_loop(None)

    def enter(self, process: Process) -> None:
        """Put a process's private variables in place, also so that the player can call its code."""
        if private.Values.loaded is not process.variables:
            process.variables.load()


# -- what a thread calls


def current() -> Process:
    """Return the process of the calling thread."""
    if running.task is None:
        raise RuntimeError("this can be called only in a thread of a virtual process")
    return running.task.process


def wait(
    is_done: Callable[[], ResultT], signals: Iterable[Signal] = (), timeout_s: float | None = None
) -> ResultT:
    """Block until ``is_done`` returns something true or the time is over, and return its result.

    It is called again whenever one of the signals is notified.
    """
    result = is_done()
    if result or (timeout_s is not None and timeout_s <= 0):
        return result
    task = running.task
    if task is None:
        raise RuntimeError("only a thread of a virtual process can wait")
    kernel = task.process.kernel
    due = math.inf if timeout_s is None else kernel.clock.now + max(timeout_s, SOON_S)
    wake = task.wake
    signals = tuple(signals)
    for signal in signals:
        signal[wake] = None
    while not result and kernel.clock.now + ROUNDING_S < due:
        task.due = due
        kernel.player.switch()
        result = is_done()
    task.due = math.inf
    task.polls = 0
    for signal in signals:
        signal.pop(wake, None)
    return result


def rest(is_done: Callable[[], ResultT], signal: Signal) -> ResultT:
    """Wait for a scheduler's turn or for its engine's other ranks. That is not a blocked step."""
    task = running.task or current().main  # Outside a thread, ``current`` raises.
    task.is_resting = True
    task.rests += 1
    result = wait(is_done, (signal,))
    task.is_resting = False
    return result


def sleep(delay_s: float) -> None:
    """Stand in for ``time.sleep``. Loops spin on a delay of 0, so that too waits for the clock."""
    if running.task is None:
        REAL.sleep(delay_s)
    else:
        wait(lambda: False, timeout_s=max(delay_s, SOON_S))


def yield_to_others(task: Task) -> None:
    """Put the calling thread back in the queue, without letting time pass."""
    task.wake()
    running.kernel.player.switch()


def polled() -> None:
    """Count a poll that has found nothing, so that a thread which spins lets the others run."""
    task = running.task
    if task is None:
        return
    task.polls += 1
    if task.polls > POLLS_MAX:
        sleep(0)


def switch_point() -> None:
    """Mark a place at which the operating system may run another thread."""
    task = running.task
    if task is None or running.kernel.order is None:
        return
    drawn = running.kernel.order.random()
    if drawn < DELAY_CHANCE and not task.is_main and running.kernel.is_busy:
        sleep(0)
    elif drawn < SWITCH_CHANCE:
        yield_to_others(task)
