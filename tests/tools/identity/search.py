"""Search scenarios in which a room goes to two replicas or is sent twice, while links lag and
engines restart, pause or drain.

The exit status is 1 if a run crashes or breaks a safety invariant, or a kind of fault never fired.
With --ranks it is 1 unless the search finds each known fault of that release.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tools.identity import checks, old_ranks
from tools.identity.cases import KINDS, scenario_of
from tools.identity.runs import SIGNS, Verdict, judge

import kvpoll.statemachine
from kvpoll.sim.inputs.scenario_text import write

COPY_VARIABLE: Final = "IDENTITY_PACKAGE"
"""It holds the folder of the copied package, in the process that runs a release's ranks."""

PROGRESS_EVERY: Final = 100


def _judge_seed(seed: int) -> Verdict:
    return judge(scenario_of(seed))


def _verdicts(seeds: range, jobs: int | None) -> Iterator[tuple[int, Verdict]]:
    """Yield each seed's verdict in order, and show the progress."""
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        for done, verdict in enumerate(pool.imap(_judge_seed, seeds, 10), 1):
            yield seeds[done - 1], verdict
            if done % PROGRESS_EVERY == 0 or done == len(seeds):
                end = "\n" if done == len(seeds) else "\r"
                print(f"{done} of {len(seeds)}", end=end, file=sys.stderr, flush=True)


def _save(seed: int, out: Path) -> Path:
    out.mkdir(parents=True, exist_ok=True)
    path = out / f"identity-{seed}.toml"
    path.write_text(write(scenario_of(seed)), encoding="utf-8")
    return path


def _print_problems(verdict: Verdict) -> None:
    for name, text in verdict.problems.items():
        print(f"  {name} {text}", flush=True)


def search_today(seeds: range, jobs: int | None, out: Path) -> bool:
    """Print every unsafe run. Returns whether there was none, and each kind of fault has fired."""
    unsafe = 0
    fired: Counter[str] = Counter()
    for seed, verdict in _verdicts(seeds, jobs):
        fired.update(verdict.fired)
        if verdict.problems:
            unsafe += 1
            print(f"kvpoll run {_save(seed, out)} --check {os.path.relpath(checks.__file__)}")
            _print_problems(verdict)
    print(f"{unsafe} of {len(seeds)} runs were unsafe (seeds {seeds[0]} to {seeds[-1]})")
    print("runs in which it fired:", ", ".join(f"{kind} {fired[kind]}" for kind in KINDS))
    idle = [kind for kind in KINDS if not fired[kind]]
    if idle:
        print(f"never fired: {', '.join(idle)}; give more seeds")
    return not unsafe and not idle


def search_release(seeds: range, jobs: int | None, out: Path, release: str) -> bool:
    """Count the runs that show each known fault, and print the first. Returns whether all show."""
    shown: Counter[str] = Counter()
    for seed, verdict in _verdicts(seeds, jobs):
        for sign in verdict.signs:
            shown[sign] += 1
            if shown[sign] == 1:
                repeat = f'make identity ARGS="1 --first-seed {seed} --ranks {release}"'
                print(f"{sign}: {_save(seed, out / release)}; to repeat it: {repeat}")
                _print_problems(verdict)
    print(f"Of {len(seeds)} runs with the ranks of {release} (seeds {seeds[0]} to {seeds[-1]}):")
    for sign in SIGNS:
        print(f"{shown[sign] or 'none':>6}  {sign}")
    return all(shown[sign] for sign in SIGNS)


def _run_in_copy(release: str, arguments: Sequence[str]) -> int:
    """Run this program again, on a copy of the package that has a release's ranks."""
    with tempfile.TemporaryDirectory(prefix="kvpoll-identity-") as folder:
        try:
            old_ranks.copy_package(release, Path(folder))
        except LookupError as error:
            print(error, file=sys.stderr)
            return 2
        paths = os.pathsep.join([folder, str(old_ranks.ROOT / "tests")])
        command = [sys.executable, "-P", "-m", "tools.identity.search", *arguments]
        variables = os.environ | {"PYTHONPATH": paths, COPY_VARIABLE: folder}
        return subprocess.run(command, env=variables, check=False).returncode


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=6000, help="the number of seeds")
    parser.add_argument("--first-seed", type=int, default=1_000_000)
    parser.add_argument(
        "--ranks", choices=old_ranks.RELEASE_COMMITS, help="take statemachine/ from this release"
    )
    parser.add_argument("--jobs", type=int, help="processes (default: one per core)")
    parser.add_argument(
        "--out", type=Path, default=Path("out/identity"), help="folder for the unsafe scenarios"
    )
    given = parser.parse_args(arguments)
    if given.count < 1 or given.first_seed < 0:
        parser.error("give at least one seed, and none below 0")
    seeds = range(given.first_seed, given.first_seed + given.count)
    if given.ranks is None:
        return int(not search_today(seeds, given.jobs, given.out))
    if COPY_VARIABLE not in os.environ:
        return _run_in_copy(given.ranks, arguments)
    ranks = Path(kvpoll.statemachine.__file__)
    assert ranks.is_relative_to(os.environ[COPY_VARIABLE]), f"{ranks} is not the release's"
    return int(not search_release(seeds, given.jobs, given.out, given.ranks))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
