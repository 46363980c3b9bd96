"""``run``, ``compare``, ``hunt``, ``explore`` and ``shrink``: the public functions of
``kvpoll.sim``, on which the command line is built.
"""

from __future__ import annotations

import hashlib
import math
import os
import shlex
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, TypedDict, Unpack

from kvpoll.sim.campaigns.campaign import require_seed_count
from kvpoll.sim.campaigns.hunt import BACKENDS, default_seeds, played_anywhere, until_first
from kvpoll.sim.campaigns.plan import MAIN, SWARM, Plan, Prepared, prepare, require_invariant, shown
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.campaigns.shrink import Tell
from kvpoll.sim.explorer.counterexample import order_of
from kvpoll.sim.explorer.explore import Limits
from kvpoll.sim.explorer.explore import explore as search
from kvpoll.sim.explorer.search import Progress as SearchProgress
from kvpoll.sim.explorer.search import Search
from kvpoll.sim.hooks import Hooks
from kvpoll.sim.hooks.doubts import HookWarning
from kvpoll.sim.hooks.doubts import doubts as idle_hooks
from kvpoll.sim.inputs.scenario_text import write
from kvpoll.sim.outcomes.comparison import Comparison
from kvpoll.sim.outcomes.doubts import PartialDefectWarning, UncheckedWarning, worth_a_warning
from kvpoll.sim.outcomes.findings import (
    SAVED,
    Counterexample,
    ExploreResult,
    RunResult,
    ShrinkResult,
    Violation,
    save_scenario,
)
from kvpoll.sim.outcomes.hunt_result import Found, HuntResult, shrink_first
from kvpoll.sim.outcomes.run_checks import conclude_run
from kvpoll.sim.outcomes.samples import is_example
from kvpoll.sim.outcomes.search_checks import conclude_search
from kvpoll.sim.simulator.run import Progress
from kvpoll.spec.invariants import Invariant
from kvpoll.spec.source import BadInput, nearest

ScenarioLike = str | os.PathLike[str] | Mapping[str, Any] | Prepared
"""The name of a bundled scenario, the path of a scenario file, or the content of one as a
dictionary.
"""

SMALL = "one-room-small"


class Options(TypedDict, total=False):
    """The keyword arguments that all functions of ``kvpoll.sim`` share."""

    profile: str
    """The protocol variant (``--profile``). Default: the scenario's, or ``reference``."""
    defects: Sequence[str | os.PathLike[str]]
    """Defects to add to the profile, by name or path (``--defect``)."""
    values: Mapping[str, str | float]
    """Decisions, timeouts and limits to override (``--set``)."""
    invariants: Sequence[Invariant]
    """Your own invariants, checked beside the built-in ones (``--check``)."""
    hooks: Sequence[type[Hooks] | str | os.PathLike[str]]
    """Your own bugs, as classes of ``kvpoll.sim.hooks`` or as "FILE.py[:NAME]" (``--hooks``). Not
    for ``explore``.
    """
    adapter: str
    """Use the settings of this engine adapter: "vllm" or "sglang" (``--adapter``)."""
    workload: str | os.PathLike[str]
    """A workload file to take the requests from (``--trace``). Not for ``explore``, nor are the
    following.
    """
    time_unit: str
    """The unit of that file's times: "s", "ms", "us" or "ns" (``--time-unit``)."""
    workload_fields: str | Sequence[str]
    """The names of that file's fields for time, prompt length and output length
    (``--trace-fields``).
    """
    minutes: float
    """The duration of traffic and faults (``--minutes``)."""
    faults: str
    """Where faults come from: "scenario", "all", "swarm" or "none" (``--faults``, ``--swarm``)."""


def run(
    scenario: ScenarioLike = MAIN,
    *,
    seed: int | None = None,
    record: IO[str] | None = None,
    events: list[Any] | None = None,
    progress: Progress | None = None,
    **options: Unpack[Options],
) -> RunResult:
    """Simulate one seed of a scenario and check the invariants.

    * scenario: a bundled scenario's name, a file's path, or its content as a dictionary.
    * seed: determines the run; the same seed repeats it. The default is 0.
    * record: an open text file that receives the trace.
    * events: a list that receives the trace's events.
    * progress: called with the simulated seconds so far and in total.
    * options: see ``Options``.

    The result is false if an invariant broke, and also if there was no request, or if a fault,
    row, hook or invariant of yours never took effect. Each of those is also a warning:
    ``HookWarning`` for a hook, and otherwise ``UncheckedWarning``.

    Ctrl-C ends the run early, with ``interrupted`` set in the result. Raises BadInput for input
    that cannot be run, and TypeError for an unknown option.
    """
    prepared = _prepared(scenario, options)
    prepared.require_requests([seed or 0])
    outcome = prepared.run(seed or 0, trace=record, collect=events, progress=progress)()
    result = RunResult(prepared, outcome, conclude_run(prepared, outcome), seed is not None)
    if not outcome.interrupted:
        of_hooks = idle_hooks(prepared.protocol, prepared.profile.hooks, outcome.uncalled)
        _warn_of_doubts(result, of_hooks)
    return result


def compare(
    scenario: ScenarioLike = MAIN,
    *,
    against: str,
    seed: int = 0,
    seeds: int = 1,
    jobs: int | None = None,
    backend: str = "local",
    **options: Unpack[Options],
) -> Comparison:
    """Run the same seeds with a change and without it, as `kvpoll run --against` does.

    * scenario, options: as for ``run``. ``defects``, ``values`` and ``hooks`` are the change. It is
      made to the baseline, unless you give a ``profile``.
    * against: the profile of the baseline.
    * seed, seeds, jobs, backend: as for ``hunt``.

    The result is false if a violation is new, and also if the change never took effect.

    Raises BadInput for input that cannot be run or has no change, TypeError for an unknown option,
    and RuntimeError if a seed crashes the simulator.
    """
    _check_campaign(seeds, jobs, backend)
    prepared = _prepared(scenario, options, against=against)
    wanted = range(seed, seed + seeds)
    prepared.require_requests(wanted)
    records = list(map(_uncrashed, played_anywhere(prepared, wanted, jobs, backend)))
    result = Comparison(prepared, wanted, sorted(records, key=lambda record: record["seed"]))
    _warn_of_doubts(result)
    return result


def _check_campaign(seeds: int | None, jobs: int | None, backend: str) -> None:
    if backend not in BACKENDS:
        raise BadInput(f"unknown backend {backend!r}{nearest(backend, BACKENDS)}")
    for name, count in {"seeds": seeds, "jobs": jobs}.items():
        if count is not None and count < 1:
            raise BadInput(f"{name} must be 1 or more, got {count!r}")
    require_seed_count(seeds or 0, "seeds")


def _uncrashed(record: Record) -> Record:
    if record["verdict"] == CRASHED:
        raise RuntimeError(f"`{record['repeat']}` has crashed the simulator: {record['text']}")
    return record


def hunt(
    scenario: ScenarioLike = MAIN,
    *,
    against: str | None = None,
    only: Sequence[str] = (),
    seed: int = 0,
    seeds: int | None = None,
    jobs: int | None = None,
    backend: str = "local",
    folder: str | os.PathLike[str] = SAVED,
    progress: Callable[[int, int], None] | None = None,
    **options: Unpack[Options],
) -> HuntResult:
    """Search a scenario's topology for a violation, as `kvpoll run --swarm --first` does.

    The first violation is shrunk, written as a scenario file, and traced to its cause.

    * scenario, options: as for ``run``, except that the seeds draw all faults.
    * against: a baseline, as for ``compare``. What it shows in any of the seeds is passed.
    * only: the ids of the invariants to hunt for; the default is all.
    * seed, seeds: the first seed, and how many to try at most. The default is 256, or as many as
      it takes to reach the scenario's whole load.
    * jobs: the number of worker processes. By default there are none, or all of Ray's.
    * backend: "local" or "ray".
    * folder: receives the scenario file.
    * progress: called with the number of seeds so far and in total.

    Raises BadInput for input that cannot be run, TypeError for an unknown option or ``faults``,
    and RuntimeError if a seed crashes the simulator.
    """
    if "faults" in options:
        raise TypeError("hunt() takes no 'faults': its seeds draw them")
    _check_campaign(seeds, jobs, backend)
    hunted = [only] if isinstance(only, str) else only
    prepared = _prepared(scenario, {**options, "faults": SWARM}, True, against, hunted)
    prepared.require_requests([0])
    wanted = range(seed, seed + (seeds or default_seeds(prepared)))
    records = []
    for record in until_first(prepared, wanted, jobs, backend, {}, lambda record: None):
        records.append(record)
        if progress is not None:
            progress(len(records), len(wanted))
    last = _uncrashed(records[-1])
    found = None
    if last["violations"]:
        save_scenario(prepared)  # The written file names the command that it comes from.
        found = Found.saved(last["seed"], shrink_first(prepared, last), folder)
    result = HuntResult(prepared, wanted, records, found)
    _warn_of_doubts(result)
    return result


def _warn_of_doubts(
    result: RunResult | Comparison | HuntResult | ExploreResult, of_hooks: Sequence[str] = ()
) -> None:
    """Warn the caller of a public function if the result tests less than it seems to."""
    if not is_example():
        for text in [*result.conclusion.missing, *worth_a_warning(result.conclusion)]:
            warnings.warn(text, HookWarning if text in of_hooks else UncheckedWarning, stacklevel=3)
    for text in result.prepared.protocol.limit_warnings(result.prepared.profile):
        warnings.warn(text, stacklevel=3)
    if not result.conclusion.is_broken:
        for text in result.prepared.decision_warnings():
            warnings.warn(text, PartialDefectWarning, stacklevel=3)


def explore(
    scenario: ScenarioLike = SMALL,
    *,
    states: int = Limits.states,
    memory_gib: float = Limits.memory_bytes / 2**30,
    only: Sequence[str] = (),
    depth: int | None = None,
    first: bool = False,
    liveness: bool = True,
    progress: Callable[[SearchProgress], bool | None] | None = None,
    **options: Unpack[Options],
) -> ExploreResult:
    """Check every interleaving of a small scenario.

    * scenario, options: as for ``run``. The scenario must list its requests.
    * states, memory_gib: stop after this many distinct states, or at this much memory in GiB.
    * only: the ids of the invariants to check; the default is all.
    * depth: stop after this many steps.
    * first: stop at the first depth with a violation.
    * liveness: False checks safety only, and saves the memory of the state graph.
    * progress: called during the search, which it stops by returning True.

    The result is false as that of ``run`` is, and also if the search is incomplete.

    Raises BadInput for an unknown invariant or a scenario that cannot be explored, and TypeError
    for an option that is unknown or applies only to runs.
    """
    for name in options.keys() & {"workload", "workload_fields", "time_unit", "minutes", "faults"}:
        raise TypeError(
            f"explore() takes no {name!r}: it uses the scenario's listed requests and fault budget"
        )
    prepared = _prepared(scenario, options)

    def tell(now: SearchProgress, running: Search) -> None:
        running.stop = progress is not None and bool(progress(now))

    known = prepared.protocol.invariants
    for name in only:
        require_invariant(name, known)
    limits = Limits(
        states, int(memory_gib * 2**30), liveness, depth or math.inf, first, tuple(only) or None
    )
    explored = search(prepared.scenario, prepared.protocol, prepared.profile, limits, tell)
    found = tuple(
        Counterexample(
            Violation.of(known, broken.invariant, broken.evidence), order_of(broken.prefix)
        )
        for broken in sorted(explored.broken.values(), key=lambda broken: broken.depth)
    )
    words = ["kvpoll", "explore", *prepared.plan.words]
    words += [] if states == Limits.states else ["--states", str(states)]
    words += [] if limits.memory_bytes == Limits.memory_bytes else ["--memory", f"{memory_gib:g}"]
    words += [word for name in only for word in ("--invariant", name)] + [
        "--max-depth",
        str(depth),
    ] * bool(depth)
    words += ["--first"] * first + ["--no-liveness"] * (not liveness)
    conclusion = conclude_search(prepared, explored)
    result = ExploreResult(prepared, explored, found, shlex.join(words), conclusion)
    is_from_command_line = isinstance(scenario, Prepared)  # which prints its own warnings
    if not is_from_command_line:
        _warn_of_doubts(result)
    return result


def shrink(
    failure: RunResult | ScenarioLike,
    *,
    seed: int = 0,
    invariant: str | None = None,
    budget_s: float = math.inf,
    progress: Tell | None = None,
    **options: Unpack[Options],
) -> ShrinkResult:
    """Minimize a failing run.

    * failure: a result of ``run``, or a scenario to run with ``seed`` and ``options``.
    * invariant: the id of the one that must stay violated; the default is the first to break.
    * budget_s: return the smallest run so far after this many seconds.
    * progress: called with what is being tried, the number of runs so far, and the smallest
      scenario so far.

    Raises BadInput if the run does not fail, and TypeError for an unknown option or for options
    given with a result.
    """
    if isinstance(failure, RunResult):
        seed, failure = int(failure.outcome.seed), failure.prepared
    prepared = _prepared(failure, options)
    if invariant is not None:
        require_invariant(invariant, prepared.protocol.invariants)
    return ShrinkResult.of(prepared, seed, invariant, budget_s, progress)


def _prepared(
    scenario: ScenarioLike,
    options: Options,
    hunts: bool = False,
    against: str | None = None,
    hunted: Sequence[str] = (),
) -> Prepared:
    for name in sorted(options.keys() - Options.__annotations__.keys()):
        raise TypeError(
            f"unexpected keyword argument {name!r}{nearest(name, Options.__annotations__)}"
        )
    if isinstance(scenario, Prepared):
        if changed := [*options, *["against"] * bool(against)]:
            raise TypeError(f"{', '.join(changed)} cannot be changed here; pass them to run()")
        return scenario
    invariants, defects = options.get("invariants", ()), options.get("defects", ())
    if isinstance(invariants, Invariant) or not all(
        isinstance(each, Invariant) for each in invariants
    ):
        raise TypeError(
            "invariants must be a list of functions or classes decorated with "
            "@kvpoll.testing.invariant"
        )
    files, classes = _split_hooks(options.get("hooks", ()))
    name, text = _named(scenario)
    fields = options.get("workload_fields", "")
    plan = Plan(
        name,
        options.get("profile"),
        [f"{key}={value}" for key, value in options.get("values", {}).items()],
        [defects] if isinstance(defects, str) else [os.fspath(each) for each in defects],
        os.fspath(options["workload"]) if "workload" in options else None,
        options.get("minutes"),
        options.get("faults"),
        options.get("time_unit"),
        adapter=options.get("adapter"),
        hooks=files,
        trace_fields=(fields if isinstance(fields, str) else ",".join(fields)) or None,
        hunts=hunts,
        against=against,
        hunted=hunted,
    )
    return prepare(plan, invariants, text, classes)


def _split_hooks(given: Any) -> tuple[list[str], list[type[Hooks]]]:
    """The files and the classes among the argument ``hooks``."""
    given = [given] if isinstance(given, str | os.PathLike | type | Hooks) else list(given)
    files = [os.fspath(each) for each in given if isinstance(each, str | os.PathLike)]
    classes = [each for each in given if isinstance(each, type) and issubclass(each, Hooks)]
    if len(files) + len(classes) < len(given):
        raise TypeError(
            "hooks must be a list of files, "
            "or of subclasses from kvpoll.sim.hooks (not their instances)"
        )
    return files, classes


def _named(scenario: str | os.PathLike[str] | Mapping[str, Any]) -> tuple[str, str | None]:
    """The scenario's name in a command and, for a dictionary, the text of the file that the command
    will need.
    """
    if isinstance(scenario, str):
        return scenario, None
    if not isinstance(scenario, Mapping):
        return shown(Path(scenario)), None
    try:
        text = write({"title": "a scenario made in Python", **scenario})
    except TypeError as error:
        raise BadInput(f"the scenario holds a value that a TOML file cannot: {error}") from None
    return shown(SAVED / f"scenario-{hashlib.sha256(text.encode()).hexdigest()[:8]}.toml"), text
