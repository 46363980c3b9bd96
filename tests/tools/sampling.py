"""What the long searches share: a new sample for each commit, and the cases that have ever failed.

A failed case is added to its search's list in ``kept_cases/``, and is part of every later sample.
"""

import argparse
import math
import multiprocessing
import random
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

KEPT = Path(__file__).with_name("kept_cases")

TUNED_BELOW = 1_000_000
"""The seeds on which the generators and the monitors were tuned are below this."""

SEEDS_APART = 10_000
"""No search uses this many consecutive seeds, so the samples of two commits share none."""


class Sample(NamedTuple):
    """One run of a search. share: how much of the whole search it is."""

    search: str
    first_seed: int
    share: float
    jobs: int | None = None

    def count(self, whole):
        """Return this sample's part of so many cases."""
        return math.ceil(self.share * whole)

    def among(self, names):
        """Return a part of these names, in their order."""
        chosen = set(random.Random(self.first_seed).sample(names, self.count(len(names))))
        return [name for name in names if name in chosen]

    def kept(self):
        """Return the names of the cases that have ever failed."""
        return self._list.read_text(encoding="utf-8").splitlines() if self._list.exists() else []

    def keep(self, name):
        if name not in self.kept():
            with self._list.open("a", encoding="utf-8") as file:
                print(name, file=file)
            print(f"\r{name} is now listed in {self._list}; commit that with the fix", flush=True)

    @property
    def _list(self):
        return KEPT / f"{self.search}.txt"

    def results(self, check, cases, at_once=1):
        """Yield each case with what ``check`` returns for it in another process."""
        with multiprocessing.get_context("fork").Pool(self.jobs) as pool:
            checked = zip(cases, pool.imap(check, cases, at_once), strict=True)
            for done, each in enumerate(checked, 1):
                print(f"\r{done} of {len(cases)}", end="", file=sys.stderr, flush=True)
                yield each
        print(file=sys.stderr)


def seed_of_commit():
    found = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=KEPT.parent, text=True)
    return TUNED_BELOW + SEEDS_APART * int(found[:5], 16)


def parse(parser, search, share):
    """Add the options of a sample to a parser. Returns the command line, and its sample."""
    parser.add_argument("--first-seed", type=int, help="selects the sample (default: by commit)")
    parser.add_argument(
        "--share", type=_share, default=share, help="of the whole search (default: %(default)s)"
    )
    parser.add_argument("--jobs", type=int, help="processes (default: one per core)")
    given = parser.parse_args()
    KEPT.mkdir(exist_ok=True)
    first_seed = seed_of_commit() if given.first_seed is None else given.first_seed
    print(f"The sample is --first-seed {first_seed} --share {given.share}", flush=True)
    return given, Sample(search, first_seed, given.share, given.jobs)


def _share(text):
    if not 0 <= float(text) <= 1:
        raise argparse.ArgumentTypeError("give a number from 0, for only the kept cases, to 1")
    return float(text)
