"""Runs many seeds of one plan in worker processes."""

from __future__ import annotations

import contextlib
import functools
import gc
import multiprocessing
import signal
import threading
from collections.abc import Collection, Generator, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from queue import SimpleQueue
from typing import Final

from kvpoll.sim.campaigns.behaviour import Behaviour
from kvpoll.sim.campaigns.plan import Prepared
from kvpoll.sim.campaigns.seed_store import CRASHED, Record
from kvpoll.sim.hooks.loading import HookError
from kvpoll.sim.outcomes.results import as_object
from kvpoll.sim.simulator.world import Enough
from kvpoll.spec.blame import blame_of
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import Stream, Violated

Finished = SimpleQueue[Future[Record] | None]
"""Receives each seed when it has ended, and None after Ctrl-C."""

SEEDS_MAX: Final = 1_000_000
"""A campaign keeps the record of each seed in memory."""


def require_seed_count(count: int, option: str) -> None:
    """Raise BadInput, which names ``option``, if one campaign cannot have so many seeds."""
    if count > SEEDS_MAX:
        raise BadInput(
            f"{option} is {count:,}, but at most {SEEDS_MAX:,} run at once; "
            "run several campaigns that begin at different seeds"
        )


def played(prepared: Prepared, seeds: Sequence[int], jobs: int) -> Generator[Record]:
    """Run seeds in ``jobs`` processes, and yield each record when it is ready.

    Closing the generator ends the processes. They are forked, so they run the input that was
    validated here even if the files change meanwhile.
    """
    if not seeds:
        return
    finished = Finished()
    unrelated_children = set(multiprocessing.active_children())
    with _deferring_interrupts(finished) as interrupts:
        executor = ProcessPoolExecutor(
            max_workers=jobs,
            mp_context=multiprocessing.get_context("fork"),
            initializer=_start_worker,
            initargs=(prepared,),
        )
        try:
            with _collector_paused():  # The first submit forks.
                for seed in seeds:
                    if interrupts:
                        break
                    executor.submit(_run_in_worker, seed).add_done_callback(finished.put)
            for _ in seeds:
                future = finished.get()
                if future is None:
                    break
                yield future.result()
        except BrokenProcessPool:
            raise BadInput(
                "a process was killed from outside (out of memory?): "
                "use fewer --jobs; what is in the --store is kept"
            ) from None
        finally:
            # The executor itself would wait for the seeds that are running.
            for worker in set(multiprocessing.active_children()) - unrelated_children:
                worker.terminate()
            executor.shutdown(cancel_futures=True)


def record_of(prepared: Prepared, seed: int) -> Record:
    """Run one seed in this process, and return its record."""
    # `kvpoll run` reports progress, and its pauses for that count as events. This run pauses too,
    # so that both give the same record.
    run = prepared.run(seed, progress=lambda done_s, total_s: None)
    if not prepared.is_compared:
        if prepared.plan.hunts:
            run.listen = functools.partial(end_at_first_violation, only=prepared.plan.hunted)
        return as_object(run(), prepared.expectation)
    behaviour = Behaviour()
    run.listen = behaviour.listen
    record = as_object(run(), prepared.expectation)
    record["behaviour"] = behaviour.as_json(record["simulated_s"])
    # A hunt runs its baseline only when it has a violation to look for.
    if prepared.baseline and not prepared.plan.hunts and not record["interrupted"]:
        record["baseline"] = record_of(prepared.baseline, seed)
        record["interrupted"] = record["baseline"]["interrupted"]
    return record


def end_at_first_violation(stream: Stream, only: Collection[str] = ()) -> None:
    """As ``Run.listen``, end the run as soon as any invariant breaks, or one of ``only``."""

    def end(violation: Violated) -> None:
        if not only or violation.invariant in only:
            raise Enough

    stream.subscribe(Violated, end)


def record_or_crash(prepared: Prepared, seed: int) -> Record:
    """Like ``record_of``, but a crash of the simulator is a record, so that other seeds go on."""
    try:
        return record_of(prepared, seed)
    except HookError:
        raise
    except Exception as error:
        one_line = " ".join(f"{type(error).__name__}: {error}".split())
        return {
            "seed": seed,
            "verdict": CRASHED,
            "text": blame_of(error) or one_line,
            "repeat": prepared.plan.line(seed),
        }


@contextlib.contextmanager
def _collector_paused() -> Iterator[None]:
    """Pause garbage collection, so that a forked worker collects nothing before it has started."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


@contextlib.contextmanager
def _deferring_interrupts(finished: Finished) -> Iterator[list[int]]:
    """Postpone KeyboardInterrupt to the end of the context.

    Raised at any other place, it can leave a lock of the executor held or released twice. Until
    then, Ctrl-C adds an entry to the yielded list, and puts None on the queue to wake its reader.
    """
    interrupts: list[int] = []

    def on_interrupt(number: int, frame: object) -> None:
        interrupts.append(number)
        finished.put(None)

    # Only the main thread can set a handler, and a caller's own handler must stay.
    is_main_thread = threading.current_thread() is threading.main_thread()
    may_handle = is_main_thread and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if may_handle:
        signal.signal(signal.SIGINT, on_interrupt)
    try:
        yield interrupts
    finally:
        if may_handle:
            signal.signal(signal.SIGINT, signal.default_int_handler)
        if interrupts:
            raise KeyboardInterrupt


# -- a worker process

_prepared: Prepared
"""The plan that this worker runs. It is inherited by the fork, and never pickled."""


def _start_worker(prepared: Prepared) -> None:
    global _prepared
    _prepared = prepared
    # The parent's garbage must never be collected here. Its destructors, such as Ray's, may need
    # threads that a fork does not have.
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C, and ends its workers.


def _run_in_worker(seed: int) -> Record:
    return record_or_crash(_prepared, seed)
