"""Checks the recordings of all ranks of a deployment, once or while they grow."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from kvpoll.engines.watch.checks import report
from kvpoll.engines.watch.checks.files import Source, read_header, trace_paths
from kvpoll.engines.watch.checks.findings import Findings, New
from kvpoll.engines.watch.checks.offers import Offers, Party
from kvpoll.engines.watch.checks.ranks import Rank
from kvpoll.engines.watch.checks.waits import LISTED_AFTER_S, Silence, waits_of
from kvpoll.spec.trace import Violated

SLICE_S: Final = 30.0
"""The ranks are read in step, this much at a time, so that memory does not grow with the files."""

SKEW_S: Final = 120.0
"""Until two ranks have exchanged an offer, their wall clocks are assumed to be this close.

A transfer that this makes late is reported as not checked.
"""

SETTLE_S: Final = 5.0
"""While files grow, the newest events wait this long for those of the peers."""

TRANSIT_S: Final = 1e-6
"""On the common clock, the quickest message takes this long."""

LETTERS: Final = {"prefill": "P", "decode": "D", "bootstrap": "B", "both": "E"}


class Recordings:
    """The recordings in some files and folders. Call ``look`` any number of times, and ``finish``.

    * on_new: gets each request or violation that is added to a finding.
    * collect: gets every event with its rank, and every violation with the rank whose time it has.
    * progress: gets the bytes that have been read, and their total.
    """

    def __init__(
        self,
        inputs: Sequence[str],
        on_new: Callable[[New], None] = lambda new: None,
        collect: Callable[[Rank, Any], None] | None = None,
        progress: Callable[[float, float], None] = lambda done, whole: None,
    ) -> None:
        self.ranks: list[Rank] = []
        self._inputs = inputs
        self._on_new = on_new
        self._collect = collect
        self._progress = progress
        self._known_paths: set[Path] = set()
        self._sources: dict[tuple[str, str], Source] = {}
        self._offers = Offers()
        self._findings = Findings()
        self._starts: Counter[tuple[str, str, str]] = Counter()
        self._engines: dict[str, dict[tuple[str, int], int]] = {}
        # By rank: its time at the last look, and when, on the caller's clock, that last changed.
        self._grew: dict[Rank, tuple[float, float]] = {}
        self._now_s = 0.0

    def look(self, now_s: float) -> None:
        """Read what is new, and check what is old enough. now_s: any clock. Raises BadInput."""
        self._now_s = now_s
        self._read(is_final=False)

    def finish(self) -> report.Report:
        """Read and check all that is left. Raises BadInput."""
        self._read(is_final=True)
        return self.report()

    def _read(self, is_final: bool) -> None:
        self._find_files()
        size_bytes = sum(rank.source.size_bytes for rank in self.ranks)
        for rank in self.ranks:
            rank.is_at_end = False
        while unread := [rank for rank in self.ranks if not rank.is_at_end]:
            until_wall_t = min(rank.wall_t for rank in unread) + SLICE_S
            for rank in unread:
                if rank.wall_t <= until_wall_t:
                    rank.read(until_wall_t, self._collect)
                    if rank.t != self._grew.get(rank, (None,))[0]:
                        self._grew[rank] = rank.t, self._now_s
            self._check(is_final)
            self._progress(sum(rank.source.read_bytes for rank in self.ranks), size_bytes)

    def _find_files(self) -> None:
        paths = [path for path in trace_paths(self._inputs) if path not in self._known_paths]
        found = [(header, path) for path in paths if (header := read_header(path))]
        # The names of the ranks follow this order.
        found.sort(key=lambda each: (each[0].server, each[0].started))
        for header, path in found:
            self._known_paths.add(path)
            key = (header.node, header.instance)
            if key not in self._sources:
                self._sources[key] = Source(header)
                self.ranks.append(Rank(self._sources[key], self._name, self._offers, self._add))
            self._sources[key].add(path, header.number)

    def _name(self, rank: Rank, role: str) -> str:
        """Return a name such as "P0/tp1". A server that has restarted gets the next number."""
        header = rank.header
        letter = LETTERS[role]
        self._starts[letter, header.server, header.position] += 1
        start = (header.server, self._starts[letter, header.server, header.position])
        engines = self._engines.setdefault(letter, {})
        engine = f"{letter}{engines.setdefault(start, len(engines))}"
        return f"{engine}/{header.position}" if header.position else engine

    def _check(self, is_final: bool) -> None:
        unread = [rank for rank in self.ranks if not rank.is_at_end]
        read_wall_t = min((rank.wall_t for rank in unread), default=math.inf)
        for rank in self.ranks:
            limits = [rank.t, read_wall_t - SKEW_S - rank.header.started]
            for peer, lead in self._offers.leads.get(rank, {}).items():
                if not peer.is_at_end:
                    limits.append(lead.earliest(peer.complete_t) - SLICE_S)
            if not is_final and self._idle_s(rank) < SETTLE_S:
                limits.append(rank.t - SETTLE_S)
            rank.checks.check(min(limits))

    def _idle_s(self, rank: Rank) -> float:
        """Return for how long a rank's files have not grown."""
        _, grew_s = self._grew.get(rank, (0.0, self._now_s))
        return self._now_s - grew_s

    def _add(self, found_on: Rank, violated: Violated) -> None:
        # A stale read is found in prefill's events, but is about a request of decode.
        rank = next((rank for rank in self.ranks if rank.name == violated.node), found_on)
        for new in self._findings.add(violated, rank):
            self._on_new(new)
        if self._collect:
            self._collect(found_on, violated)

    def origins(self) -> dict[Party, float]:
        """Return the time 0 of each rank on one clock, by the messages where there are any."""
        links: dict[Party, list[tuple[Party, float]]] = {rank: [] for rank in self.ranks}
        for owner, leads in self._offers.leads.items():
            for peer, lead in leads.items():
                seconds = lead.seconds - TRANSIT_S
                links[owner].append((peer, -seconds))
                links[peer].append((owner, seconds))
        origins: dict[Party, float] = {}
        for first in self.ranks:
            origins.setdefault(first, first.header.started)
            reached: list[Party] = [first]
            for rank in reached:
                for other, seconds in links[rank]:
                    if other not in origins:
                        origins[other] = origins[rank] + seconds
                        reached.append(other)
        return origins

    def _silences(self) -> list[Silence]:
        origins = self.origins()
        latest_t = max((origins[rank] + rank.t for rank in self.ranks), default=0.0)
        silences = []
        for rank in self.ranks:
            for_s = max(latest_t - origins[rank] - rank.t, self._idle_s(rank))
            if for_s >= LISTED_AFTER_S and not rank.has_exited:
                silences.append(Silence(rank.name, for_s, self._successor(rank)))
        return silences

    def _successor(self, rank: Rank) -> str | None:
        def place(each: Rank) -> tuple[str, str, str]:
            return each.header.role, each.header.server, each.header.position

        later = self.ranks[self.ranks.index(rank) + 1 :]
        return next((other.name for other in later if place(other) == place(rank)), None)

    def report(self) -> report.Report:
        """Return what has been found so far."""
        ranks = self.ranks
        moved = report.count_requests(ranks, lambda rank: rank.loaded)
        paired = report.count_requests(ranks, lambda rank: rank.paired)
        silences = self._silences()
        return report.Report(
            ranks={rank.name: rank.header for rank in ranks},
            findings=self._findings.all,
            waits=waits_of(ranks, silences),
            silences=silences,
            moved=moved,
            paired=paired,
            missing=list(report.missing_in(ranks, moved, paired)),
            incomplete=list(report.incomplete_in(ranks, moved, paired)),
            unchecked=list(dict.fromkeys(text for rank in ranks for text in rank.header.unchecked)),
        )
