"""Lets a scheduler with deep queues look only at the requests that have changed.

A rank then leaves out each report that cannot lead to a decision, and the group merges what is
left. The decisions and their order are those of a turn that reads every request, as
``tests/verification/test_fleet.py`` checks.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import count
from typing import Final

from kvpoll.sim.schedulers.worker import Job

DEEP: Final = 24
"""A scheduler starts to keep this index when it has more requests than this to read in a turn."""


class DeepQueues:
    """Indexes one scheduler's queues, so that a turn reads only the requests that need it.

    arrival: the sequence number of each queued request.
    notable: the requests that the next turn has to read, with their numbers.
    waiting: the requests that are ready on every rank and wait for resources, sorted by number.
    lengths: the length of each queue.
    last_begun: the highest number of a request that prefill has begun to compute.
    """

    def __init__(self, rids: Iterable[str], jobs: dict[str, Job]) -> None:
        self._numbers = count()
        distinct_rids = dict.fromkeys((*rids, *jobs))
        self.notable = {rid: next(self._numbers) for rid in distinct_rids}
        self.arrival = {rid: self.notable[rid] for rid in jobs}
        self.waiting = [
            (self.arrival[rid], job) for rid, job in jobs.items() if job.queue == "Waiting"
        ]
        self.lengths = Counter(job.queue for job in jobs.values())
        self.last_begun = len(self.notable)

    def touch(self, rid: str) -> None:
        """Have the next turn read a request, because its report may have changed."""
        if rid in self.arrival:
            self.notable[rid] = self.arrival[rid]

    def moved(self, job: Job, before: str) -> None:
        """Update the index for a request that has arrived, changed its queue or left."""
        rid = job.request.rid
        if before == "Unqueued":
            self.arrival[rid] = next(self._numbers)
        number = self.arrival[rid]
        self.notable[rid] = number
        if job.queue == "Done":
            del self.arrival[rid]
        self.lengths[before] -= 1
        self.lengths[job.queue] += 1
        index = bisect_left(self.waiting, (number,))
        if self.waiting[index : index + 1] == [(number, job)]:
            del self.waiting[index]
        if job.queue == "Waiting":
            self.add_waiting(job)

    def add_waiting(self, job: Job) -> None:
        """Record that a request is ready on every rank. It stays so until it fails."""
        insort(self.waiting, (self.arrival[job.request.rid], job))

    def is_waiting(self, job: Job) -> bool:
        """Return whether a request is among ``waiting``."""
        index = bisect_left(self.waiting, (self.arrival[job.request.rid],))
        return index < len(self.waiting) and self.waiting[index][1] is job

    def each_waiting(self) -> Iterator[Job]:
        """Yield the waiting requests. The caller may remove each from the queue meanwhile."""
        number = -1
        while (index := bisect_left(self.waiting, (number + 1,))) < len(self.waiting):
            number, job = self.waiting[index]
            yield job

    def in_order(self, rids: Iterable[str]) -> list[str]:
        """Return those of these requests that are still queued, in the order of arrival."""
        return sorted(filter(self.arrival.__contains__, rids), key=self.arrival.__getitem__)

    def with_dropped(self, rids: Iterable[str]) -> list[str]:
        """Sort requests by arrival, including dropped ones whose verdict is not final.

        Those stay notable on every rank.
        """
        return sorted(
            rids, key=lambda rid: self.arrival[rid] if rid in self.arrival else self.notable[rid]
        )

    def keep(self, rids: Iterable[str]) -> None:
        """Keep only these requests notable. The others are read again when they change."""
        self.notable = {rid: self.notable[rid] for rid in rids}
