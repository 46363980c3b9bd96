"""Searches the SGLang release on the import path for races, and stores the time to find each in
reports/upstream/.

    upstream_search.py FIRST_SEED LAST_SEED RACE...

The races must have the same release and backend, because one search serves all of them.
"""

import json
import sys
import time
from importlib.metadata import version
from pathlib import Path

import msgspec
from upstream_races import RACES

from kvpoll.fuzzing.playing import runner
from kvpoll.fuzzing.system import namespace
from kvpoll.fuzzing.targets import driver_of
from kvpoll.testing import fuzz

FOLDER = Path(__file__).parents[2] / "reports" / "upstream"
BUDGET_S, PATIENCE = 300, 10
"""On a busy machine a search goes on until it has also had this much CPU time."""


def stored(number):
    path = FOLDER / f"{number}.json"
    return json.loads(path.read_text()) if path.exists() else {"searches": {}}


def store(number, results):
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{number}.json").write_text(json.dumps(results, indent=1) + "\n")


def driver(race):
    return driver_of(race.backend, race.is_in_scheduler)


def search(numbers, seeds):
    """Yields a line for each result. The seeds share one import of SGLang, whose time is added to
    each.
    """
    race, began = RACES[numbers[0]], time.monotonic()
    assert version("sglang") == race.present, (
        f"SGLang {version('sglang')} is on the path, not {race.present}"
    )
    tested = driver(race)
    if race.is_in_scheduler:
        runner.prepare(tested)
    import_s, import_cpu_s = time.monotonic() - began, runner.cpu_s()

    def stop_when_spent(report):
        if import_cpu_s + report.cpu_s > BUDGET_S:
            raise KeyboardInterrupt  # ends the search, and keeps its report

    for seed in seeds:
        found = {}

        def has_all(finding, found=found):
            found |= {
                each: finding
                for each in numbers
                if each not in found and RACES[each].is_shown_by(finding)
            }
            return len(found) == len(numbers)

        report = fuzz(
            tested, budget_s=BUDGET_S * PATIENCE, seed=seed, until=has_all, progress=stop_when_spent
        )
        for number in numbers:
            finding, results = found.get(number), stored(number)
            wall_s, cpu_s = (
                (finding.found_s, finding.found_cpu_s)
                if finding
                else (report.elapsed_s, report.cpu_s)
            )
            results["searches"][str(seed)] = result = {
                "kvpoll": version("kvpoll"),
                "wall_s": round(import_s + wall_s),
                "cpu_s": round(import_cpu_s + cpu_s),
                "case": finding and msgspec.json.encode(finding.case).decode(),
            }
            store(number, results)
            yield f"#{number}, seed {seed}: {'found' if finding else 'not found'} after {result['cpu_s']} CPU s"


if __name__ == "__main__":
    first, last, *wanted = sys.argv[1:]
    for line in namespace.isolated(lambda: search(wanted, range(int(first), int(last) + 1))):
        print(line, flush=True)
