"""``fuzz`` and ``replay``, for tests and for the command line."""

from __future__ import annotations

import contextlib
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvpoll.spec.source import BadInput
from kvpoll.testing.fuzzing import clock
from kvpoll.testing.fuzzing.backend_driver import driver_of
from kvpoll.testing.fuzzing.case import Case
from kvpoll.testing.fuzzing.cluster import Cluster
from kvpoll.testing.fuzzing.finding import Finding, read_case
from kvpoll.testing.fuzzing.finding import checked_in as checked_in
from kvpoll.testing.fuzzing.namespace import isolated
from kvpoll.testing.fuzzing.player import play
from kvpoll.testing.fuzzing.processes import prepare_to_fork
from kvpoll.testing.fuzzing.scheduler_driver import schedulers_over as schedulers_over
from kvpoll.testing.fuzzing.search import Report, Search, finding_of


def fuzz(
    backend: Any,
    *,
    budget_s: float = 60.0,
    seed: int = 0,
    until: Callable[[Finding], bool] | None = None,
    progress: Callable[[Report], None] | None = None,
    log: Path | None = None,
) -> Report:
    """Search a backend for violations of the invariants, in a network namespace of its own.

    * backend: "mooncake", "nixl" or "kvpoll"; a ``BackendClasses``; a subclass of ``BackendConformance``; or a driver.
    * budget_s: no run starts after this many seconds.
    * seed: selects the generated cases.
    * until: stop at the first finding for which this returns true.
    * progress: called with the report after each case, and once a second during a long step.
    * log: the file for the backend's output.

    Ctrl-C ends the search and returns its report. Raises BadInput if the backend cannot be imported or serves no
    request.
    """
    began, driver, report = time.monotonic(), driver_of(backend), Report()

    def search() -> Iterator[tuple[Report, list[Finding], list[int]]]:
        sent = 0
        for each in Search(_prepared(driver), seed, began, budget_s):
            yield replace(each, findings=[]), each.findings[sent:], [finding.seen for finding in each.findings]
            sent = len(each.findings)

    def tick() -> None:
        if progress:
            progress(replace(report, elapsed_s=time.monotonic() - began))

    try:
        with contextlib.closing(isolated(search, log, tick)) as updates:
            for counts, new, seen in updates:
                report = replace(counts, findings=report.findings + new)
                for finding, count in zip(report.findings, seen, strict=True):
                    finding.seen = count
                if progress:
                    progress(report)
                if until and any(map(until, new)):
                    break
    except KeyboardInterrupt:
        report.interrupted = True
    return report


def replay(backend: Any, case: Case | Path | str, *, real_time: bool = False, log: Path | None = None) -> Finding:
    """Run one case once. The result has no violations if all invariants hold.

    * backend, log: as for ``fuzz``.
    * case: a ``Case``, or the path of a saved finding.
    * real_time: use the real clocks instead of controlling them.

    Raises BadInput if the file is invalid or the backend cannot be imported.
    """
    (finding,) = replay_all(backend, [case], real_time=real_time, log=log)
    return finding


def replay_all(
    backend: Any, cases: list[Case | Path | str], *, real_time: bool = False, log: Path | None = None
) -> Iterator[Finding]:
    """``replay`` for several cases, with one import of the backend."""
    driver, read = driver_of(backend), [each if isinstance(each, Case) else read_case(Path(each)) for each in cases]

    def run() -> Iterator[Finding]:
        _prepared(driver, real_time)
        return (finding_of(driver, case, play(driver, case, real_time=real_time)) for case in read)

    return isolated(run, log)


def _prepared(driver: type[Cluster], real_time: bool = False) -> type[Cluster]:
    try:
        driver.prepare()
    except BadInput:
        raise
    except Exception as error:
        raise BadInput(f"the backend cannot be imported: {type(error).__name__}: {error}{_hint(error)}") from None
    if not real_time:
        clock.install()
    prepare_to_fork()
    return driver


def _hint(error: Exception) -> str:
    """What to do about an error in the backend's import, or else where it was raised."""
    if isinstance(error, ImportError) and (error.name or "").partition(".")[0] in ("sglang", "torch"):
        return "; run this in SGLang's environment"
    frames = [each for each in traceback.extract_tb(error.__traceback__) if not each.filename.startswith("<")]
    return f" ({frames[-1].filename}:{frames[-1].lineno})"
