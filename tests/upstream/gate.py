"""Measures whether a file of known findings hides regressions, and whether it reports known causes
as new.

Run it in the engine's environment. reports/fuzz-gate.md has the method and the results.
"""

from __future__ import annotations

import argparse
import itertools
import json
import math
import random
import time
from collections import Counter
from pathlib import Path

from planting import SITES_MAX, Planter

from kvpoll.fuzzing.case import Case, Request, deployment, late_starts
from kvpoll.fuzzing.findings.causes import causes_of
from kvpoll.fuzzing.findings.known import add_known, describe_entry, digest, load_known
from kvpoll.fuzzing.generation.generator import generate
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.searching.search import Search
from kvpoll.fuzzing.searching.worker import Worker
from kvpoll.fuzzing.system import namespace
from kvpoll.fuzzing.system.forks import Child
from kvpoll.fuzzing.targets import driver_of
from kvpoll.spec.source import BadInput

FILES = {
    "NixlConnector": r"/v1/nixl/.*(worker|scheduler)\.py",
    "mooncake": r"/disaggregation/(mooncake|common)/conn\.py",
}
TRIES = 6
"""A regression that causes no new violation in so many of the cases that reach its line counts as
harmless.
"""


def searched(driver, seed, cases, path):
    """Yields the progress of one search, and returns its report. Its processes end with it."""

    def serve(_):
        shown_s = 0.0
        for report in Search(
            driver, seed, time.monotonic(), math.inf, cases, known=load_known(path)
        ):
            if report.elapsed_s > shown_s + 60:
                shown_s = report.elapsed_s
                yield f"  ... {report.cases} of {cases} cases, {report.runs} runs, {report.cpu_s:.0f} s of CPU"
        yield report

    child = Child(serve)
    try:
        while isinstance(answer := child.receive(), str):
            yield answer
        return answer
    finally:
        child.close()


def other_seeds(driver, seeds, cases, path):
    """A new finding with the rule, side and code of an entry may be a known cause. Its steps are
    printed to decide.
    """
    entries = load_known(path).known
    for seed in seeds:
        report = yield from searched(driver, seed, cases, path)
        yield f"seed {seed}: {report.cases} cases, {report.known} known violations, {len(report.findings)} new findings"
        for number, finding in enumerate(report.findings):
            finding.save(path.with_name(f"{path.stem}-{seed}-{number}.jsonl"))
            for entry in dict.fromkeys(each.entry() for each in finding.causes if not each.follows):
                if not any(each.covers(entry) for each in entries):
                    kind = (
                        "like an entry"
                        if any(each.is_same(entry) for each in entries)
                        else "unlike all entries"
                    )
                    yield f"  {kind}: {describe_entry(entry)}"
            yield "      " + repr(finding).partition("\n  logged")[0].replace("\n", "\n      ")


def verdict(worker, known, case, run):
    """How a search treats one run. It shrinks only where that could change the outcome."""
    search = Search(worker._driver, 0, 0, math.inf, 0, known=known, coverage=False)
    search._examine(case, run)
    for (suspect,) in search._suspects.values():
        if any(each.is_same(suspect.cause) for each in known.known):
            suspect = worker._shrink(suspect, [], known).value
        if not search._is_explained(suspect):
            return "no entry fits"
    return (
        "the case used to hold"
        if any(list(worker._confirm(each)) for each in search._worsened)
        else "HIDDEN"
    )


def regressions(driver, planter, first, count, seed, path):
    """Half of the lines are drawn from those that a plain request runs, and half from
    the others.
    """
    worker, known, draw = Worker(driver, math.inf), load_known(path), random.Random(seed)
    later = itertools.islice(generate(seed, driver), len(known.cases))
    cases = list(itertools.islice(later, first))
    worker._runner, symptoms = Runner(driver), {}

    def reached(case):
        worker._runner.play(deployment(case), False, 0)  # the start of a cluster stays unchanged
        planter.reached[:] = bytes(SITES_MAX)
        symptoms[case] = set(causes_of(case, worker._play(case)))
        return {site for site in range(len(planter.sites)) if planter.reached[site]}

    plain = reached(Case(steps=(Request(tokens=40),)))
    lines = {
        case: reached(case)
        for case in cases
        if digest(driver.title, case) in known.cases and not late_starts(case)
    }
    rare = set().union(*lines.values()) - plain
    chosen = [
        site
        for pool in (plain, rare)
        for site in draw.sample(sorted(pool), min(len(pool), count // 2))
    ]
    reaching = {site: [case for case in lines if site in lines[case]] for site in chosen}
    tried = {site: draw.sample(cases, min(TRIES, len(cases))) for site, cases in reaching.items()}
    verdicts = {}
    # a search would run all cases, so those that are still hidden get them
    for is_second_round in (False, True):
        for case in lines:
            for site in chosen:
                is_due = (
                    verdicts.get(site) == "HIDDEN" and case in reaching[site]
                    if is_second_round
                    else case in tried[site]
                )
                if is_due and verdicts.get(site) != "no entry fits":
                    found = _planted(worker, planter, site, known, case, symptoms[case])
                    if (
                        found
                        and found != verdicts.get(site)
                        and (found != "HIDDEN" or site not in verdicts)
                    ):
                        verdicts[site] = found
                        yield f"{planter.sites[site]}: {found}" + " so far" * (found == "HIDDEN")
    rest = list(later)
    for site in [site for site, found in verdicts.items() if found == "HIDDEN"]:
        verdicts[site] = in_any(worker, planter, site, known, rest)
        yield f"{planter.sites[site]}, in the file's other cases: {verdicts[site]}"
    yield from (
        f"HIDDEN: {planter.sites[site]}" for site, found in verdicts.items() if found == "HIDDEN"
    )
    yield f"{len(chosen)} regressions, {len(verdicts)} with a new violation: {json.dumps(Counter(verdicts.values()))}"


def in_any(worker, planter, site, known, cases):
    """The first verdict by which one of these cases reports a regression that it does not report
    without it.
    """
    for case in cases:
        if digest(worker._driver.title, case) in known.cases and not late_starts(case):
            found = _planted(worker, planter, site, known, case, set())
            if (
                found not in (None, "HIDDEN")
                and verdict(worker, known, case, worker._play(case)) == "HIDDEN"
            ):
                return found
    return "HIDDEN"


def _planted(worker, planter, site, known, case, before):
    """The verdict on one case with one regression, or None if it has no new violation."""
    templates = worker._runner._templates
    if deployment(case) not in templates:
        worker._runner.play(deployment(case), False, 0)
    unchanged, planter.active[site] = set(templates), 1
    try:
        run = worker._play(case)
        return verdict(worker, known, case, run) if causes_of(case, run).keys() - before else None
    except BadInput:
        return None
    finally:
        planter.active[site] = 0
        for key in templates.keys() - unchanged:
            templates.pop(key)[0].close()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("backend", choices=FILES)
    parser.add_argument("known", type=Path, help="the file of known findings to write")
    parser.add_argument(
        "--seed", type=int, default=100, help="of that file; the next ones are the new seeds"
    )
    parser.add_argument("--cases", type=int, default=500, help="for that file; 0 keeps it")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--seed-cases", type=int, default=100)
    parser.add_argument("--regressions", type=int, default=60)
    parser.add_argument(
        "--regression-cases", type=int, default=80, help="the first so many of the file's cases"
    )
    given = parser.parse_args()

    def measure():
        planter, path = Planter(FILES[given.backend]), given.known.resolve()
        prepare(driver := driver_of(given.backend))
        if given.cases:
            path.parent.mkdir(exist_ok=True)
            path.unlink(missing_ok=True)
            add_known(path, [])
            yield f"{driver.title}: searching {given.cases} cases, which takes some minutes"
            report = yield from searched(driver, given.seed, given.cases, path)
            add_known(
                path, [cause for each in report.findings for cause in each.causes], report.outcomes
            )
        yield from map(describe_entry, load_known(path).known)
        yield from other_seeds(
            driver, range(given.seed + 1, given.seed + 1 + given.seeds), given.seed_cases, path
        )
        if given.regressions:
            yield from regressions(
                driver, planter, given.regression_cases, given.regressions, given.seed, path
            )

    for line in namespace.isolated(measure):
        print(line, flush=True)


if __name__ == "__main__":
    main()
