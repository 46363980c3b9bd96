"""``kvpoll run --seeds N``: many seeds in several processes, into a store that resumes, and what they say together."""

from __future__ import annotations

import argparse
import errno
import fcntl
import json
import multiprocessing
import os
import signal
from collections import Counter
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from kvpoll.commands.plan import SWARM, Plan, Prepared, prepare
from kvpoll.commands.screen import DEFECT, HOLDS, INTERRUPTED, VIOLATED, Screen, plural, seconds
from kvpoll.commands.symptoms import SYMPTOMS, symptom
from kvpoll.commands.verdict import as_object, by_count
from kvpoll.sim.released import SIMULATOR_DIGESTS, as_recorded
from kvpoll.sim.seed_store import Excuse, Section, read_store
from kvpoll.sim.swarm import draw_swarm
from kvpoll.spec.source import BadInput

Record = dict[str, Any]
"""What ``kvpoll run --json`` prints of a seed, or its verdict "crashed", a text, and the line that repeats it."""

CRASHED: Final = "crashed"


def act(plan: Plan, arguments: argparse.Namespace, screen: Screen) -> int:
    """Run the seeds that are missing, tell of each as it ends, then of all."""
    prepared = prepare(plan)
    wanted = range(arguments.seed, arguments.seed + arguments.seeds)
    identity = prepared.identity
    records, sections, add = opened(arguments.store, identity, partial(released_keys, prepared))
    earlier = [_earlier(section, identity) for section in sections if section.results]
    for each in [] if arguments.json else earlier:
        kept = f"{arguments.store} keeps {plural(each['seeds'], 'seed')} from another {', '.join(each['differs_in'])}"
        screen.say(f"{kept} ({each['broken']:,} violated an invariant); they are not counted here")
    missing = [seed for seed in wanted if seed not in records]
    if len(missing) < len(wanted) and not arguments.json:
        screen.say(f"{plural(len(wanted) - len(missing), 'seed')} already in {arguments.store}")
    jobs = min(arguments.jobs or os.cpu_count() or 1, len(missing))
    interrupted = False
    try:
        with closing(played(prepared, missing, jobs)) as ended, screen.progress(plan.scenario, " seeds") as advance:
            for record in ended:
                records[record["seed"]] = record
                add(record)
                if not arguments.json:
                    _tell(record, prepared, screen)
                advance(sum(seed in records for seed in wanted), len(wanted))
    except KeyboardInterrupt:
        interrupted = True
    done = [records[seed] for seed in wanted if seed in records]
    return _conclude(prepared.plan, arguments, done, earlier, interrupted, screen)


def _earlier(section: Section, identity: Mapping[str, Any]) -> Record:
    """Results that another simulator, protocol or scenario text left in the store, with their own summary."""
    runs = [section.results[seed] for seed in sorted(section.results)]
    return {"identity": section.identity, "differs_in": section.differences(identity), **summary(runs), "runs": runs}


def _conclude(
    plan: Plan, arguments: argparse.Namespace, done: list[Record], earlier: list[Record], interrupted: bool,
    screen: Screen,
) -> int:  # fmt: skip
    """Sum up, and give the line that repeats, goes on, or shows the first seed that broke something."""
    found = summary(done)
    status = INTERRUPTED if interrupted else DEFECT if found["crashed"] else VIOLATED if found["broken"] else HOLDS
    store = [] if arguments.store is None else ["--store", arguments.store]
    line = plan.line(arguments.seed, "--seeds", str(arguments.seeds), *store)
    if status in (VIOLATED, DEFECT):
        line = next(record["repeat"] for record in done if record["verdict"] != "holds")
    if arguments.json:
        found |= {"wanted": arguments.seeds, "interrupted": interrupted, "runs": done, "repeat": line}
        screen.json(found | ({"earlier": earlier} if earlier else {}))
        return status
    _show(found, screen)
    if interrupted:
        then = "to resume" if store else "to start again (add --store FILE to be able to resume)"
        screen.say(f"interrupted after {len(done):,} of {plural(arguments.seeds, 'seed')}; {then}:", "bold")
    screen.say(line)
    return status


# ---------------------------------------------------------------------------------------------------- on disk


def opened(
    name: str | None, identity: Mapping[str, Any], excuse: Excuse | None = None
) -> tuple[dict[int, Record], list[Section], Callable[[Mapping[str, Any]], Any]]:
    """Lock a store. Returns this run's results, the sections of other versions, and a function that appends a result.

    A seed that crashed the simulator is not stored, so the next call tries it again. Raises BadInput.
    """
    if name is None:
        return {}, [], lambda record: None
    try:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        if Path(name).exists() and not Path(name).is_file():  # a device may never end
            raise OSError(errno.EINVAL, "it is not a regular file")
        file = Path(name).open("a+b", buffering=0)  # noqa: SIM115  (closed with the process)
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        told = "another kvpoll is writing to it" if isinstance(error, BlockingIOError) else error.strerror
        raise BadInput(f"{name}: cannot be used as a store: {told}; choose another --store") from None

    def add(record: Mapping[str, Any]) -> None:
        if record.get("verdict") != CRASHED:
            file.write(json.dumps(record, separators=(",", ":")).encode() + b"\n")

    text = Path(name).read_bytes()
    store = read_store(text, name, identity, excuse)
    file.truncate(text.rfind(b"\n") + 1)  # a line that a crash has cut off
    if store.header is not None:
        add(store.header)
    return store.current.results, store.earlier, add


RESULT_KEYS: Final = ("verdict", "violations", "faults", "requests", "succeeded", "failed_by_first_cause", "ttft_s")
"""The parts of a seed's record that must repeat exactly."""


def released_keys(prepared: Prepared, header: Record, sample: Record) -> set[str]:
    """The header keys of a store that differ only because a release wrote it.

    A release has another source digest even where it simulates the same runs. Its store is accepted if ``sample``, one
    of its seeds, gives the same result now; an empty ``sample`` means that the store has no seeds.
    """
    if str(header.get("simulator")) not in SIMULATOR_DIGESTS:
        return set()
    scenario = as_recorded(prepared.scenario, str(header.get("scenario")).rpartition(" ")[2])
    if header.get("scenario") != f"{scenario.name} {scenario.digest}":
        return {"simulator"}
    if sample:
        again = json.loads(json.dumps(_record(prepared, sample["seed"])))
        if any(again[key] != sample.get(key) for key in RESULT_KEYS):
            return {"scenario"}
    return {"simulator", "scenario"}


def _record(prepared: Prepared, seed: int) -> Record:
    # A single run reports progress, and the pauses for that count as events.
    return as_object(prepared.run(seed, progress=lambda done, whole: None)(), prepared.expectation)


# ------------------------------------------------------------------------------------------------ in processes

_prepared: Prepared
"""What a worker was started with."""


def _begin(prepared: Prepared) -> None:
    global _prepared
    _prepared = prepared
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent hears it, and ends this process


def _one(seed: int) -> Record:
    """Run one seed in a worker."""
    try:
        return _record(_prepared, seed)
    except Exception as error:
        text = " ".join(f"{type(error).__name__}: {error}".split())
        return {"seed": seed, "verdict": CRASHED, "text": text, "repeat": _prepared.plan.line(seed)}


def played(prepared: Prepared, seeds: Sequence[int], jobs: int) -> Generator[Record]:
    """Run seeds in so many processes and yield what came of each as it ends. Closed early, it ends them at once.

    The processes are forks, so that they run what was checked here, whatever becomes of the files meanwhile.
    """
    if not seeds:
        return
    executor = ProcessPoolExecutor(jobs, multiprocessing.get_context("fork"), _begin, (prepared,))
    try:
        for future in as_completed([executor.submit(_one, seed) for seed in seeds]):
            yield future.result()
    except BrokenProcessPool:
        cause = "a process was killed from outside (out of memory?)"
        raise BadInput(f"{cause}: use fewer --jobs; what is in the --store is kept") from None
    finally:
        for worker in multiprocessing.active_children():
            worker.terminate()
        executor.shutdown(cancel_futures=True)


# --------------------------------------------------------------------------------------------------- the summary


def summary(records: Sequence[Record]) -> Record:
    """What many seeds say: by kind of fault, by first cause of failure, by invariant; the frequent first.

    A kind of fault with which seeds break far more often than without is the one to look at.
    """
    done = [record for record in records if record["verdict"] != CRASHED]
    broken = [record for record in done if record["verdict"] == "breaks"]
    kinds, causes, names = Counter[str](), Counter[str](), Counter[str]()
    for record in done:
        kinds.update({fault["kind"] for fault in record["faults"]})
        causes.update(record["failed_by_first_cause"])
        names.update({each["invariant"] for each in record["violations"]})
    return {
        "seeds": len(records),
        "hold": len(done) - len(broken),
        "broken": len(broken),
        "crashed": len(records) - len(done),
        "by_fault": [_of_fault(kind, done, len(broken)) for kind in by_count(kinds)],
        "by_first_cause": [
            {"cause": cause, "requests": count, "seeds": sum(cause in each["failed_by_first_cause"] for each in done)}
            for cause, count in by_count(causes).items()
        ],
        "by_invariant": [_of_invariant(name, broken) for name in by_count(names)],
    }


def _of_fault(kind: str, done: Sequence[Record], broken: int) -> Record:
    drawn = [record for record in done if any(fault["kind"] == kind for fault in record["faults"])]
    fired = sum(any(fault["kind"] == kind and fault["fired"] for fault in record["faults"]) for record in drawn)
    with_it = sum(record["verdict"] == "breaks" for record in drawn)
    return {
        "kind": kind, "drawn": len(drawn), "fired": fired, "broken_with": with_it, "broken_without": broken - with_it
    }  # fmt: skip


def _of_invariant(name: str, broken: Sequence[Record]) -> Record:
    """In how many seeds it broke, in how many first, how often, and the line of the first seed."""
    found = [(record, each) for record in broken for each in record["violations"] if each["invariant"] == name]
    first_in = sum(record["violations"][0] is each for record, each in found)
    times, repeat = sum(each["times"] for _, each in found), found[0][0]["repeat"]
    return {"invariant": name, "seeds": len(found), "first_in": first_in, "times": times, "repeat": repeat}


# ------------------------------------------------------------------------------------------------ what to show


def _tell(record: Record, prepared: Prepared, screen: Screen) -> None:
    """A line for a seed; for one that broke something also what, the faults that it drew, and how to repeat it."""
    seed, verdict = record["seed"], record["verdict"]
    if verdict == CRASHED:
        screen.say(f"seed {seed:<6} {verdict}  {record['text']}", "bold red")
        screen.say(f"  {record['repeat']}")
        return
    broken = f"{plural(len(record['violations']), 'invariant')} broke" if record["violations"] else ""
    failed = sum(record["failed_by_first_cause"].values())
    told = f"seed {seed:<6} {verdict:<7} {record['requests']:>6,} requests {failed:>5,} failed  {broken}"
    screen.say(told.rstrip(), "red" if broken else None)
    for first in record["violations"][:1]:
        screen.say(f"  first: {symptom(first['invariant'])}")
        screen.say(f"    at {seconds(first['t'])}, {first['node']}: {first['text']}")
        if prepared.plan.fault_mode == SWARM:
            screen.say(f"  {draw_swarm(seed, prepared.scenario).line}")
        screen.say(f"  {record['repeat']}")


def _described(row: Record) -> Record:
    """A summary row of an invariant, with what went wrong before its repeat command."""
    counts = {key: value for key, value in row.items() if key != "repeat"}
    return counts | {"what_went_wrong": SYMPTOMS.get(row["invariant"], "-"), "repeat": row["repeat"]}


def _show(found: Record, screen: Screen) -> None:
    for part in ("by_fault", "by_first_cause", "by_invariant"):
        rows = found[part]
        if part == "by_invariant":
            rows = [_described(row) for row in rows]
        if rows:
            screen.say()
            columns = [name.replace("_", " ") for name in rows[0]]
            cells = [[f"{value:,}" if isinstance(value, int) else value for value in row.values()] for row in rows]
            screen.table(columns, cells, right=columns[1:4], line="repeat" if "repeat" in columns else None)
    screen.say()
    told = f"every invariant holds in {found['hold']:,} of {plural(found['seeds'], 'seed')}"
    screen.say(told, "green" if found["hold"] == found["seeds"] else "red")
