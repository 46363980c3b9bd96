"""Measures whether the sweep, with a file of known findings, reports planted regressions.

Run it in the engine's environment. reports/results/fuzz.md has the method and the results.
"""

from __future__ import annotations

import argparse
import math
import random
from collections import Counter
from pathlib import Path

from tools.upstream.planting import SITES_MAX, Planter

from kvpoll.fuzzing.case import deployment, late_starts
from kvpoll.fuzzing.findings.causes import causes_of
from kvpoll.fuzzing.findings.known import load_known
from kvpoll.fuzzing.generation.sweep import Sweep
from kvpoll.fuzzing.playing.runner import Runner, prepare
from kvpoll.fuzzing.searching.report import Report
from kvpoll.fuzzing.searching.tasks import Shrink, Shrunk
from kvpoll.fuzzing.searching.triage import Triage
from kvpoll.fuzzing.searching.worker import Worker
from kvpoll.fuzzing.system import namespace
from kvpoll.fuzzing.targets import driver_of
from kvpoll.spec.source import BadInput

FILES = {
    "NixlConnector": r"/v1/nixl/.*(worker|scheduler)\.py",
    "mooncake": r"/disaggregation/(mooncake|common)/conn\.py",
}
TRIES = 6
"""A regression that causes no new violation in so many cases that reach it counts as harmless."""


class Gate:
    """A connector in which regressions can be switched on, and the first cases of its sweep."""

    def __init__(self, backend, known, count):
        self.planter = Planter(FILES[backend])
        self.known = known
        self.driver = driver_of(backend)
        prepare(self.driver)
        self.runner = Runner(self.driver)
        self.worker = Worker(self.driver, self.runner)
        stages = Sweep(self.driver, self.worker.start().healthy).stages
        cases = [case for stage in stages for case in stage.cases if not late_starts(case)]
        # What each case shows and reaches without a regression.
        self.symptoms = {}
        self.sites = {}
        for case in cases[:count]:
            self._start_unchanged(case)
            self.planter.reached[:] = bytes(SITES_MAX)
            self.symptoms[case] = set(causes_of(case, self.runner.play(case, is_traced=False)))
            self.sites[case] = {site for site, hit in enumerate(self.planter.reached[:]) if hit}

    def verdict(self, site, rng):
        """Return how the gate treats one regression."""
        reaching = [case for case, sites in self.sites.items() if site in sites]
        result = "harmless"
        for tried, case in enumerate(rng.sample(reaching, len(reaching))):
            # The gate runs all cases, so a regression that one has hidden gets the others too.
            if result == "HIDDEN" or (result == "harmless" and tried < TRIES):
                result = self._planted(site, case) or result
        return result

    def _start_unchanged(self, case):
        self.runner.play(deployment(case), is_traced=False, end_t=0)

    def _planted(self, site, case):
        """Return the verdict on one case with one regression, or None if nothing new is violated."""
        self._start_unchanged(case)
        templates = self.runner._templates
        unchanged = set(templates)
        self.planter.active[site] = 1
        try:
            run = self.runner.play(case, is_traced=False)
            is_worse = causes_of(case, run).keys() - self.symptoms[case]
            return self._triage(case, run) if is_worse else None
        except BadInput:
            return None
        finally:
            self.planter.active[site] = 0
            for base in templates.keys() - unchanged:
                templates.pop(base).process.close()

    def _triage(self, case, run):
        """Treat one run as a search does, but shrink only where an entry might then fit."""
        report = Report()
        triage = Triage(self.driver, report, self.known)
        triage.examine(case, run)
        while not report.findings and (task := triage.next_task(self.worker, math.inf)):
            may_fit = any(entry.is_same(task.suspect.cause) for entry in self.known.known)
            if isinstance(task, Shrink) and not may_fit:
                return "no entry fits"
            for result in self.worker.perform(task):
                if not isinstance(result, Shrunk):
                    return "the case used to hold"
                triage.add_shrunk(self.worker, result)
        return "no entry fits" if report.findings else "HIDDEN"


def measure(given):
    """Draw half of the lines from those that plain requests run, and half from the others."""
    gate = Gate(given.backend, load_known(given.known), given.cases)
    rng = random.Random(given.seed)
    plain, *others = gate.sites.values()
    verdicts = Counter()
    for sites in (plain, set().union(*others) - plain):
        for site in rng.sample(sorted(sites), min(len(sites), given.regressions // 2)):
            verdict = gate.verdict(site, rng)
            verdicts[verdict] += 1
            yield f"{gate.planter.sites[site]}: {verdict}"
    yield str(dict(verdicts))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("backend", choices=FILES)
    parser.add_argument("known", type=Path, help="the file that `kvpoll fuzz --sweep` has written")
    parser.add_argument("--seed", type=int, default=100, help="selects the regressions")
    parser.add_argument("--regressions", type=int, default=30)
    parser.add_argument("--cases", type=int, default=80, help="the first so many of the sweep")
    given = parser.parse_args()
    for line in namespace.isolated(lambda: measure(given)):
        print(line, flush=True)


if __name__ == "__main__":
    main()
