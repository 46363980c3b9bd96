"""The process that has imported one of the two trees, and plays cases on it.

It is a new interpreter and no fork, because the caller may have imported the engine already, and
because both trees need one hash seed. Requests and answers are pickled on its standard streams.
"""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from kvpoll.fuzzing.case import ARMED_FAULTS, Case, Fault, deployment
from kvpoll.fuzzing.checks import sources
from kvpoll.fuzzing.comparing import probes
from kvpoll.fuzzing.comparing.hunks import Hunk, Mark
from kvpoll.fuzzing.comparing.trees import Age, Finder, Trees
from kvpoll.fuzzing.comparing.witnesses import witnesses_for
from kvpoll.fuzzing.findings.finding import Finding, finding_of
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.named import Named
from kvpoll.fuzzing.playing.behaviour import Behaviour
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.playing.player import Run
from kvpoll.fuzzing.playing.refusals import obstacle
from kvpoll.fuzzing.playing.runner import Runner, cpu_s, prepare, stopped
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.fuzzing.searching.worker import Worker
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.targets import driver_of
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Violated

CLOSE_LIMIT_S: Final = 10.0


class Order(NamedTuple):
    """The first request. sweeps: it lists its cases, which a replay does not need."""

    named: Named
    trees: Trees
    age: Age
    log: Path | None
    sweeps: bool


class Ready(NamedTuple):
    """The first answer.

    * packages: the compared ones that the target has imported.
    * own_files: the changed files of the connector and the scheduler, even if they are not loaded.
    * marks, hunks: of the import and the warm-up.
    """

    title: str
    packages: list[str]
    own_files: set[str]
    sweep: list[Case]
    witnesses: list[Case]
    marks: frozenset[Mark]
    hunks: dict[str, list[Hunk]]


class Seen(NamedTuple):
    """One run of a case.

    * unfired: the kinds of its faults that never met their call.
    * refusal: why the case did not run. With ``is_unsupported``, the tree was not even started.
    * smaller: the sweep's cases that test its options apart, if it has failed.
    """

    violations: tuple[Violated, ...] = ()
    behaviour: Behaviour | None = None
    has_loaded: bool = False
    unfired: frozenset[str] = frozenset()
    marks: frozenset[Mark] = frozenset()
    refusal: Refusal | None = None
    is_unsupported: bool = False
    smaller: tuple[Case, ...] = ()


class Side:
    """The caller's end. It starts the process, and does not wait for it.

    cpu_s: all that the process has used.
    """

    def __init__(self, order: Order) -> None:
        self.cpu_s = 0.0
        self._order = order
        self._seen: dict[Case, Seen] = {}
        self._begun: Case | None = None
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        if not environment.get("PYTHONHASHSEED", "").isdigit():
            environment["PYTHONHASHSEED"] = "0"
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", f"from {__name__} import main; main()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
            start_new_session=True,  # Ctrl-C is for the caller.
        )
        self._send(order)

    @functools.cached_property
    def ready(self) -> Ready:
        """The first answer, which waits for the import. Raises BadInput."""
        ready: Ready = self._receive()
        return ready

    def begin(self, case: Case) -> None:
        """Start a case without waiting for it. The next call must be ``play`` with this case."""
        if case not in self._seen and case != self._begun:
            self._begun = case
            self._send(("play", case))

    def play(self, case: Case) -> Seen:
        """Return a run of a case. It is played only once."""
        if case not in self._seen:
            self.begin(case)
            self._seen[case] = self._receive()
        return self._seen[case]

    def finding(self, case: Case) -> Finding:
        """Play a case, and return it with its events. A refusal becomes its violation."""
        self._send(("finding", case))
        finding: Finding = self._receive()
        return finding

    def close(self) -> None:
        """End the process, and all that it has started."""
        self._process.terminate()
        try:
            self._process.communicate(timeout=CLOSE_LIMIT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _send(self, request: object) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # ``_receive`` reports that.
            _write(self._process.stdin, request)

    def _receive(self) -> Any:
        assert self._process.stdout is not None
        tree = f"the {self._order.age} tree"
        try:
            answer, used_s = pickle.load(self._process.stdout)
        except EOFError:
            status = self._process.wait()
            raise BadInput(f"{tree}'s process has ended with status {status}; see --log") from None
        if isinstance(answer, BadInput):
            raise BadInput(f"{tree}: {answer}")
        if isinstance(answer, Exception):
            raise answer
        self.cpu_s = used_s
        return answer


def _write(stream: IO[bytes], value: object) -> None:
    stream.write(pickle.dumps(value))
    stream.flush()


def main() -> None:
    """Be the process of a ``Side``."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # This lets ``isolated`` clean up.
    # The tested code gets neither stream.
    requests = os.fdopen(os.dup(0), "rb")
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    order: Order = pickle.load(requests)
    own_s = cpu_s()

    def serve() -> Iterator[tuple[object, float]]:
        player = _TreePlayer(order)
        yield player.ready, own_s + player.runner.cpu_s
        with contextlib.suppress(EOFError):
            while True:
                method, case = pickle.load(requests)
                yield getattr(player, method)(case), own_s + player.runner.cpu_s

    try:
        with contextlib.closing(isolated(serve, order.log)) as served:
            for answer in served:
                _write(answers, answer)
    except (BadInput, RuntimeError) as error:
        kind = BadInput if isinstance(error, BadInput) else RuntimeError
        _write(answers, (kind(str(error)), 0.0))


class _TreePlayer:
    """Imports a tree with probes, and answers the requests. Raises BadInput."""

    def __init__(self, order: Order) -> None:
        named, trees, age = order.named, order.trees, order.age
        Finder(trees, age).install()
        if age == "old":
            # An engine reads its version from the metadata beside its package.
            sys.path[:0] = {str(pair.old.parent): None for pair in trees.packages.values()}
            sources.aliases.update((str(old), str(new)) for old, new in trees.packages.values())
        probes.install(trees, age)
        driver = driver_of(named.load(trees.module_of(named.file) if named.file else ""))
        if not issubclass(driver, EngineCluster):
            raise BadInput("runs in real processes do not repeat exactly; add --schedulers")
        prepare(driver)
        self._driver = driver
        self._refusals: dict[Case, Refusal] = {}
        self._sweep: Sweep | None = None
        self.runner = Runner(driver)

        if order.sweeps:
            self._sweep = Sweep(driver, Worker(driver, self.runner).start().healthy)
        stages = self._sweep.stages if self._sweep else []
        scope = driver.traced_files()
        prefixes = (*scope.connector, *scope.scheduler)
        self.ready = Ready(
            title=driver.title,
            packages=[name for name in trees.packages if name in sys.modules],
            own_files={
                name
                for name, file in trees.changed.items()
                if str(file.of(age)).startswith(prefixes) and name.endswith(".py")
            },
            sweep=[case for stage in stages for case in stage.cases],
            witnesses=witnesses_for(driver) if order.sweeps else [],
            marks=probes.take().union(*(run.marks for _, run in self.runner.warmed)),
            hunks=probes.hunks_by_file,
        )

    def play(self, case: Case) -> Seen:
        if problem := obstacle(self._driver, case):
            return Seen(refusal=Refusal(f"it cannot be run with {problem}"), is_unsupported=True)
        run = self._run(case, is_traced=False)
        has_failed = isinstance(run, Refusal) or run.violations
        smaller = tuple(self._sweep.smaller_than(case)) if self._sweep and has_failed else ()
        if isinstance(run, Refusal):
            return Seen(refusal=run, smaller=smaller)
        kinds = {step.kind for step in case.steps if isinstance(step, Fault)}
        return Seen(
            violations=tuple(run.violations),
            behaviour=run.behaviour,
            has_loaded=run.has_loaded,
            unfired=frozenset(kinds.intersection(ARMED_FAULTS) - run.fired),
            marks=run.marks,
            smaller=smaller,
        )

    def finding(self, case: Case) -> Finding:
        run = self._run(case, is_traced=True)
        if isinstance(run, Refusal):
            run = refused_run(case, run)
        return finding_of(self._driver, case, run)

    def _run(self, case: Case, is_traced: bool) -> Run | Refusal:
        if deployment(case) in self._refusals:
            return self._refusals[deployment(case)]
        try:
            return self.runner.play(case, is_traced)
        except BadInput as error:
            refusal = Refusal.of(error)
            if not refusal.is_gap:  # A gap may be on the path of this one case.
                self._refusals[deployment(case)] = refusal
            return refusal


def refused_run(case: Case, refusal: Refusal) -> Run:
    """Return the run that stands for a deployment which only the other tree can start."""
    return stopped(case, f"the deployment does not start: {refusal.reason}", refusal.raised)
