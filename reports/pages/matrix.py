"""Builds the invariant matrix: each invariant under each profile, from explorations and runs of the
known races.

``python -m kvpoll.reports.pages.matrix FOLDER [SCENARIO ...]`` writes ``matrix.json`` and
``matrix.md``, with one process per core. If scenarios are named, only those are explored. A
counterexample is replayed in the simulator before it is recorded.
"""

from __future__ import annotations

import functools
import gc
import hashlib
import json
import math
import multiprocessing
import os
import sys
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from operator import itemgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll import sim, spec, statemachine
from kvpoll.reports.pages import presets
from kvpoll.reports.pages.invariant_names import named
from kvpoll.sim.explorer.counterexample import write
from kvpoll.sim.explorer.explore import UNENDED, Limits, explore
from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario, names_available
from kvpoll.sim.inputs.topology import TRANSPORTS, WITHOUT_AGENTS
from kvpoll.sim.simulator.run import Run
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol, load
from kvpoll.spec.trace import Requested, Stalled, Stepped, Surveyed

STATES: Final = 4_000
"""The default state limit of an exploration. It is low because violations show early."""

STATES_OF_REFERENCE: Final = 400_000_000
"""The state limit for the reference, which only an exhaustive search can prove correct. It fits
into 8 GiB.
"""

STATES_OF_CANDIDATE: Final = 500_000

CLOCKED: Final[Mapping[str, tuple[str, Callable[[Any], bool]]]] = {
    "L5": ("an idle node is looked at", lambda event: type(event) is Surveyed),
    "L6": ("a scheduler waits", lambda event: type(event) is Stalled),
    "L7": (
        "a deadline passes",
        lambda event: type(event) is Stepped and event.fact == "DeadlineReached",
    ),
    "R3": ("a request is repeated", lambda event: type(event) is Requested and event.repeat > 0),
}
"""The invariants that need a clock, so that only runs check them -> the event that a run needs:
(description, test).
"""

MAIN: Final = "main"
CANDIDATES: Final = Path(__file__).with_name("candidates.toml")


class Task(NamedTuple):
    """One scenario under one profile, explored or run. transport, adapter: settings that replace
    the scenario's.
    """

    how: str
    scenario: str
    profile: str
    transport: str = ""
    adapter: str = ""


def task_of(found: Mapping[str, Any]) -> Task:
    """The task of a result."""
    return Task(*(found.get(name, "") for name in Task._fields))


def tasks(names: Sequence[str], profiles: Iterable[str]) -> list[Task]:
    """All tasks of the matrix. Candidates are explored under their own profiles, and adapters under
    the reference.
    """
    todo = [("run", name) for name in names_available() if name != MAIN] + [
        ("explored", name) for name in names
    ]
    found = [Task(how, name, profile) for how, name in todo for profile in profiles]
    found += [
        Task(how, name, REFERENCE, adapter=adapter) for how, name in todo for adapter in ADAPTERS
    ]
    found += [
        Task("explored", each["model"], profile)
        for each in candidates()
        for profile in _profiles_of(each)
    ]
    found += [
        Task("explored", name, REFERENCE, transport)
        for name, transport in presets.cases()
        if name in names
    ]
    if set(names) >= set(names_available("small")):
        found += [Task("explored", name, REFERENCE) for name in names_available("clock")]
    return [
        task for task in dict.fromkeys(found) if not (task.adapter and _loaded(task.scenario).order)
    ]


@functools.cache
def _loaded(name: str) -> Scenario:
    return load_scenario(find(name), load())


def scenario_of(task: Task) -> Scenario:
    """The scenario of a task, with its transport or adapter."""
    scenario = _loaded(task.scenario)
    if task.transport:
        proofs: Mapping[str, Any] = WITHOUT_AGENTS | TRANSPORTS[task.transport]
        scenario = replace(scenario, topology=replace(scenario.topology, **proofs))
    return scenario.as_adapter(task.adapter) if task.adapter else scenario


def batches(todo: Iterable[Task], took_s: Mapping[tuple[str, str], float]) -> list[list[Task]]:
    """Group the tasks that have the same settings, and so the same result.

    The longest come first, which keeps all processes busy to the end. took_s: (scenario, profile)
    -> the seconds that its exploration took last time.
    """
    together: dict[tuple[Any, ...], list[Task]] = {}
    for task in todo:
        together.setdefault((*task[:3], scenario_of(task).topology), []).append(task)

    def effort(batch: list[Task]) -> tuple[float, int]:
        how, name, profile, *_ = batch[0]
        return (took_s.get((name, profile), 0.0), _size_of(name)) if how == "explored" else (0.0, 0)

    return sorted(together.values(), key=effort, reverse=True)


def _size_of(name: str) -> int:
    scenario = _loaded(name)
    ranks = sum(
        math.prod(side.sizes) for side in (scenario.topology.prefill, scenario.topology.decode)
    )
    return ranks * len(scenario.requests or ()) * (1 + scenario.budget.get("total", 0))


def _limits_of(task: Task, states: int) -> Limits:
    """The search limits of a task. A candidate is explored for its own invariant only, until the
    first violation.
    """
    if task.profile == REFERENCE:
        return Limits(STATES_OF_REFERENCE)
    asked = [
        each
        for each in candidates()
        if each["model"] == task.scenario and task.profile in _profiles_of(each)
    ]
    if asked:
        return Limits(
            STATES_OF_CANDIDATE, first=True, only=tuple(each["invariant"] for each in asked)
        )
    return Limits(states)


def perform(task: Task, states: int = STATES) -> dict[str, Any]:
    """Run one task. The result has the steps (seconds, for a run) until each violation, and what
    was checked.
    """
    protocol, scenario = load(), scenario_of(task)
    # with the timeouts that fit its clock
    label = scenario.profile if scenario.timing.tick_s else task.profile
    profile = protocol.with_defects(scenario.defects).profile(label)
    if task.how == "run":
        events: list[Any] = []
        outcome = Run(protocol, scenario, profile, faults=scenario.schedule(0), collect=events)()
        broken = {name: round(violated.t, 3) for name, violated in outcome.violations.items()}
        judged = [name for name, (_, is_judged) in CLOCKED.items() if any(map(is_judged, events))]
        return {**task._asdict(), "broken": broken, "judged": judged}
    began_s = time.process_time()  # CPU time, which does not depend on the machine's load
    explored = explore(scenario, protocol, profile, _limits_of(task, states))
    seconds = time.process_time() - began_s
    gc.collect()
    dreamt = [
        name for name, each in explored.broken.items() if write(protocol, explored, each) is None
    ]
    return {
        **task._asdict(),
        "states": explored.states,
        "seconds": round(seconds, 1),
        "whole": not explored.stopped,
        "broken": {
            name: each.depth for name, each in explored.broken.items() if name not in dreamt
        },
        "not_played": dreamt,
        "unjudged": dict(explored.unjudged),
        "unfired": sorted(explored.unfired),
    }


def perform_all(
    todo: Sequence[Task], jobs: int, states: int, advance: Callable[[int, int], None]
) -> list[dict[str, Any]]:
    """The results of some tasks, in their order. ``advance`` is called with how many are done, and
    of how many.
    """
    found = []
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for result in pool.imap(functools.partial(perform, states=states), todo):
            found.append(result)
            advance(len(found), len(todo))
    return found


def profile_digests(protocol: Protocol) -> dict[str, str]:
    """The profiles of the matrix. Those with engine mechanisms are left out, because the explorer
    has none.
    """
    return {
        name: each.digest for name, each in protocol.profiles.items() if not each.engine_changes
    }


def make(folder: Path, names: Sequence[str], jobs: int) -> dict[str, Any]:
    """Compute the matrix in ``jobs`` processes.

    Each result is saved at once, so an interrupted run resumes unless the code has changed.
    Profiles with the same digest are computed once.
    """
    protocol, path = load(), folder / "matrix.json"
    digests = profile_digests(protocol)
    matrix: dict[str, Any] = {"code": _code(), "spec": digests}
    matrix |= {"seconds": 0, "jobs": jobs, "left": 0, "found": []}
    former = json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
    if former.get("code") == matrix["code"]:
        matrix |= {"seconds": former["seconds"], "found": former["found"]}
    known = set(map(task_of, matrix["found"]))
    timed = sorted(
        [each for each in former.get("found", ()) if "seconds" in each], key=itemgetter("seconds")
    )
    took_s = {(each["scenario"], each["profile"]): each["seconds"] for each in timed}
    distinct = {digest: name for name, digest in reversed(digests.items())}
    todo = batches([task for task in tasks(names, distinct.values()) if task not in known], took_s)
    began = time.monotonic() - matrix["seconds"]
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        futures = {pool.submit(perform, batch[0]): batch for batch in todo}
        for count, future in enumerate(as_completed(futures), 1):
            results = [future.result() | task._asdict() for task in futures[future]]
            found = sorted([*matrix["found"], *results], key=task_of)
            seconds = round(time.monotonic() - began)
            matrix |= {"seconds": seconds, "left": len(todo) - count, "found": found}
            path.write_text(json.dumps(matrix, indent=1) + "\n", encoding="utf-8")
            print(f"\r{count} of {len(todo)}, {seconds} s", end="", file=sys.stderr, flush=True)
    return matrix


def _code() -> str:
    """A digest of every file that can change a result. An interrupted run is resumed only if it is
    the same.
    """
    rooms = [Path(str(room.__file__)).parent for room in (spec, statemachine, sim)]
    files = sorted(
        path for room in rooms for path in room.rglob("*") if path.suffix in (".py", ".toml", ".c")
    )
    return hashlib.sha256(b"".join(path.read_bytes() for path in files)).hexdigest()[:12]


# ---------------------------------------------------------------------------------------- as a page


def candidates() -> list[dict[str, Any]]:
    """The suspected SGLang bugs in ``candidates.toml`` that name defects, and so can
    be explored.
    """
    entries = tomllib.loads(CANDIDATES.read_text(encoding="utf-8"))["candidate"]
    return [each for each in entries if "defects" in each]


def _profiles_of(candidate: Mapping[str, Any]) -> tuple[str, str]:
    """The labels of a candidate's two profiles: the reference with its ``given`` defects, then with
    its own too.
    """
    given = candidate.get("given", [])
    labels = (
        "+".join(["reference", ",".join(names)]).rstrip("+")
        for names in (given, [*given, *candidate["defects"]])
    )
    without, with_it = labels
    return without, with_it


def cell(found: Sequence[Mapping[str, Any]], invariant: str, notes: dict[str, int]) -> str:
    """What is known of one invariant under one profile. notes: why something is not known -> its
    number.
    """
    explored = [each for each in found if each["how"] == "explored"]
    steps = [each["broken"][invariant] for each in explored if invariant in each["broken"]]
    if steps:
        return f"**{min(steps)}**"
    if any(invariant in each["broken"] for each in found if each["how"] == "run"):
        return "**run**"
    if any(invariant in each["judged"] for each in found if each["how"] == "run"):
        return "holds in runs"
    judged = [each for each in explored if invariant not in each["unjudged"]]
    if judged:
        return "holds" if any(each["whole"] for each in judged) else "holds so far"
    if invariant in CLOCKED:
        reasons = [f"there is no run in which {CLOCKED[invariant][0]}"]
    else:
        said = {each["unjudged"][invariant].partition(" (")[0] for each in explored}
        reasons = sorted(said, key=lambda why: (why != UNENDED, why)) or ["not explored yet"]
    return f"- [{notes.setdefault(reasons[0], len(notes) + 1)}]"


def _results_by_column(matrix: Mapping[str, Any]) -> dict[str, list[Any]]:
    """Sort the results by profile or adapter. Profiles with equal tables share their results."""
    by_profile: dict[str, list[Any]] = defaultdict(list)
    profiles = matrix["spec"]
    for each in (
        each for each in matrix["found"] if not each.get("transport") and not each.get("adapter")
    ):
        same = [name for name in profiles if profiles[name] == profiles.get(each["profile"])]
        for name in same or [each["profile"]]:
            by_profile[name].append(each)
    for each in (each for each in matrix["found"] if each.get("adapter")):
        by_profile[_as(each["adapter"])].append(each)
    return by_profile


def page(matrix: Mapping[str, Any]) -> str:
    """The matrix as Markdown."""
    by_profile = _results_by_column(matrix)
    profiles = matrix["spec"]
    columns = [REFERENCE, *map(_as, ADAPTERS), *(name for name in profiles if name != REFERENCE)]
    explored = [each for each in matrix["found"] if each["how"] == "explored"]
    simulated = {each["scenario"] for each in matrix["found"] if each["how"] == "run"}
    clocked = sorted({each["scenario"] for each in explored} & set(names_available("clock")))
    names = sorted(
        {each["scenario"] for each in explored if each["profile"] in profiles} - set(clocked)
    )
    whole = sum(each["whole"] for each in explored)
    states = sum(each["states"] for each in explored)
    notes: dict[str, int] = {}
    lines = [
        "# Invariant matrix",
        "",
        "Generated by `make matrix` for [each release](release.md); do not edit. "
        "[Limits](../../docs/limits.md#simulator-and-explorer) states what these results do not "
        "cover.",
        "",
        f"Each profile was explored in {len(names)} small scenarios ({', '.join(names)}) and "
        f"simulated in the {len(simulated)} others. The reference was also explored "
        f"with a clock ({', '.join(clocked)}). Of {len(explored)} explorations, {whole} were "
        f"exhaustive. The rest stopped at {STATES:,} states, or at {STATES_OF_REFERENCE:,} for "
        f"the reference. They visited {states:,} states in "
        f"{sum(each['seconds'] for each in explored):,.0f} s of CPU time."
        + f" {matrix['left']} are not done yet; `make matrix` resumes them."
        * bool(matrix["left"]),
        "",
        "- *as vLLM*, *as SGLang*: the reference with the settings of that adapter (`--adapter`).",
        "- A number is the length of the shortest counterexample, "
        "which was also replayed in the simulator.",
        "- **run**: violated in a timed simulation.",
        "- `holds`: no violation was found, and at least one exploration was exhaustive.",
        "- `holds so far`: no violation was found, but no exploration was exhaustive.",
        "- `holds in runs`: no violation in the timed simulations.",
        "- `-`: not checked; see the note.",
        "",
        "Every profile runs in every scenario, also in deployments that its engine does not offer. "
        "The failover scenarios retry a decode leg in the same room, which SGLang's router never "
        "does, so a violation there is no fault of SGLang's.",
        "",
        "| | " + " | ".join(name.replace("sglang-", "") for name in columns) + " |",
        "|---" * (1 + len(columns)) + "|",
    ]
    lines += [
        f"| {name} {invariant.name} | "
        + " | ".join(cell(by_profile[each], name, notes) for each in columns)
        + " |"
        for name, invariant in INVARIANTS.items()
    ]
    lines += [
        "",
        f"{', '.join(CLOCKED)} need a clock, so they are checked only in timed simulations.",
        *(f"\n[{number}] {why}." for why, number in notes.items()),
        "",
        *presets.adapters([each for each in matrix["found"] if each["profile"] == REFERENCE]),
        "",
        *presets.section([each for each in matrix["found"] if each.get("transport")]),
        "",
        "## Commands that reproduce the violations",
        "",
        *_where(by_profile, columns),
        "",
        *_candidates(by_profile),
    ]
    return named("\n".join(lines)) + "\n"


def _as(adapter: str) -> str:
    return f"as {ADAPTERS[adapter].title}"


def _where(by_profile: Mapping[str, Sequence[Any]], profiles: Sequence[str]) -> Iterator[str]:
    """For each profile, a short list of commands that together reproduce all its violations."""
    for profile in profiles:
        left = {name for each in by_profile[profile] for name in each["broken"]}
        while left:
            best = max(
                by_profile[profile],
                key=lambda each: (len(left & each["broken"].keys()), each["how"]),
            )
            verb = "explore" if best["how"] == "explored" else "run"
            shown = sorted(left & best["broken"].keys(), key=list(INVARIANTS).index)
            flag = f"--adapter {best['adapter']}" if best.get("adapter") else f"--profile {profile}"
            yield f"- `kvpoll {verb} {best['scenario']} {flag}`: {', '.join(shown)}"
            left -= best["broken"].keys()


def _candidates(by_profile: Mapping[str, Sequence[Any]]) -> Iterator[str]:
    """The page's section on the suspected bugs in SGLang, with the verdict on each."""
    yield "## Suspected bugs in SGLang 0.5.23"
    for each in tomllib.loads(CANDIDATES.read_text(encoding="utf-8"))["candidate"]:
        verdict, evidence = each.get("verdict"), each.get("evidence", "").strip()
        if "defects" in each:
            verdict, evidence = _settled(each, by_profile)
        yield f"\n### {each['id']}: {each['title']} ({verdict})\n"
        yield "\n\n".join(
            part.strip()
            for part in (each.get("claim", ""), evidence, each.get("advice", ""))
            if part
        )


def _settled(
    candidate: Mapping[str, Any], by_profile: Mapping[str, Sequence[Any]]
) -> tuple[str, str]:
    model = candidate["model"]
    both = [
        each
        for label in _profiles_of(candidate)
        for each in by_profile[label]
        if each["how"] == "explored" and each["scenario"] == model
    ]
    if len(both) < 2:
        return "open", f"`{model}` has not been explored yet."
    without, with_it = both
    name = candidate["invariant"]
    is_confirmed = name in with_it["broken"] and name not in without["broken"]
    is_open = name not in with_it["broken"] and not with_it["whole"]
    seen = (
        f"in none of the first {with_it['states']:,} states, and there are more"
        if is_open
        else "in no interleaving"
    )
    told = f"after {with_it['broken'][name]} steps" if name in with_it["broken"] else seen
    how = (
        f"`kvpoll explore {candidate['model']} --profile {with_it['profile']}`: "
        f"{name} is violated {told}"
    )
    rest = "" if name not in without["broken"] else ", but without the suspected defect as well"
    return (
        "confirmed" if is_confirmed else "open" if is_open else "not confirmed"
    ), f"{how}{rest}."


def main(folder: Path, names: Sequence[str]) -> None:
    """Compute or resume the matrix, and write its page. Exits with 1 if a counterexample did not
    replay.
    """
    if not folder.is_dir():
        sys.exit(f"{folder}: no such folder; give the one for matrix.json and matrix.md")
    matrix = make(folder, names or names_available("small"), os.cpu_count() or 1)
    (folder / "matrix.md").write_text(page(matrix), encoding="utf-8")
    dreamt = [each for each in matrix["found"] if each.get("not_played")]
    for each in dreamt:
        print(
            f"\n{each['scenario']} {each['profile']}: no run shows {', '.join(each['not_played'])}",
            file=sys.stderr,
        )
    sys.exit(bool(dreamt))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
