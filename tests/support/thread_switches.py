"""Runs real threads one at a time, and switches between them at lines that a seed chooses.

A thread runs only while it holds the turn. At any line of the traced files it may lose the turn,
for a few lines of the other threads or for thousands. No wait times out. So the seed alone decides
the interleaving, and ``history`` is the same in every run of it.

Nothing is patched here. The test must give the code this module's ``Event`` and ``RLock``, and make
its sleeps call ``Switcher.pause``. A thread that blocks on anything else keeps the turn, and the
run fails after ``LIMIT_S``.
"""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from random import Random
from types import FrameType
from typing import Any

TURNS_MAX = 20_000
"""Ends a livelock. Its threads are then reported as waiting for ever."""

LIMIT_S = 30.0


@dataclass(eq=False)
class Runner:
    """One thread that takes turns.

    share: the share of its lines at which it loses the turn.
    bits: its longest pause lasts ``2 ** bits`` lines of the other threads.
    can_run: the condition that it waits for.
    resumes_at: the line count until which other threads are preferred.
    """

    name: str
    share: float
    bits: int
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    can_run: Callable[[], Any] = lambda: True
    resumes_at: int = 0


class Abandoned(BaseException):
    """Ends a thread that still waits when the run is over."""


class Switcher:
    """Decides from a seed which thread runs next.

    files: the source files in which threads are switched.
    on_call(thread name, frame): sees every call of a Python function.
    history: the (thread, function, line) of each forced switch.
    problems: exceptions, and threads that wait for ever.
    """

    def __init__(
        self, seed: int, files: Collection[str], on_call: Callable[[str, FrameType], None]
    ) -> None:
        self.rng = Random(seed)
        self.files = files
        self.on_call = on_call
        self.history: list[tuple[str, str, int]] = []
        self.problems: list[str] = []
        self.is_running = False
        self._lines = self._turns = 0
        self._runners: list[Runner] = []
        self._threads: list[threading.Thread] = []
        self._own = threading.local()
        self._over = threading.Event()

    @property
    def name(self) -> str | None:
        """The name of the calling thread, or None unless it takes turns."""
        runner = getattr(self._own, "runner", None)
        return runner.name if runner is not None and self.is_running else None

    def spawn(self, name: str, work: Callable[[], None]) -> None:
        """Add a new thread."""

        def live() -> None:
            try:
                self._enter(runner)
                work()
            except Abandoned:
                pass
            except Exception as error:
                self.problems.append(f"{name}: {type(error).__name__}: {error}".splitlines()[0])
            finally:
                self.leave()

        runner = self._add(name)
        self._threads.append(threading.Thread(target=live, name=name, daemon=True))
        self._threads[-1].start()

    def adopt(self, name: str, post: Callable[[Callable[[], None]], None]) -> None:
        """Add an existing thread, and wait until it has stopped for its first turn.

        post: makes that thread call a function.
        """
        runner = self._add(name)
        stopped = threading.Event()
        post(lambda: (stopped.set(), self._enter(runner)))
        assert stopped.wait(LIMIT_S)

    def run(self) -> None:
        """Run until no thread can go on. Adopted threads are then free again."""
        self.is_running = True
        # The collector would run an earlier run's ``__del__`` at a line that no seed chooses.
        gc.disable()
        try:
            self._pass_on()
            is_over = self._over.wait(LIMIT_S)
        finally:
            gc.enable()
        assert is_over, "a thread waits for something that the switcher does not know"
        self.is_running = False
        spawned = {thread.name for thread in self._threads}
        self.problems += [
            f"{each.name} waits for ever" for each in self._runners if each.name in spawned
        ]
        for runner in list(self._runners):
            runner.turn.release()
        for thread in self._threads:
            thread.join(LIMIT_S)

    def until(self, holds: Callable[[], Any]) -> None:
        """Let others run until it holds. ``holds`` is called in any thread, untraced."""
        runner = self._own.runner
        sys.settrace(None)
        runner.can_run = holds
        if self.is_running:
            self._wait_for_turn(runner)
        runner.can_run = lambda: True
        if self.is_running:
            sys.settrace(self._called)
        elif threading.current_thread() in self._threads:
            raise Abandoned

    def pause(self) -> None:
        """Let others run for a while, if they can."""
        self._delay(self._own.runner)
        self.until(lambda: True)

    def leave(self) -> None:
        """The calling thread takes no more turns."""
        sys.settrace(None)
        if self.name is not None:
            self._runners.remove(self._own.runner)
            self._pass_on()

    def _add(self, name: str) -> Runner:
        # Speeds differ widely, so that one thread can run to its end within one line of another.
        share = self.rng.choice((0.003, 0.02, 0.1))
        bits = self.rng.choice((4, 8, 12, 24))
        runner = Runner(name, share, bits)
        self._runners.append(runner)
        return runner

    def _delay(self, runner: Runner) -> None:
        runner.resumes_at = self._lines + int(2 ** self.rng.uniform(0, runner.bits))

    def _enter(self, runner: Runner) -> None:
        self._own.runner = runner
        runner.turn.acquire()
        sys.settrace(self._called)

    def _called(self, frame: FrameType, event: str, argument: Any) -> Any:
        if (name := self.name) is None:
            sys.settrace(None)
            return None
        self.on_call(name, frame)
        return self._line if frame.f_code.co_filename in self.files else None

    def _line(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line" and self.is_running:
            self._lines += 1
            if self.rng.random() < self._own.runner.share:
                runner = self._own.runner
                self.history.append((runner.name, frame.f_code.co_name, frame.f_lineno))
                self._delay(runner)
                self._wait_for_turn(runner)
        return self._line

    def _wait_for_turn(self, runner: Runner) -> None:
        self._pass_on()
        runner.turn.acquire()

    def _pass_on(self) -> None:
        """Give the turn to a thread that can run, or end the run if there is none."""
        self._turns += 1
        ready = [runner for runner in self._runners if runner.can_run()]
        if not ready or self._turns > TURNS_MAX:
            self._over.set()
            return
        self._lines = max(self._lines, min(runner.resumes_at for runner in ready))
        due = [runner for runner in ready if runner.resumes_at <= self._lines]
        self.rng.choice(due).turn.release()


class Event:
    """A ``threading.Event`` for threads that take turns."""

    def __init__(self, switcher: Switcher) -> None:
        self._switcher = switcher
        self._real = threading.Event()
        self.set = self._real.set
        self.clear = self._real.clear
        self.is_set = self._real.is_set

    def wait(self, timeout_s: float | None = None) -> bool:
        if self._switcher.name is not None:
            self._switcher.until(self.is_set)
        return self._real.wait(timeout_s)


class RLock:
    """A ``threading.RLock`` for threads that take turns."""

    def __init__(self, switcher: Switcher) -> None:
        self._switcher = switcher
        self._holders: list[str | None] = []

    def __enter__(self) -> None:
        name = self._switcher.name
        if name is not None and self._holders and name not in self._holders:
            self._switcher.until(lambda: not self._holders)
        self._holders.append(name)

    def __exit__(self, *error: object) -> None:
        self._holders.pop()
