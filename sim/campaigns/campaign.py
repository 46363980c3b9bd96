"""A campaign: many seeds of one plan, run in worker processes, and the summary of their results."""

from __future__ import annotations

import contextlib
import gc
import multiprocessing
import signal
from collections import Counter
from collections.abc import Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import islice, takewhile
from queue import SimpleQueue
from threading import current_thread, main_thread
from typing import Any, Final

from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.seed_store import Section
from kvpoll.sim.hooks.loading import HookError
from kvpoll.sim.outcomes.results import as_object, by_count
from kvpoll.spec.blame import blame_of
from kvpoll.spec.invariants.coverage import coverage_json, total_of
from kvpoll.spec.source import BadInput

Record = dict[str, Any]
"""One seed's result as ``kvpoll run --json`` prints it, or the verdict "crashed" with the error and
the command.
"""


CRASHED: Final = "crashed"


_prepared: Prepared
"""The plan that this worker process runs."""


def played(prepared: Prepared, seeds: Sequence[int], jobs: int) -> Generator[Record]:
    """Run seeds in ``jobs`` processes and yield each record when it is ready. Closing the generator
    ends them.

    The processes are forked, so they run the input that was validated here even if the files change
    meanwhile.
    """
    if not seeds:
        return
    ended: SimpleQueue[Future[Record] | None] = SimpleQueue()
    others = set(multiprocessing.active_children())
    with _deferring_interrupts(ended) as interrupts:
        executor = ProcessPoolExecutor(
            jobs, multiprocessing.get_context("fork"), _begin, (prepared,)
        )
        try:
            with _collector_paused():  # the first submit forks
                for seed in takewhile(lambda _: not interrupts, seeds):
                    executor.submit(_one, seed).add_done_callback(ended.put)
            for future in islice(iter(ended.get, None), len(seeds)):
                yield future.result()
        except BrokenProcessPool:
            cause = "a process was killed from outside (out of memory?)"
            raise BadInput(f"{cause}: use fewer --jobs; what is in the --store is kept") from None
        finally:
            for worker in set(multiprocessing.active_children()) - others:
                worker.terminate()
            executor.shutdown(cancel_futures=True)


@contextlib.contextmanager
def _collector_paused() -> Iterator[None]:
    """Pause garbage collection, so that a forked worker collects nothing before ``_begin``."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def _deferring_interrupts(wake: SimpleQueue[Any]) -> Iterator[list[int]]:
    """Turn Ctrl-C into None on a queue and an entry of the yielded list, and raise
    KeyboardInterrupt at the end.

    Raised at any other place, it can leave a lock of the executor held or released twice.
    """
    interrupts: list[int] = []

    def note(number: int, frame: object) -> None:
        interrupts.append(number)
        wake.put(None)

    is_ours = (
        current_thread() is main_thread()
        and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    )
    if is_ours:
        signal.signal(signal.SIGINT, note)
    try:
        yield interrupts
    finally:
        if is_ours:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if interrupts:
            raise KeyboardInterrupt


def record_of(prepared: Prepared, seed: int) -> Record:
    """Run one seed in this process and return its record."""
    # A single run reports progress, and the pauses for that count as events.
    return as_object(prepared.run(seed, progress=lambda done, whole: None)(), prepared.expectation)


def _begin(prepared: Prepared) -> None:
    global _prepared
    _prepared = prepared
    # destructors of the parent's garbage, such as Ray's, may need threads that a fork does not have
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C and ends this process


def _one(seed: int) -> Record:
    return record_or_crash(_prepared, seed)


def record_or_crash(prepared: Prepared, seed: int) -> Record:
    """Run one seed in a worker. A crash of the simulator becomes a record, so that the other seeds
    continue.
    """
    try:
        return record_of(prepared, seed)
    except HookError:
        raise
    except Exception as error:
        text = blame_of(error) or " ".join(f"{type(error).__name__}: {error}".split())
        return {"seed": seed, "verdict": CRASHED, "text": text, "repeat": prepared.plan.line(seed)}


def summary(records: Sequence[Record]) -> Record:
    """Summarize records by fault kind, first failure cause and invariant, the most frequent first.

    A fault kind with which seeds fail far more often than without it is the likely cause.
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
            {
                "cause": cause,
                "requests": count,
                "seeds": sum(cause in each["failed_by_first_cause"] for each in done),
            }
            for cause, count in by_count(causes).items()
        ],
        "by_invariant": [_of_invariant(name, broken) for name in by_count(names)],
        **coverage_json(total_of(done)),
    }


def section_summary(section: Section, identity: Mapping[str, Any]) -> Record:
    """Results that another simulator, protocol or scenario text left in the store, with their own
    summary.
    """
    runs = [section.results[seed] for seed in sorted(section.results)]
    return {
        "identity": section.identity,
        "differs_in": section.differences(identity),
        **summary(runs),
        "runs": runs,
    }


def _of_fault(kind: str, done: Sequence[Record], broken: int) -> Record:
    drawn = [record for record in done if any(fault["kind"] == kind for fault in record["faults"])]
    fired = sum(
        any(fault["kind"] == kind and fault["fired"] for fault in record["faults"])
        for record in drawn
    )
    with_it = sum(record["verdict"] == "breaks" for record in drawn)
    return {
        "kind": kind,
        "drawn": len(drawn),
        "fired": fired,
        "broken_with": with_it,
        "broken_without": broken - with_it,
    }


def _of_invariant(name: str, broken: Sequence[Record]) -> Record:
    """Count the seeds that violate an invariant, those that violate it first, and its violations in
    total.
    """
    found = [
        (record, each)
        for record in broken
        for each in record["violations"]
        if each["invariant"] == name
    ]
    first_in = sum(record["violations"][0] is each for record, each in found)
    times, repeat = sum(each["times"] for _, each in found), found[0][0]["repeat"]
    return {
        "invariant": name,
        "seeds": len(found),
        "first_in": first_in,
        "times": times,
        "repeat": repeat,
    }
