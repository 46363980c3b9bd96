"""Computes the invariant matrix: which invariants each profile violates, in which scenarios.

A *task* explores a small scenario exhaustively, or simulates a larger one once. A counterexample is
replayed in the simulator before it is recorded. ``make matrix`` computes all tasks and writes their
page.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import json
import math
import multiprocessing
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict, cast

from tools.matrix import presets
from tools.matrix.candidates import explorable_candidates

from kvpoll import sim, spec, statemachine
from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import Limits, explore
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.sim.inputs.topology import TRANSPORTS, WITHOUT_AGENTS
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Profile, Protocol, load

STATES: Final = 4_000
"""The default state limit of an exploration. It is low because violations show early."""

STATES_OF_REFERENCE: Final = 400_000_000
"""The limit for the reference, which only an exhaustive search can prove correct. It fits 8 GiB."""

STATES_OF_CANDIDATE: Final = 500_000

EXPLORED: Final = "explored"
RUN: Final = "run"

MAIN: Final = "main"
"""The one bundled scenario that the matrix leaves out."""


CLOCKED: Final = [each.id for each in INVARIANTS.values() if each.needs_clock or each.needs_run]
"""The invariants that only runs can check in full."""


class Task(NamedTuple):
    """One scenario under one profile.

    * how: EXPLORED or RUN.
    * transport, adapter: settings that replace the scenario's.
    """

    how: str
    scenario: str
    profile: str
    transport: str = ""
    adapter: str = ""


class Result(TypedDict, total=False):
    """A task's fields and its outcome, as ``matrix.json`` stores them.

    * broken: by violated invariant, the steps of its counterexample, or the seconds of its run.

    Only a run has:

    * judged: those of ``CLOCKED`` that it has checked.

    Only an exploration has:

    * states, seconds: how many states it has visited, in how much CPU time.
    * whole: it was exhaustive.
    * not_played: the invariants whose counterexample the simulator does not reproduce.
    * unjudged: the invariants that it could not check, with the reason.
    * unfired: the kinds of its faults that never struck.
    """

    how: str
    scenario: str
    profile: str
    transport: str
    adapter: str
    broken: dict[str, float]
    judged: list[str]
    states: int
    seconds: float
    whole: bool
    not_played: list[str]
    unjudged: dict[str, str]
    unfired: list[str]


class Matrix(TypedDict):
    """The contents of ``matrix.json``.

    * code: a digest of the code that has computed it.
    * spec: the digest of each profile.
    * invariants: those that this code had. A result lists only the ones that it has not checked.
    * seconds, jobs: how long it has taken, in how many processes.
    * left: how many batches are not done yet.
    """

    code: str
    spec: dict[str, str]
    invariants: list[str]
    seconds: int
    jobs: int
    left: int
    found: list[Result]


def task_of(result: Mapping[str, Any]) -> Task:
    """Return the task of a result."""
    return Task(*(result.get(name, "") for name in Task._fields))


def _with_task(result: Result, task: Task) -> Result:
    """Return a result under the fields of a task, which come first."""
    fields = task._asdict()
    return cast(Result, {**fields, **result, **fields})


# -- which tasks there are


def profile_digests(protocol: Protocol) -> dict[str, str]:
    """Return the profiles of the matrix, with their digests."""
    return {
        name: profile.digest
        for name, profile in protocol.profiles.items()
        if not profile.engine_changes  # The explorer has no engine mechanisms.
    }


def tasks(names: Sequence[str], profiles: Collection[str]) -> list[Task]:
    """Return all tasks of the matrix. names: the scenarios to explore."""
    scenarios = [(RUN, name) for name in names_available() if name != MAIN]
    scenarios += [(EXPLORED, name) for name in names]
    todo = [Task(how, name, profile) for how, name in scenarios for profile in profiles]
    for how, name in scenarios:
        # A fixed order of events belongs to the scenario's own settings.
        if not _load(name).order:
            todo += [Task(how, name, REFERENCE, adapter=adapter) for adapter in ADAPTERS]
    for candidate in explorable_candidates():
        todo += [Task(EXPLORED, candidate.model, profile) for profile in candidate.profiles]
    for name, transport in presets.cases():
        if name in names:
            todo.append(Task(EXPLORED, name, REFERENCE, transport))
    is_whole_matrix = set(names) >= set(names_available("small"))
    if is_whole_matrix:
        todo += [Task(EXPLORED, name, REFERENCE) for name in names_available("clock")]
    return list(dict.fromkeys(todo))


@functools.cache
def _load(name: str) -> Scenario:
    return load_scenario(find(name), load())


def scenario_of(task: Task) -> Scenario:
    """Return the scenario of a task, with its transport or adapter."""
    scenario = _load(task.scenario)
    if task.transport:
        preset: Mapping[str, Any] = WITHOUT_AGENTS | TRANSPORTS[task.transport]
        scenario = replace(scenario, topology=replace(scenario.topology, **preset))
    return scenario.as_adapter(task.adapter) if task.adapter else scenario


def batches(todo: Iterable[Task], took_s: Mapping[tuple[str, str], float]) -> list[list[Task]]:
    """Group the tasks that have the same settings, and so the same result.

    The longest come first, which keeps all processes busy to the end.

    took_s: by scenario and profile, how long its exploration took last time.
    """
    by_settings: dict[object, list[Task]] = {}
    for task in todo:
        settings = (task.how, task.scenario, task.profile, scenario_of(task).topology)
        by_settings.setdefault(settings, []).append(task)

    def effort(batch: list[Task]) -> tuple[float, int]:
        task = batch[0]
        if task.how == RUN:
            return 0.0, 0
        return took_s.get((task.scenario, task.profile), 0.0), _size_of(task.scenario)

    return sorted(by_settings.values(), key=effort, reverse=True)


def _size_of(name: str) -> int:
    """Estimate how large a scenario is, for want of a time from an earlier run."""
    scenario = _load(name)
    topology = scenario.topology
    ranks = math.prod(topology.prefill.sizes) + math.prod(topology.decode.sizes)
    faults = scenario.budget.get("total", 0)
    return ranks * len(scenario.requests or ()) * (1 + faults)


# -- one task


def perform(task: Task, states: int = STATES) -> Result:
    """Do one task. states: the limit of an exploration, unless its profile has another."""
    protocol = load()
    scenario = scenario_of(task)
    # A scenario with a clock needs its own profile, whose timeouts fit that clock.
    label = scenario.profile if scenario.timing.tick_s else task.profile
    profile = protocol.with_defects(scenario.defects).profile(label)
    if task.how == RUN:
        result = _simulate(protocol, scenario, profile)
    else:
        result = _explore(protocol, scenario, profile, _limits_of(task, states))
    return _with_task(result, task)


def _limits_of(task: Task, states: int) -> Limits:
    if task.profile == REFERENCE:
        return Limits(STATES_OF_REFERENCE)
    suspected = tuple(
        candidate.invariant
        for candidate in explorable_candidates()
        if candidate.model == task.scenario and task.profile in candidate.profiles
    )
    if suspected:
        # A candidate is explored for its own invariant only, until the first violation.
        return Limits(STATES_OF_CANDIDATE, first=True, only=suspected)
    return Limits(states)


def _simulate(protocol: Protocol, scenario: Scenario, profile: Profile) -> Result:
    outcome = Run(protocol, scenario, profile, faults=scenario.schedule(0))()
    return Result(
        broken={name: round(violated.t, 3) for name, violated in outcome.violations.items()},
        judged=[name for name in CLOCKED if outcome.coverage[name].checked],
    )


def _explore(protocol: Protocol, scenario: Scenario, profile: Profile, limits: Limits) -> Result:
    began_s = time.process_time()  # CPU time, which does not depend on the machine's load.
    explored = explore(scenario, protocol, profile, limits)
    seconds = time.process_time() - began_s
    gc.collect()
    broken: dict[str, float] = {}
    not_played = []
    for name, counterexample in explored.broken.items():
        if write(protocol, explored, counterexample) is None:
            not_played.append(name)
        else:
            broken[name] = counterexample.depth
    return Result(
        states=explored.states,
        seconds=round(seconds, 1),
        whole=not explored.stopped,
        broken=broken,
        not_played=not_played,
        unjudged=dict(explored.unjudged),
        unfired=sorted(explored.unfired),
    )


# -- many tasks


def perform_all(
    todo: Sequence[Task], jobs: int, states: int, advance: Callable[[int, int], None]
) -> list[Result]:
    """Return the results of some tasks, in order. advance: gets how many are done, of how many."""
    results = []
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for result in pool.imap(functools.partial(perform, states=states), todo):
            results.append(result)
            advance(len(results), len(todo))
    return results


def make(folder: Path, names: Sequence[str], jobs: int) -> Matrix:
    """Compute the matrix in ``jobs`` processes, into ``matrix.json`` in a folder.

    Each result is saved at once, so an interrupted run resumes unless the code has changed.
    """
    path = folder / "matrix.json"
    digests = profile_digests(load())
    matrix = Matrix(
        code=_code_digest(),
        spec=digests,
        invariants=list(INVARIANTS),
        seconds=0,
        jobs=jobs,
        left=0,
        found=[],
    )
    former = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    if former.get("code") == matrix["code"]:
        matrix["seconds"] = former["seconds"]
        matrix["found"] = former["found"]

    # Of the profiles with one digest, only the first is computed.
    distinct = {digest: name for name, digest in reversed(digests.items())}
    done = {task_of(result) for result in matrix["found"]}
    missing = [task for task in tasks(names, distinct.values()) if task not in done]
    todo = batches(missing, _longest_times(former.get("found", ())))

    began_s = time.monotonic() - matrix["seconds"]
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        batch_of = {pool.submit(perform, batch[0]): batch for batch in todo}
        for count, future in enumerate(as_completed(batch_of), 1):
            results = [_with_task(future.result(), task) for task in batch_of[future]]
            matrix["found"] = sorted([*matrix["found"], *results], key=task_of)
            matrix["seconds"] = round(time.monotonic() - began_s)
            matrix["left"] = len(todo) - count
            path.write_text(json.dumps(matrix, indent=1) + "\n", encoding="utf-8")
            progress = f"\r{count} of {len(todo)}, {matrix['seconds']} s"
            print(progress, end="", file=sys.stderr, flush=True)
    return matrix


def _longest_times(results: Iterable[Result]) -> dict[tuple[str, str], float]:
    """Return the time of the longest exploration of each scenario under each profile."""
    took_s: dict[tuple[str, str], float] = {}
    for result in results:
        if "seconds" in result:
            key = (result["scenario"], result["profile"])
            took_s[key] = max(result["seconds"], took_s.get(key, 0.0))
    return took_s


def _code_digest() -> str:
    """Return a digest of every file that can change a result."""
    folders = [Path(str(package.__file__)).parent for package in (spec, statemachine, sim)]
    files = sorted(path for folder in folders for path in folder.rglob("*"))
    sources = [path.read_bytes() for path in files if path.suffix in (".py", ".toml", ".c")]
    return hashlib.sha256(b"".join(sources)).hexdigest()[:12]
