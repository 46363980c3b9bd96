"""Virtual processes, their threads and their clock. ``Kernel`` has the interface of
``processes.Processes``.

The player runs outside all threads. It calls ``settle``, which runs threads until all of them wait.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
import threading
import time
import traceback
from asyncio import events
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from greenlet import getcurrent, greenlet

from kvpoll.fuzzing.checks.sources import describe_error
from kvpoll.fuzzing.system import messages
from kvpoll.fuzzing.virtual import private

SOON_S: Final = 1e-7
"""A wait of this length ends when the clock next moves."""

POLLS_MAX: Final = 50
"""A thread that polls in vain so often without waiting is spinning, and sleeps until the clock
moves.
"""

RUNS_MAX: Final = 2000
"""The same for a thread that is woken so often at one time."""

SWITCH, DELAY = 0.1, 0.02
"""At a switch point of a seeded case: the chance that other threads run first, and that a scheduler
step does too.
"""


class _RealTime(NamedTuple):
    """A tuple, because ``patches`` replaces these functions wherever a dictionary holds them."""

    monotonic: Callable[[], float]
    sleep: Callable[[float], None]


REAL: Final = _RealTime(time.monotonic, time.sleep)
_idents: Final = itertools.count(1)
_unfinished: Final[set[Task]] = set()
"""Keeps the threads of killed processes. If they were collected, their ``finally`` blocks would
run.
"""


class Running:
    """The kernel of the present case, and the thread that it runs. task: None while the player
    runs.
    """

    __slots__ = ("kernel", "task")

    def __init__(self) -> None:
        self.kernel: Kernel = None  # type: ignore[assignment]
        self.task: Task | None = None


running: Final = Running()


class Signal(dict[Callable[[], Any], None]):
    """The callbacks of those who wait for something to change."""

    __slots__ = ()

    def notify(self) -> None:
        """Make them check again."""
        for wake in tuple(self):
            wake()


class Task:
    """One thread. due: when its timed wait ends. is_main: it is the first of its process.
    is_resting: see ``rest``.
    """

    def __init__(self, process: Process, thread: threading.Thread, is_main: bool = False) -> None:
        self.process, self.thread, self.is_main, self.ident = (
            process,
            thread,
            is_main,
            next(_idents),
        )
        self.due, self.is_ready, self.is_done, self.ended = math.inf, False, False, Signal()
        self.polls = self.runs = self.rests = 0
        # Unlike ``runs``, this is never reset, so it shows whether the thread has run since.
        self.total_runs = 0
        self.is_resting = False
        self.event_loop: Any = None
        self.greenlet = greenlet(self._run, process.kernel.player)
        vars(thread).update(_ident=self.ident, _native_id=self.ident, _virtual_task=self)
        vars(thread)["_started"].set()
        vars(threading)["_active"][self.ident] = thread
        process.tasks.append(self)
        _unfinished.add(self)
        self.wake()

    def wake(self) -> None:
        """Let it run."""
        if not self.is_ready:
            self.is_ready = True
            self.process.kernel.ready.append(self)

    def _run(self) -> None:
        try:
            self.thread.run()
        except BaseException as error:
            if self.is_main or not isinstance(error, SystemExit):
                traceback.print_exception(error)
                self.process.errors.append(
                    ("scheduler" if self.is_main else "background", describe_error(error))
                )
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


class Process:
    """One virtual process. Its main thread calls ``make``, and then what that returns, unless it is
    None.

    errors: (thread, exception) for what has ended a thread. at_exit: called when it is killed.
    is_starved: only its main thread runs.
    """

    def __init__(
        self, kernel: Kernel, name: str, make: Callable[[], Callable[[], Any] | None]
    ) -> None:
        self.kernel, self.name, self.variables = kernel, name, private.Values()
        self.is_ready = self.is_paused = self.is_dead = self.is_starved = False
        self.errors: list[tuple[str, str]] = []
        self.tasks: list[Task] = []
        self.parked: list[Task] = []
        self.at_exit = Signal()
        self._mode, self._spared = messages.PASS, 0
        self._held: list[Callable[[], None]] = []

        def main() -> None:
            loop = make()
            self.is_ready = True
            if loop is not None:
                loop()

        self.main = Task(
            self, threading.Thread(target=main, name="MainThread", daemon=False), is_main=True
        )

    def pause(self, is_paused: bool) -> None:
        """As SIGSTOP or SIGCONT."""
        self.is_paused = is_paused
        self.starve(self.is_starved)

    def starve(self, is_starved: bool) -> None:
        """Pause or resume its background threads."""
        self.is_starved = is_starved
        self.kernel.ready += self.parked
        self.parked = []

    def signal(self, modes: bytes) -> None:
        """Pass, delay or drop its messages from now on, as ``messages.Outbox.switch`` does."""
        self._spared += modes.count(messages.SPARE)
        self._mode = modes.replace(messages.SPARE, b"") or self._mode
        if modes == messages.PASS:
            self._spared = 0
            while self._held:
                self._held.pop(0)()

    def send(
        self, deliver: Callable[[], None], *, may_drop: bool = True, may_delay: bool = True
    ) -> bool:
        """Call ``deliver`` now, or when a delay of its messages ends. Returns False if the message
        is lost.
        """
        is_dropped = may_drop and self._mode == messages.DROP
        is_delayed = may_delay and (self._mode == messages.DELAY or bool(self._held))
        if (is_dropped or is_delayed) and self._spared and not self._held:
            self._spared -= 1
        elif is_dropped:
            return False
        elif is_delayed:
            self._held.append(deliver)
            return True
        deliver()
        return True


class Time:
    """The clock. It moves in steps, each of which takes as long in reality
    unless ``is_virtual``.
    """

    def __init__(self, is_virtual: bool) -> None:
        self.now, self.is_virtual = 0.0, is_virtual

    def advance(self, by_s: float) -> None:
        """Let time pass."""
        self.now = round(self.now + by_s, 6)
        if not self.is_virtual:
            REAL.sleep(by_s)


class Kernel(dict[str, Process]):
    """The running processes by node name. Creating one makes it the present kernel.

    order: chooses among the threads that can run; with None they run in the order in which they
        were woken.
    is_busy: the clock moves in small steps now, so a thread can be delayed by one without causing a
        timeout.
    files: by descriptor. listeners: by port or address. dialling: ZeroMQ connections that wait for
        a listener.
    """

    def __init__(self, is_virtual: bool = True) -> None:
        super().__init__()
        self.clock, self.player = Time(is_virtual), getcurrent()
        self.order: random.Random | None = None
        self.entropy, self.is_busy = random.Random(0), False
        self.ready: list[Task] = []
        self.files: dict[int, Any] = {}
        self.listeners: dict[Any, Any] = {}
        self.dialling: list[Any] = []
        self.ports = itertools.count(40000)
        self.messages: list[Message] = []
        self._timers: list[tuple[float, int, Callable[[], Any]]] = []
        running.kernel = self
        random.seed(0)

    def start(self, name: str, make: Callable[[], Any]) -> None:
        """Create a process."""
        self[name] = Process(self, name, make)

    def kill(self, *names: str) -> None:
        """As SIGKILL: their threads never run again, and their files are closed."""
        for process in [self.pop(name) for name in names]:
            process.is_dead = True
            process.at_exit.notify()

    def later(self, delay_s: float, action: Callable[[], Any]) -> None:
        """Call a function that does not wait, outside all processes."""
        heapq.heappush(self._timers, (self.clock.now + delay_s, next(_idents), action))

    def next_alarm(self) -> float:
        """When the first thread of a process that is not paused wants to be woken."""
        return min(
            (task.due for each in self.values() if not each.is_paused for task in each.tasks),
            default=math.inf,
        )

    def next_timer(self) -> float:
        """When the first function of ``later`` is due."""
        return self._timers[0][0] if self._timers else math.inf

    def advance(self, by_s: float) -> None:
        """Let time pass, and let the processes do what is due."""
        self.clock.advance(by_s)
        now = self.clock.now + 1e-9
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[2]()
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
            task = ready.pop(
                self.order.randrange(len(ready)) if self.order and len(ready) > 1 else 0
            )
            process = task.process
            if process.is_dead or task.is_done:
                continue
            if process.is_paused or (process.is_starved and not task.is_main):
                process.parked.append(task)
                continue
            task.is_ready, task.runs = False, task.runs + 1
            if task.runs > RUNS_MAX:
                task.due = self.clock.now
                continue
            self.enter(process)
            running.task = task
            task.total_runs += 1
            if task.event_loop is not None:
                events._set_running_loop(task.event_loop)
            task.greenlet.switch()
            running.task, task.event_loop = None, events._get_running_loop()
            if task.event_loop is not None:
                events._set_running_loop(None)

    def enter(self, process: Process) -> None:
        """Put a process's private variables in place, so that the player can call code that reads
        them.
        """
        if private.Values.loaded is not process.variables:
            process.variables.load()


def current() -> Process:
    """The process of the calling thread."""
    if running.task is None:
        raise RuntimeError("this can be called only in a thread of a virtual process")
    return running.task.process


def wait(
    is_done: Callable[[], Any], signals: Iterable[Signal] = (), timeout_s: float | None = None
) -> Any:
    """Block the calling thread until ``is_done`` returns something true or the time is over, and
    return its result.

    It is checked again whenever one of the signals is notified.
    """
    if (result := is_done()) or (timeout_s is not None and timeout_s <= 0):
        return result
    if (task := running.task) is None:
        raise RuntimeError("only a thread of a virtual process can wait")
    kernel, wake, signals = task.process.kernel, task.wake, tuple(signals)
    due = math.inf if timeout_s is None else kernel.clock.now + max(timeout_s, SOON_S)
    for signal in signals:
        signal[wake] = None
    while not result and kernel.clock.now + 1e-9 < due:
        task.due = due
        kernel.player.switch()
        result = is_done()
    task.due, task.polls = math.inf, 0
    for signal in signals:
        signal.pop(wake, None)
    return result


def rest(is_done: Callable[[], Any], signal: Signal) -> Any:
    """``wait`` for a scheduler's turn, or for the other ranks of its engine. That does not count as
    a blocked step.
    """
    task = running.task or current().main
    task.is_resting, task.rests = True, task.rests + 1
    result = wait(is_done, (signal,))
    task.is_resting = False
    return result


def sleep(delay_s: float) -> None:
    """``time.sleep``. Even a delay of 0 lasts until the clock moves, because loops use it
    to spin.
    """
    if running.task is None:
        REAL.sleep(delay_s)
    else:
        wait(bool, (), max(delay_s, SOON_S))


def polled() -> None:
    """Count a poll that has found nothing, so that a thread which spins lets the others run."""
    if (task := running.task) is not None:
        task.polls += 1
        if task.polls > POLLS_MAX:
            sleep(0)


def switch_point() -> None:
    """A place at which the operating system may run another thread."""
    task = running.task
    if (
        task is not None
        and (order := running.kernel.order) is not None
        and (drawn := order.random()) < SWITCH
    ):
        if drawn < DELAY and not task.is_main and running.kernel.is_busy:
            sleep(0)
        else:
            task.wake()
            running.kernel.player.switch()
