"""``python -m tools.day ENGINE [EPISODE ...]`` plays the day, or some episodes, and prints each.

The exit status is 1 if kvpoll has done worse than the built-in connector. The servers' logs are
kept in ``out/day``.
"""

import shutil
import signal
import sys
from pathlib import Path

from tools.day import comparison
from tools.day.play import fleet_class, play


def main(engine, *names):
    folder = Path("out", "day", engine).resolve()
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    is_worse = False
    for ours, theirs in play(engine, folder, names):
        print(f"{ours.name}\n  kvpoll: {comparison.cell(ours)}")
        print(f"  {theirs.connector}: {comparison.cell(theirs)}", flush=True)
        for each in comparison.regressions(ours, theirs):
            print(f"  WORSE: {each}", flush=True)
            is_worse = True
    return is_worse


if __name__ == "__main__":
    # an engine's environment must be set before its libraries are imported
    fleet_class(sys.argv[1])
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    sys.exit(main(*sys.argv[1:]))
