"""Checks what the watcher has recorded on the ranks of a stock engine, with the usual monitors.

The ranks share no clock, so there is no merged trace. Each rank's events are checked in its own
order and time. A peer's transfer is added to them at the earliest time that the messages between
the two allow. If it still overlaps the release of its pages, it did so whatever the clocks show.

Read in this order:

* ``recordings``: the entry point. ``files`` finds and reads the files of each rank.
* ``ranks``: what is known of one rank so far. ``offers`` pairs its messages with its peers'.
* ``monitors`` runs the monitors on one rank.
* ``findings`` sorts the violations by their harm, ``waits`` lists who waits for what, and
  ``report`` has the result.
* ``incident`` prepares one request for ``kvpoll view``.
"""

from kvpoll.engines.watch.checks.files import has_recordings
from kvpoll.engines.watch.checks.findings import Finding
from kvpoll.engines.watch.checks.recordings import Recordings
from kvpoll.engines.watch.checks.report import Report

__all__ = ["Finding", "Recordings", "Report", "has_recordings"]
