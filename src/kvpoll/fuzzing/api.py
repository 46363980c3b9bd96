"""``fuzz``, ``replay``, ``compare``, and the names that declare your own code (docs/fuzz.md)."""

from __future__ import annotations

import contextlib
import json
import math
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args

import msgspec

from kvpoll.fuzzing.case import Case as Case
from kvpoll.fuzzing.case import Node as Node
from kvpoll.fuzzing.case import Topology as Topology
from kvpoll.fuzzing.checks.memory import Memory as Memory
from kvpoll.fuzzing.comparing import session
from kvpoll.fuzzing.comparing.result import Comparison as Comparison
from kvpoll.fuzzing.comparing.result import Difference as Difference
from kvpoll.fuzzing.findings.finding import Finding as Finding
from kvpoll.fuzzing.findings.finding import checked_in as checked_in
from kvpoll.fuzzing.findings.finding import finding_of, read_case
from kvpoll.fuzzing.findings.known import load_known
from kvpoll.fuzzing.findings.replayed import Replayed as Replayed
from kvpoll.fuzzing.given import Given, given_of
from kvpoll.fuzzing.guidance.corpus_file import load_corpus, save_corpus
from kvpoll.fuzzing.libraries.fabric import Port as Port
from kvpoll.fuzzing.libraries.fabric import Transfer as Transfer
from kvpoll.fuzzing.named import Named
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.playing.cluster import Job as Job
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster as EngineCluster
from kvpoll.fuzzing.playing.own_engine import OwnEngine as OwnEngine
from kvpoll.fuzzing.playing.own_engine import Server as Server
from kvpoll.fuzzing.playing.refusals import Explainer
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.fuzzing.searching.budget import Budget, SweepMode
from kvpoll.fuzzing.searching.report import Report as Report
from kvpoll.fuzzing.searching.report import SweptStage as SweptStage
from kvpoll.fuzzing.searching.search import Search
from kvpoll.fuzzing.searching.updates import Follower, Update, updates_of
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.targets import configured as configured
from kvpoll.fuzzing.targets import driver_of as driver_of
from kvpoll.fuzzing.targets import is_connector
from kvpoll.fuzzing.targets import schedulers_over as schedulers_over
from kvpoll.fuzzing.targets import vllm_connector as vllm_connector
from kvpoll.fuzzing.targets import without_schedulers as without_schedulers
from kvpoll.fuzzing.vllm.declaration import Cache as Cache
from kvpoll.fuzzing.vllm.declaration import Call as Call
from kvpoll.fuzzing.vllm.declaration import Connector as Connector
from kvpoll.fuzzing.vllm.declaration import Proxy as Proxy
from kvpoll.fuzzing.vllm.declaration import Site as Site
from kvpoll.spec.source import BadInput

JOBS_MAX: Final = 256
COMPARISON_CPU_S: Final = 300.0


def _check_counts(jobs: int, cases: int | None) -> None:
    if not 1 <= jobs <= JOBS_MAX:
        raise BadInput(f"jobs must be from 1 to {JOBS_MAX}, not {jobs}")
    if cases is not None and cases < 1:
        raise BadInput(f"cases must be at least 1, not {cases}")


def _sweep_mode(sweep: SweepMode | None, has_corpus: bool) -> SweepMode:
    if sweep is None:
        return "skip" if has_corpus else "first"
    if sweep not in get_args(SweepMode):
        raise BadInput(f'sweep must be "first", "only" or "skip", not {sweep!r}')
    if sweep == "only" and has_corpus:
        raise BadInput("the sweep mutates no cases; leave out the corpus")
    return sweep


def fuzz(
    backend: Any,
    *,
    budget_s: float = 60.0,
    seed: int = 0,
    until: Callable[[Finding], bool] | None = None,
    progress: Callable[[Report], None] | None = None,
    log: Path | None = None,
    cases: int | None = None,
    jobs: int = 1,
    known: Path | str | None = None,
    corpus: Path | str | None = None,
    coverage: bool = True,
    sweep: SweepMode | None = None,
) -> Report:
    """Search a backend for violations of the invariants, in a network namespace of its own.

    * backend: what to test; see the table.
    * budget_s: no run starts after this many seconds.
    * seed: selects the random cases.
    * until: stop at the first finding, or variant of a finding, for which this returns true.
    * progress: called with the report after each case, and once a second during a long step.
    * log: the file for the backend's output.
    * cases: instead of the budget, run this many cases, and shrink all that they find.
    * jobs: the number of processes that run cases.
    * known: a file of known findings, which are counted but not reported.
    * corpus: also mutate the cases that reach new branches, and keep them in this file. It is
      created if it is missing.
    * coverage: False turns off the measurement of branch coverage.
    * sweep: when to run the sweep, a fixed list of small cases. "first" runs it before the random
      cases, and is the default without a corpus. "only" runs nothing else and ignores ``budget_s``;
      ``cases`` can limit it. "skip" leaves it out.

    | To test | ``backend`` |
    |---|---|
    | A vLLM connector | Its name, or its ``--kv-transfer-config`` as text or a dictionary |
    | A vLLM connector that you have declared | A subclass of ``Connector`` |
    | A bundled SGLang backend | "mooncake", "nixl" or "kvpoll" |
    | Your own SGLang backend | A ``BackendClasses``, or a subclass of ``BackendConformance`` |
    | Your own flags or engine | A driver, such as ``configured`` returns |

    Ctrl-C ends the search and returns its report, with the violations that were not shrunk yet.
    Raises BadInput if the backend cannot be imported, if it transfers no KV, or if no case has run.
    """
    _check_counts(jobs, cases)
    began = time.monotonic()
    driver = driver_of(backend)
    budget = Budget(
        seconds=budget_s if cases is None and sweep != "only" else math.inf,
        cases=cases or math.inf,
        sweep=_sweep_mode(sweep, has_corpus=bool(corpus)),
        shrinks_early=until is not None,
    )
    causes = None if known is None else load_known(Path(known))
    stored = load_corpus(Path(corpus)) if corpus else None

    def search() -> Iterator[Update]:
        prepare(driver)
        kept = stored.cases_for(driver.title, Path(corpus)) if stored and corpus else None
        return updates_of(Search(driver, budget, began, seed, jobs, causes, coverage, kept), driver)

    report = _follow(search, began, until, progress, log)
    if corpus and report.corpus:
        save_corpus(Path(corpus), report.tested, report.corpus)
    return report


def _follow(
    search: Callable[[], Iterator[Update]],
    began: float,
    until: Callable[[Finding], bool] | None,
    progress: Callable[[Report], None] | None,
    log: Path | None,
) -> Report:
    """Run a search in its namespace, and keep a copy of its report in this process."""
    follower = Follower()

    def tick() -> None:
        if progress:
            progress(replace(follower.report, elapsed_s=time.monotonic() - began))

    try:
        with contextlib.closing(isolated(search, log, tick)) as updates:
            for update in updates:
                new = follower.apply(update)
                if progress:
                    progress(follower.report)
                if until and any(map(until, new)):
                    break
    except KeyboardInterrupt:
        follower.interrupt()
    return follower.report


def replay(
    backend: Any, case: Case | Path | str, *, real_time: bool = False, log: Path | None = None
) -> Replayed:
    """Run one case once. The result is true if its faults fired, and all invariants held.

    * backend, log: as for ``fuzz``.
    * case: a ``Case``, or the path of a saved finding. A finding that was made without SGLang's
      schedulers is replayed without them.
    * real_time: use the real clock and the real transfer library.

    Raises BadInput if the file is invalid or the backend cannot be imported.
    """
    (finding,) = replay_all(backend, [case], real_time=real_time, log=log)
    return finding


def replay_all(
    backend: Any,
    cases: list[Case | Path | str],
    *,
    real_time: bool = False,
    log: Path | None = None,
) -> Iterator[Replayed]:
    """``replay`` for several cases, with one import of the backend."""
    read = [each if isinstance(each, Case) else read_case(Path(each)) for each in cases]
    checked = [[] if isinstance(each, Case) else checked_in(Path(each)) for each in cases]
    driver = _driver_for(backend, cases)
    read = [
        _configure(case, source, driver.given) for case, source in zip(read, cases, strict=True)
    ]

    def run() -> Iterator[Replayed]:
        prepare(driver, real_time)
        runner = Runner(driver, real_time, cases=len(read))
        for case, checked_before in zip(read, checked, strict=True):
            try:
                played = runner.play(case)
            except BadInput as error:
                raise Explainer(driver, runner.refusal).explain(case, Refusal.of(error)) from None
            yield Replayed(**vars(finding_of(driver, case, played)), checked_before=checked_before)

    return isolated(run, log)


def compare(
    backend: str | Mapping[str, Any],
    against: Path | str,
    *,
    case: Case | Path | str | None = None,
    budget_s: float = COMPARISON_CPU_S,
    cases: int | None = None,
    progress: Callable[[Comparison], object] | None = None,
    log: Path | None = None,
    **settings: Any,
) -> Comparison:
    """Play the same cases on the code that this environment imports, and on an older tree.

    The result is true if the changed code was reached, and no violation is new.

    * backend: as on the command line, because each tree imports it anew: a name, a
      ``--kv-transfer-config``, "MODULE:NAME" or "FILE.py:NAME".
    * against: the folder that has the old packages, or the root of their checkout.
    * case: play only this ``Case`` or saved file.
    * budget_s: no case starts after so many CPU seconds, including both imports. Shrinking follows.
      ``math.inf`` plays all cases.
    * cases: instead of the budget, play this many.
    * progress: called with the result so far after each case. If it returns true, no case follows.
    * log: the file for the output of both trees.
    * settings: ``decode``, ``schedulers``, ``flags``, ``prefill_flags``, ``decode_flags`` and
      ``fields``, like the command's options.

    Ctrl-C ends the comparison, and returns a result without a verdict.
    Raises BadInput if a tree cannot be imported or serves no request, or if the folder has nothing
    that the backend loads.
    """
    _check_counts(1, cases)
    named = _named(backend, settings)
    if case is not None:
        given = given_of(named.flags, named.prefill_flags, named.decode_flags, named.fields)
        case = _configure(case if isinstance(case, Case) else read_case(Path(case)), case, given)
    limits = session.Limits(cases=cases) if cases else session.Limits(cpu_s=budget_s)
    with session.started(named, Path(against), log, only=case) as comparison:
        try:
            if case is None:
                comparison.search(limits, progress or (lambda _: None))
                comparison.shrink(limits)
            else:
                comparison.replay(case)
        except KeyboardInterrupt:
            comparison.result.interrupted = True
        return comparison.conclude()


def _named(backend: object, settings: Mapping[str, Any]) -> Named:
    """Return the arguments of ``compare`` as a command line would have them."""
    if not isinstance(backend, str | Mapping):
        raise BadInput(f'each tree has to import {backend!r} itself; name it as "MODULE:NAME"')
    texts: dict[str, Any] = {}
    for name, value in {"backend": backend, **settings}.items():
        if name not in Named._fields:
            raise TypeError(f"compare() got an unexpected keyword argument {name!r}")
        if isinstance(value, Mapping):
            value = json.dumps(dict(value))
        texts[name] = shlex.join(map(str, value)) if isinstance(value, list | tuple) else value
    return Named(**texts)


def _configure(case: Case, source: Case | Path | str, given: Given) -> Case:
    """Replace a case's saved flags and fields with the caller's.

    A file alone must not make an engine load code.
    """
    if given != Given():
        return msgspec.structs.replace(case, given=given)
    if not isinstance(source, Case) and (name := case.given.unsafe()):
        again = shlex.join(case.given.arguments())
        raise BadInput(
            f"{source}: its {name} could name code or a file; if you trust it, add {again}"
        )
    return case


def _driver_for(backend: Any, cases: list[Case | Path | str]) -> type[Cluster]:
    """Return the driver with which the files were saved, if they agree."""
    modes = {_was_under_schedulers(case) for case in cases}
    if len(modes) != 1 or is_connector(backend):
        return driver_of(backend)
    return driver_of(backend, schedulers=modes.pop())


def _was_under_schedulers(case: Case | Path | str) -> bool | None:
    """Return whether a case was saved under SGLang's schedulers, or None if that is unknown.

    A file shows it by its invariants: only the schedulers have collectives (S7).
    """
    if isinstance(case, Case):
        return None
    checked = checked_in(Path(case))
    if "S7" in checked:
        return True
    return False if "S3" in checked else None
