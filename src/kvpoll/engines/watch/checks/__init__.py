"""Checks what the watcher has recorded on the ranks of a stock engine, with the usual monitors.

The ranks share no clock, so there is no merged trace. Each rank's events are checked in its own
order and time. A peer's transfer is placed at the earliest time that the messages between the two
allow. If it still overlaps the release of its pages, it did so whatever the clocks show.

Read in this order:

* ``recordings``: the entry point. ``files`` finds and reads the files of each rank, and ``clocks``
  keeps that in step.
* ``ranks``: what is known of one rank so far, with its recent ``work``. ``offers`` pairs its
  messages with its peers'.
* Wrong KV: ``holdings`` has a rank's pages, ``monitors`` starts the monitors, and ``findings``
  sorts their violations by harm.
* Failures: ``ledger`` joins the legs of each request, ``causes`` explains its end and ``stalls``
  its wait, and ``outcomes`` counts the ends and finds outages. ``speeds`` times the transfers.
* ``waits`` lists who waits for what, and ``holes`` what is not recorded.
* ``report`` has the result. While the files grow, ``notices`` has what is new in it, and
  ``metrics`` serves it to Prometheus.
* ``incident`` prepares one request for ``kvpoll view``.
"""

from kvpoll.engines.watch.checks.files import has_recordings
from kvpoll.engines.watch.checks.findings import Finding
from kvpoll.engines.watch.checks.recordings import Recordings
from kvpoll.engines.watch.checks.report import Report

__all__ = ["Finding", "Recordings", "Report", "has_recordings"]
