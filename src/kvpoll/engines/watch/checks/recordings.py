"""Checks the recordings of all ranks of a deployment, once or while they grow."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, cast

from kvpoll.engines.watch.checks import clocks, report
from kvpoll.engines.watch.checks.files import Source, read_header, trace_names
from kvpoll.engines.watch.checks.findings import Findings, New
from kvpoll.engines.watch.checks.holes import holes_in
from kvpoll.engines.watch.checks.ledger import Ledger, Seen
from kvpoll.engines.watch.checks.offers import Offers, Party
from kvpoll.engines.watch.checks.outcomes import Outcomes
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.engines.watch.checks.speeds import Speeds
from kvpoll.engines.watch.checks.waits import silences_of, waits_of
from kvpoll.spec.trace import Violated

SLICE_S: Final = 2.0
"""The ranks are read in step, this much at a time, so that memory does not grow with the files."""

SETTLE_S: Final = 5.0
"""A late write is checked this long after it, when the other ranks' pages have been read."""

TRANSIT_S: Final = 1e-6
"""On the common clock, the quickest message takes this long."""

LETTERS: Final = {"prefill": "P", "decode": "D", "bootstrap": "B", "both": "E"}


class Recordings:
    """The recordings in some files and folders. Call ``look`` any number of times, and ``finish``.

    * on_new: gets each request or violation that is added to a finding.
    * collect: gets every event with its rank, and every violation with the rank whose time it has.
    * progress: gets the bytes that have been read, and their total.
    * since: what happened before this wall clock, in seconds since 1970, is not reported.
    """

    def __init__(
        self,
        inputs: Sequence[str],
        on_new: Callable[[New], None] = lambda new: None,
        collect: Callable[[Rank, Any], None] | None = None,
        progress: Callable[[float, float], None] = lambda done, whole: None,
        since: float | None = None,
    ) -> None:
        self.ranks: list[Rank] = []
        self._inputs = inputs
        self._on_new = on_new
        self._collect = collect
        self._progress = progress
        self._since = since
        self._known_names: set[str] = set()
        self._sources: dict[tuple[str, str], Source] = {}
        self._offers = Offers()
        self._findings = Findings()
        self._outcomes = Outcomes()
        self._speeds = Speeds()
        self._ledger = Ledger(self.ranks, self._count)
        self._starts: Counter[tuple[str, str, str]] = Counter()
        self._engines: dict[str, dict[tuple[str, int], int]] = {}
        # By rank: when, on the caller's clock, its files were found or last grew.
        self._grew_s: dict[Rank, float] = {}
        # The ranks whose files have grown since they were found.
        self._followed: set[Rank] = set()
        self._now_s = 0.0

    def look(self, now_s: float) -> None:
        """Read what is new, and check what is old enough. now_s: any clock. Raises BadInput."""
        self._now_s = now_s
        self._read()

    def finish(self) -> report.Report:
        """Read and check all that is left. Raises BadInput."""
        self._read()
        for rank in self.ranks:
            rank.holdings.check(math.inf)
        self._ledger.conclude(is_final=True)
        return self.report()

    def _read(self) -> None:
        self._find_files()
        read_bytes = sum(rank.source.read_bytes for rank in self.ranks)
        size_bytes = read_bytes + sum(rank.source.unread_bytes for rank in self.ranks)
        for rank in self.ranks:
            rank.look()
            if rank.next_t < math.inf and rank in self._grew_s:
                self._followed.add(rank)
            if rank.next_t < math.inf or rank not in self._grew_s:
                self._grew_s[rank] = self._now_s
        unread = self.ranks
        while True:
            unread = [rank for rank in unread if rank.next_t < math.inf]
            until = min((rank.origin + rank.next_t for rank in unread), default=0.0) + SLICE_S
            # Reading may relate two ranks, which moves the origin of one.
            for rank, until_t in [(rank, until - rank.origin) for rank in unread]:
                if rank.next_t == rank.first_t <= until_t:
                    self._ledger.add(rank)
                rank.read(until_t, self._collect)
            self._check()
            self._progress(sum(rank.source.read_bytes for rank in self.ranks), size_bytes)
            if all(rank.next_t == math.inf for rank in unread):
                return

    def _find_files(self) -> None:
        names = trace_names(self._inputs)
        paths = [Path(name) for name in names if name not in self._known_names]
        found = [(head, path) for path in paths if path.is_file() and (head := read_header(path))]
        # A file whose first line has not been written yet is tried again.
        unknown = {*map(str, paths)} - {str(path) for _, path in found}
        self._known_names = {
            name for name in names if not unknown or str(Path(name)) not in unknown
        }
        # The names of the ranks follow this order.
        found.sort(key=lambda each: (each[0].server, each[0].started))
        new = []
        for header, path in found:
            key = (header.node, header.instance)
            if key not in self._sources:
                self._sources[key] = Source(header)
                parts = (self._name, self._offers, self._ledger, self._add)
                new.append(Rank(self._sources[key], *parts))
            self._sources[key].add(path, header)
        self.ranks += new
        for rank in self.ranks:
            rank.source.mark_end()
        if new:
            clocks.relate_unread(new)
            self._limit_period(new)

    def _limit_period(self, ranks: list[Rank]) -> None:
        """Go by the wall clock that is furthest ahead, so that a slow one hides nothing."""
        if self._since is not None:
            for rank in ranks:
                ahead_s = max(other.header.started - other.origin for other in rank.related)
                rank.since_t = self._since - ahead_s - rank.origin

    def _name(self, rank: Rank, role: str) -> str:
        """Return a name such as "P0/tp1". A server that has restarted gets the next number."""
        header = rank.header
        letter = LETTERS[role]
        self._starts[letter, header.server, header.position] += 1
        start = (header.server, self._starts[letter, header.server, header.position])
        engines = self._engines.setdefault(letter, {})
        engine = f"{letter}{engines.setdefault(start, len(engines))}"
        return f"{engine}/{header.position}" if header.position else engine

    def _check(self) -> None:
        for owner in self.ranks:
            for peer, lead in self._offers.leads.get(owner, {}).items():
                clocks.relate(owner, cast("Rank", peer), lead.seconds)
        self._measure_silences()
        for rank in self.ranks:
            rank.holdings.check(rank.t - max(0.0, SETTLE_S - rank.silent_s))
        self._ledger.conclude(is_final=False)

    def _count(self, seen: Seen) -> None:
        if seen.starved:
            self._outcomes.wait(seen.outcome, seen.starved)
        else:
            self._outcomes.add(seen.outcome)
            self._speeds.add(seen.outcome)

    def _measure_silences(self) -> None:
        """Compare each rank with those related to it, unless it has been seen to grow."""
        idle_s = {rank: self._now_s - grew_s for rank, grew_s in self._grew_s.items()}
        for related in self._groups():
            begun = [rank for rank in related if rank.t >= rank.first_t] or related
            now = max(rank.origin + rank.t + idle_s[rank] for rank in begun)
            for rank in related:
                rank.silent_s = now - rank.origin - rank.t
                if rank in self._followed:
                    # One look may cover a whole pause of the rank, if the checker was held up.
                    unread_s = rank.next_t - rank.t if rank.next_t < math.inf else 0.0
                    rank.silent_s = max(idle_s[rank], min(rank.silent_s, unread_s))

    def _compare_wall_clocks(self) -> None:
        """Nothing else shows that ranks have stopped long before others that are unrelated."""
        ends_s = {
            id(related): max(rank.end.wall_s + rank.silent_s for rank in related)
            for related in self._groups()
        }
        now_s = max(ends_s.values(), default=0.0)
        for rank in self.ranks:
            rank.behind_s = 0.0 if rank in self._followed else now_s - ends_s[id(rank.related)]

    def _groups(self) -> list[list[Rank]]:
        return list({id(rank.related): rank.related for rank in self.ranks}.values())

    def _add(self, found_on: Rank, violated: Violated) -> None:
        if violated.t < found_on.since_t:
            return
        # A stale read is found in prefill's events, but is about a request of decode.
        rank = next((rank for rank in self.ranks if rank.name == violated.node), found_on)
        t = violated.t if rank is found_on else violated.t + found_on.origin - rank.origin
        for new in self._findings.add(violated, rank, Moment(rank, t)):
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
            origins.setdefault(first, first.origin)
            reached: list[Party] = [first]
            for rank in reached:
                for other, seconds in links[rank]:
                    if other not in origins:
                        origins[other] = origins[rank] + seconds
                        reached.append(other)
        return origins

    def report(self) -> report.Report:
        """Return what has been found so far."""
        ranks = self.ranks
        self._compare_wall_clocks()
        holes = holes_in(ranks, self._ledger.unmatched)
        silences = silences_of(ranks)
        waits = waits_of(ranks, silences)
        current = [rank for rank in ranks if rank.t >= rank.since_t]
        return report.Report(
            processes=list(ranks),
            since=self._since,
            requests=self._outcomes.totals,
            counts=dict(self._outcomes.counts),
            still_open=self._ledger.open_count,
            paired=report.count_requests(ranks, lambda rank: rank.paired),
            groups=list(self._outcomes.groups.values()),
            outages=list(self._outcomes.outages),
            speeds=list(self._speeds),
            findings=self._findings.all,
            waits=waits,
            silences=[each for each in silences if each.rank in current or each.is_needed],
            holes=holes,
        )
