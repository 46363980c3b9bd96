"""Search on real endpoints for a healthy request that fails or holds something, and for a peer that
is kept after its loss. A seed draws parallel sizes, MLA, names, delays and restarts.

The exit status is 1 if a run has a problem. With --released it is 1 unless the search finds each
known fault of 0.10.0.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from support import processes, release_source
from tools.contacts.cases import PATHS, case_of
from tools.contacts.runs import KNOWN, play

import kvpoll
from kvpoll.harness.cluster import child

RELEASE: Final = "0.10.0"
COMMIT: Final = "906f07fc"

GROUPS: Final = {"plain": ("", "double"), "libraries": ("libraries",), "gpu": ("gpu",)}
"""Each of these stands for the paths with these needs."""

LIMIT_S: Final = 60.0
RELEASED_LIMIT_S: Final = 15.0
"""Each known fault takes the whole limit to show, so that search waits less."""


def search(seeds: range, paths: Sequence[str], out: Path, limit_s: float) -> Counter[str]:
    """Run the seeds, each on the path that is next, and count the kinds of problem."""
    out.mkdir(parents=True, exist_ok=True)
    kinds: Counter[str] = Counter()
    for seed in seeds:
        path = paths[seed % len(paths)]
        log = out.absolute() / f"{path}-{seed}.log"
        log.write_bytes(b"")
        problem = play(case_of(seed), PATHS[path], log, limit_s)
        if problem is None:
            log.unlink()
            print(f"{seed} {path}: ok", flush=True)
            continue
        kinds[problem.kind] += 1
        print(f"{seed} {path}: {problem.kind}; {problem.details}\n  {case_of(seed)}")
        print(f"  to repeat it: 1 --first-seed {seed} --paths {path}; its log: {log}", flush=True)
    return kinds


def _run_on_release(arguments: Sequence[str]) -> int:
    """Run this program again, with the source of the release ahead of today's."""
    with tempfile.TemporaryDirectory(prefix="kvpoll-contacts-") as folder:
        source = release_source.unpacked(COMMIT, Path(folder)) / "src"
        command = processes.python("-m", "tools.contacts.search", *arguments)
        variables = os.environ | {"PYTHONPATH": f"{source}{os.pathsep}{processes.TESTS}"}
        return subprocess.run(command, env=variables, check=False).returncode


def _paths(names: Sequence[str]) -> list[str]:
    needs = [need for name in names for need in GROUPS.get(name, ())]
    return [name for name, path in PATHS.items() if name in names or path.needs in needs]


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=200, help="the number of seeds")
    parser.add_argument("--first-seed", type=int, default=1_000_000)
    parser.add_argument("--paths", nargs="+", choices=[*GROUPS, *PATHS], default=["plain"])
    parser.add_argument("--released", action="store_true", help=f"run kvpoll {RELEASE}")
    parser.add_argument("--out", type=Path, default=Path("out/contacts"), help="folder for logs")
    given = parser.parse_args(arguments)
    if given.count < 1 or given.first_seed < 0:
        parser.error("give at least one seed, and none below 0")
    if given.released and kvpoll.__version__ != RELEASE:
        return _run_on_release(arguments)

    paths = _paths(given.paths)
    if any(PATHS[name].needs in ("libraries", "gpu") for name in paths):
        child.PRELOAD.append("torch")  # NIXL imports it, which would take seconds at each restart.
    seeds = range(given.first_seed, given.first_seed + given.count)
    kinds = search(seeds, paths, given.out, RELEASED_LIMIT_S if given.released else LIMIT_S)
    print(
        f"{kinds.total()} of {len(seeds)} runs of kvpoll {kvpoll.__version__} had a problem "
        f"(seeds {seeds[0]} to {seeds[-1]}, on {', '.join(paths)})"
    )
    for kind in dict.fromkeys([*KNOWN, *kinds] if given.released else kinds):
        print(f"{kinds[kind] or 'none':>6}  {kind}")
    return int(not all(kinds[kind] for kind in KNOWN) if given.released else bool(kinds))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
