"""One default search whose budget is CPU time, so that a busy machine changes little."""

import contextlib
import time
from typing import NamedTuple

from kvpoll.fuzzing.findings.finding import Finding
from kvpoll.fuzzing.playing.runner import cpu_s, prepare
from kvpoll.fuzzing.searching.budget import Budget
from kvpoll.fuzzing.searching.search import Search
from kvpoll.fuzzing.searching.updates import Follower, updates_of
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.targets import driver_of

BUDGET_S = 300


class Progress(NamedTuple):
    """cpu_s: with all imports. reported: the new cases that `kvpoll fuzz` would print and save."""

    cpu_s: int
    cases: int
    swept: int
    reported: list[Finding]


def search(backend, seed):
    """Yield the progress after each case, until the budget is used or the caller stops."""
    driver = driver_of(backend)
    own_import_s = cpu_s()
    budget = Budget(seconds=BUDGET_S - own_import_s, is_cpu_time=True)

    def run():
        prepare(driver)
        return updates_of(Search(driver, budget, time.monotonic(), seed), driver)

    follower = Follower()
    shown_s = 0
    with contextlib.closing(isolated(run)) as updates:
        for update in updates:
            reported = [*update.new_sightings, *follower.apply(update)]
            report = follower.report
            used_s = round(own_import_s + report.cpu_s)
            swept = sum(stage.played for stage in report.sweep)
            if used_s > BUDGET_S:
                return
            if used_s >= shown_s + 20:
                shown_s = used_s
                print(
                    f"  {used_s} CPU s: {report.cases} cases, {swept} of the sweep, "
                    f"{len(report.sightings)} sightings, {report.shrinking_cpu_s:.0f} s of shrinking",
                    flush=True,
                )
            yield Progress(used_s, report.cases, swept, reported)
