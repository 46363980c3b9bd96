"""Runs cases of one driver, each in new processes.

An engine's cluster is started once for each deployment, in a template process. Each case runs in a
fork of that.
"""

from __future__ import annotations

import ctypes
import gc
import math
import resource
import signal
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from kvpoll.fuzzing.case import (
    Case,
    Request,
    deployment,
)
from kvpoll.fuzzing.checks.evidence import Evidence
from kvpoll.fuzzing.checks.sources import Raised
from kvpoll.fuzzing.libraries import modules
from kvpoll.fuzzing.playing import router
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Player, Run, bounds_of
from kvpoll.fuzzing.playing.refusals import late_refusal, may_be_refused, obstacle
from kvpoll.fuzzing.system import clock
from kvpoll.fuzzing.system.disk import Disk
from kvpoll.fuzzing.system.forks import Child
from kvpoll.fuzzing.system.processes import Processes, prepare_to_fork
from kvpoll.fuzzing.virtual import patches, watchdog
from kvpoll.fuzzing.virtual.kernel import Kernel
from kvpoll.harness.workers.worker import WorkerEnded
from kvpoll.spec import invariants, trace
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

TEMPLATES_MAX: Final = 8
"""Most started clusters to keep."""

HANDSHAKE_END_T: Final = 10.0
"""By this time, the first request of a case has met its peer."""

_copy_process: Final = ctypes.PyDLL(None).fork
"""The C library's ``fork``.

Unlike ``os.fork``, it runs no fork handler of the tested code, which would close sockets and forget
threads.
"""


def prepare(driver: type[Cluster], real_time: bool = False) -> None:
    """Import the tested code. Raises BadInput."""
    # Collections would take a quarter of an engine's import.
    gc.disable()
    try:
        if issubclass(driver, EngineCluster):
            modules.install(real_time)
            modules.provide(driver.libraries)
        driver.prepare()
    except BadInput:
        raise
    except Exception as error:
        raise BadInput(
            f"the backend cannot be imported: {type(error).__name__}: {error}{_hint(error)}"
        ) from None
    finally:
        gc.freeze()
        gc.enable()
    # The protocol is cached, so no fork has to read it.
    load()


def _hint(error: Exception) -> str:
    """What to do about an error in the backend's import, or else where it was raised."""
    if isinstance(error, ModuleNotFoundError) and error.name in ("sglang", "vllm", "torch"):
        return "; run this in the engine's environment"
    frames = traceback.extract_tb(error.__traceback__)
    innermost = next(frame for frame in reversed(frames) if not frame.filename.startswith("<"))
    return f" ({innermost.filename}:{innermost.lineno})"


def cpu_s() -> float:
    """The CPU time of this process, and of its children that have ended."""
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


@dataclass
class _Template:
    """A process with a started cluster, and the CPU time that it and its forks have used."""

    process: Child
    cpu_s: float = 0.0


class Runner:
    """Plays cases, after ``prepare``. It takes over the clocks of this process.

    * cases: about how many it will run.
    * warmed: the driver's warm-up cases, with their runs.

    Raises BadInput if the tested code does not start.
    """

    def __init__(
        self, driver: type[Cluster], real_time: bool = False, cases: float = math.inf
    ) -> None:
        self._driver = driver
        self._real_time = real_time
        # By deployment, the least recently used first.
        self._templates: dict[Case, _Template] = {}
        self._late_refusals: dict[Case, str | None] = {}
        self._disk = Disk(driver.paths)
        self.warmed: list[tuple[Case, Run]] = []
        if issubclass(driver, EngineCluster):
            patches.install()
            if not real_time:
                self._warm_up([case for case in driver.warm_up if not obstacle(driver, case)])
        elif not real_time:
            clock.install()
        prepare_to_fork(cases)

    def _warm_up(self, cases: list[Case]) -> None:
        """Play cases in this process, so that all forks share what they import and cache."""
        for case in cases:
            try:
                with self._disk.scratch(), watchdog.watching():
                    self.warmed.append((case, self._started(case).play(case, is_traced=False)))
            except BadInput:
                # The first is a plain case. The others need features that a release may lack.
                if not self.warmed:
                    raise

    @property
    def cpu_s(self) -> float:
        """The CPU time of this process and of all that it has started."""
        return cpu_s() + sum(template.cpu_s for template in self._templates.values())

    def play(self, case: Case, is_traced: bool = True, end_t: float = math.inf) -> Run:
        """Run a case, as ``Player.play`` does.

        Raises BadInput if the driver cannot run the case, or its cluster does not start.
        """
        is_engine = issubclass(self._driver, EngineCluster)
        if problem := obstacle(self._driver, case):
            remedy = "change the case" if is_engine else "add --schedulers, or change the case"
            raise BadInput(f"this backend cannot be run with {problem}; {remedy}")
        if not is_engine:
            with self._disk.scratch():
                return self._in_processes(case)
        run = self._on_engines(case, is_traced, end_t)
        if may_be_refused(run) and (error := self._late_refusal(case)):
            raise BadInput(error)
        return run

    def refusal(self, case: Case) -> str | None:
        """Return the error with which the engines refuse the deployment of a case, if they do."""
        try:
            return obstacle(self._driver, case) or self._late_refusal(case)
        except BadInput as error:
            return str(error)

    def _late_refusal(self, case: Case) -> str | None:
        """Return the error with which a plain request is refused in a case's deployment."""
        plain = replace(deployment(case), steps=(Request(tokens=40),))
        if plain not in self._late_refusals:
            run = self._on_engines(plain, is_traced=True, end_t=HANDSHAKE_END_T)
            error = late_refusal(self._driver, plain, run)
            self._late_refusals[plain] = error and f"the first transfer is refused: {error}"
        return self._late_refusals[plain]

    def _on_engines(self, case: Case, is_traced: bool, end_t: float) -> Run:
        self._driver.prepare_deployment(case)
        if self._real_time:
            # A fork of a started cluster would lose the threads of the real libraries.
            return self._in_copy(None, case, is_traced, end_t)
        base = deployment(case)
        was_started = base in self._templates
        template = self._templates.pop(base) if was_started else self._new_template(base)
        try:
            template.process.send((case, is_traced, end_t))
            run, template.cpu_s = template.process.receive()
        except WorkerEnded:
            if was_started:
                # Since its start it has only forked, so the tested code has not ended it.
                raise
            status = template.process.close()
            raise BadInput(f"the engines do not start: {_death(status)}") from None
        except BadInput:
            template.process.close()
            raise
        self._templates[base] = template
        return Run(*run)

    def _new_template(self, base: Case) -> _Template:
        if len(self._templates) == TEMPLATES_MAX:
            oldest = next(iter(self._templates))
            self._templates.pop(oldest).process.close()
        return _Template(process=Child(partial(self._serve, base), _copy_process))

    def _in_processes(self, case: Case) -> Run:
        processes = Processes(clock.Clock() if self._real_time else clock.VirtualClock())
        try:
            player = Player(self._driver(case, processes))
            player.start()
            return player.play(case)
        finally:
            processes.kill(*processes)

    def _started(self, case: Case) -> Player:
        kernel: Any = Kernel(is_virtual=not self._real_time)
        player = Player(self._driver(deployment(case), kernel))
        player.start()
        return player

    def _serve(
        self, base: Case, requests: Iterable[tuple[Case, bool, float]]
    ) -> Iterator[tuple[Run, float]]:
        """Be a template process: start the cluster, and fork for each case."""
        # A case is short, and a collection would make it depend on the cases before it.
        gc.disable()
        self._disk.branch()
        with watchdog.watching():
            player = self._started(base)
        for request in requests:
            yield self._in_copy(player, *request), cpu_s()

    def _in_copy(self, player: Player | None, case: Case, is_traced: bool, end_t: float) -> Run:
        """Play a case in a fork. If the fork dies, that is the case's violation."""

        def play(_: object) -> Iterator[Run]:
            self._disk.branch()
            with watchdog.watching():
                yield (player or self._started(case)).play(case, is_traced, end_t)

        child = Child(play, _copy_process)
        try:
            return Run(*child.receive())
        except WorkerEnded:
            pass
        finally:
            status = child.close()
        return stopped(case, _death(status))


def stopped(case: Case, cause: str, raised: Raised | None = None) -> Run:
    """The run of a case whose engines have ended without leaving events."""
    events = [trace.LoopStopped(0.0, router.NAME, "process", cause)]
    violations = invariants.judge(events, bounds_of(case), ["S10"]).violations
    evidence = Evidence(raised=[raised] if raised else [])
    return Run(events=events, violations=violations, logged={}, has_loaded=False, evidence=evidence)


def _death(status: int) -> str:
    how = signal.Signals(-status).name if status < 0 else f"status {status}"
    return f"native code has ended the process with {how}; see --log"
