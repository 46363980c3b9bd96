"""Runs checks in forked processes: once unchanged, to see which mutants each reaches, and then
against a mutant.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import multiprocessing
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import accumulate
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tools.mutation.switches import Switches

Check = Callable[[], str]
"""A simulation, an exploration or a test. It returns what is wrong, or ""."""

WALL_S = 180
BLOCKED = "blocked"
"""A check that takes longer is blocked. A busy machine can cause that, so only a limit of CPU time
proves a hang.
"""

HANGS_MAX = 3

INVARIANT_IDS = re.compile(r"([SLRO]\d+(, |$))*")
"""A check with only such problems on the unchanged code still counts for all other invariants."""

BATCH, DIVERSE, CHEAP_S = 20, 40, 0.05
"""How many checks share a process, how many are chosen by the code they reach, and below which
costs count as equal.
"""


class Baseline(NamedTuple):
    """A check on the unchanged code: what is wrong, its CPU time, and the mutants that it reaches
    as a bit set.
    """

    problem: str
    cpu_s: float
    reached: int


def _forked(results: Callable[[], Iterator[Any]], if_blocked: Any) -> Iterator[Any]:
    """Yield what a generator yields in a child process, until that ends, dies or blocks."""
    reader, writer = multiprocessing.Pipe(duplex=False)
    if not (child := os.fork()):
        try:
            os.setpgid(0, 0)
            for stream in (1, 2):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream)
            for result in results():
                writer.send(result)
        finally:
            os._exit(0)
    writer.close()
    try:
        with reader, contextlib.suppress(EOFError):
            while reader.poll(WALL_S):
                yield reader.recv()
            yield if_blocked
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)


def _problem_of(check: Check, cpu_s: float) -> str:
    signal.setitimer(signal.ITIMER_PROF, cpu_s)  # its signal ends the process
    try:
        return check()
    except Exception as error:
        return f"crash ({type(error).__name__})"


def _beyond(problem: str, unchanged: str) -> str:
    """Return the part of a problem that the unchanged code does not have."""
    if not INVARIANT_IDS.fullmatch(unchanged):
        return ""
    return ", ".join(part for part in problem.split(", ") if part not in unchanged.split(", "))


def baselines(switches: Switches, checks: Sequence[Check]) -> Iterator[Baseline]:
    """Run checks unchanged. A few share a process, since a fork costs as much as a small
    simulation.
    """

    def measured(batch: Sequence[Check]) -> Iterator[Baseline]:
        for check in batch:
            switches.reached.clear()
            began_s, problem = time.process_time(), _problem_of(check, WALL_S)
            reached = sum(1 << each for each in list(switches.reached))
            yield Baseline(problem, time.process_time() - began_s + 1e-3, reached)

    done, hang = 0, Baseline("hang", WALL_S, 0)
    while done < len(checks):
        results = list(_forked(partial(measured, checks[done : done + BATCH]), hang)) or [hang]
        done += len(results)
        yield from results


def stored_baselines(
    switches: Switches, checks: Mapping[str, Check], folder: Path
) -> dict[str, Baseline]:
    """Return the baselines of the checks that can catch a mutant (``INVARIANT_IDS``).

    They only select checks, so they are kept in ``folder`` until the list of mutants changes.
    """
    names = [mutant.name for mutant in switches.mutants.values()]
    digest = hashlib.sha256(repr(names).encode()).hexdigest()
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / f"reach-{digest[:12]}.jsonl").open("a+", buffering=1) as store:
        store.seek(0)
        known = {
            name: Baseline(problem, cpu_s, int(bits, 16))
            for name, problem, cpu_s, bits in map(json.loads, store)
        }
        new = [name for name in checks if name not in known]
        for done, result in enumerate(baselines(switches, [checks[name] for name in new])):
            name = new[done]
            print(f"unchanged code: check {done + 1} of {len(new)}", end="\r", file=sys.stderr)
            if not INVARIANT_IDS.fullmatch(result.problem):
                print(f"left out, as it fails unchanged: {name}: {result.problem}", flush=True)
            else:
                known[name] = result
                row = [name, result.problem, result.cpu_s, hex(result.reached)]
                print(json.dumps(row), file=store)
    print(file=sys.stderr)
    return {name: known[name] for name in checks if name in known}


def chosen(mutant: int, baselines: Mapping[str, Baseline], budget_s: float) -> list[str]:
    """The usable checks that reach a mutant, up to a CPU budget.

    First come those that reach most new code for their time. The others follow by their cost, with
    the variants of one case (equal names before the first comma) ever later, because they have the
    same expectations.
    """
    left = {
        name: each
        for name, each in baselines.items()
        if each.reached >> mutant & 1 and INVARIANT_IDS.fullmatch(each.problem)
    }
    names, covered = [], 0
    queue = sorted((-each.reached.bit_count() / each.cpu_s, name) for name, each in left.items())
    while queue and len(names) < DIVERSE:  # a gain only falls, so it is updated when it comes first
        before, name = heappop(queue)
        gain = -(left[name].reached & ~covered).bit_count() / left[name].cpu_s
        if gain == before:
            names.append(name)
            covered |= left.pop(name).reached
        elif gain:
            heappush(queue, (gain, name))
    variants, costs = Counter[str](), {}
    for name in Random(mutant).sample(sorted(left), len(left)):
        variants[case := re.split(",| as ", name)[0]] += 1
        costs[name] = variants[case] * max(left[name].cpu_s, CHEAP_S)
    names += sorted(costs, key=costs.get)
    spent = accumulate((baselines[name].cpu_s for name in names), initial=0.0)
    return [name for name, before_s in zip(names, spent, strict=False) if before_s < budget_s]


def first_catch(
    switches: Switches,
    mutant: int,
    checks: Mapping[str, tuple[Check, Baseline]],
    counts_hangs: bool = True,
) -> str:
    """The first of these checks that fails with a mutant, as "check: problem"; or "" if the mutant
    survives.

    A failure counts only if the check also fails alone, and not so without the mutant. Alone
    it gets more time, since it may have to import what others had imported for its baseline.

    Without ``counts_hangs``, a run that never ends is no catch, and a few of them end the search.
    """

    def problems(names: list[str], active: int | None) -> Iterator[str]:
        def run() -> Iterator[str]:
            switches.active = active
            for check, unchanged in map(checks.get, names):
                problem = _problem_of(check, (20 if len(names) == 1 else 3) + 10 * unchanged.cpu_s)
                if problem := _beyond(problem, unchanged.problem):
                    yield problem
                    return
                yield ""

        yield from _forked(run, BLOCKED)
        yield "hang"

    no_catch = ("", BLOCKED) if counts_hangs else ("", BLOCKED, "hang")
    left = list(checks)
    hangs = 0
    while left and hangs < HANGS_MAX:
        results = zip(left, problems(left, mutant), strict=False)
        name, problem = next((result for result in results if result[1]), ("", ""))
        if not name:
            break
        if problem == "hang" and not counts_hangs:
            hangs += 1
        elif len(left) > 1:
            problem = next(problems([name], mutant))
        if problem not in no_catch and (problem := _beyond(problem, next(problems([name], None)))):
            return f"{name}: {problem}"
        left = left[left.index(name) + 1 :]
    return ""
