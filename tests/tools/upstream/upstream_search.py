"""Searches the SGLang release on the import path for races, and stores the time to find each in
reports/results/upstream/.

    upstream_search.py SEED RACE...

The races must have the same release and backend, because one search serves all of them.
"""

import json
import sys
from importlib.metadata import version
from pathlib import Path

import msgspec
from tools.upstream import measured_search
from tools.upstream.upstream_races import RACES

from kvpoll.spec import RELEASE

FOLDER = Path(__file__).parents[3] / "reports" / "results" / "upstream"


def stored(number):
    path = FOLDER / f"{number}.json"
    return json.loads(path.read_text()) if path.exists() else {"searches": {}}


def store(number, results):
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / f"{number}.json").write_text(json.dumps(results, indent=1) + "\n")


def search(numbers, seed):
    """Run one default search, until it has reported all of these races."""
    race = RACES[numbers[0]]
    if version("sglang") != race.present:
        sys.exit(f"SGLang {version('sglang')} is on the path, not {race.present}")
    found = {}
    for progress in measured_search.search(race.backend, seed):
        for number in set(numbers) - found.keys():
            if finding := next(filter(RACES[number].is_shown_by, progress.reported), None):
                found[number] = progress, msgspec.json.encode(finding.case).decode()
        if len(found) == len(numbers):
            break
    for number in numbers:
        at, case = found.get(number, (progress, None))
        result = {"cpu_s": at.cpu_s, "cases": at.cases, "swept": at.swept, "case": case}
        results = stored(number)
        results["searches"][str(seed)] = result | {"kvpoll": RELEASE}
        store(number, results)
        print(f"#{number}, seed {seed}: {'found' if case else 'not found'} after {at.cpu_s} CPU s")


if __name__ == "__main__":
    search(sys.argv[2:], seed=int(sys.argv[1]))
