"""Reads a fleet's recordings in a process of its own.

``measure.py follow FOLDER SECONDS`` follows a new fleet, and ``measure.py once FOLDER`` checks what
that has left.
"""

import sys
import time
from contextlib import ExitStack

from tools.bench import children, memory

from kvpoll.commands import validate  # noqa: F401  (the command's modules count as its memory)
from kvpoll.engines.watch.checks import Recordings, metrics, notices


def follow(folder, seconds):
    """Do what the command does in each second. Only the second half counts for the CPU time."""
    recordings = Recordings([folder])
    served = metrics.Metrics()
    new = notices.Notices()
    with ExitStack() as stack:
        fleet = children.Child(stack, children.command(sys.executable, "watcher.fleet", folder))
        fleet.send("advance")
        for second in range(seconds):
            if second == seconds // 2:
                began_s = time.process_time()
            fleet.receive()
            fleet.send("advance")
            recordings.look(second)
            report = recordings.report()
            served.update(report)
            assert not new.new_in(report) or second < 12, "only the first release may be awaited"
        fleet.receive()
    return (time.process_time() - began_s) / (seconds - seconds // 2), recordings.finish()


def once(folder):
    began_s = time.process_time()
    report = Recordings([folder]).finish()
    return time.process_time() - began_s, report


if __name__ == "__main__":
    how, folder, *more = sys.argv[1:]
    cpu_s, report = follow(folder, int(*more)) if how == "follow" else once(folder)
    assert report.conclusion.status(require_checked=True) == 0, report.missing
    assert report.paired == report.moved
    children.print_json({"cpu_s": cpu_s, "mib": memory.peak_mib(), "moved": report.moved})
