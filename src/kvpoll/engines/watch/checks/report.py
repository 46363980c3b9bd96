"""The result of checking the recordings, as data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from kvpoll.engines.watch.checks.causes import Result
from kvpoll.engines.watch.checks.findings import Finding, Harm
from kvpoll.engines.watch.checks.holes import Hole
from kvpoll.engines.watch.checks.outcomes import Group, Outage, Outcome
from kvpoll.engines.watch.checks.ranks import Moment, Rank, iso_time
from kvpoll.engines.watch.checks.speeds import Slowdown, Speed
from kvpoll.engines.watch.checks.waits import Silence, Wait
from kvpoll.engines.watch.recording import Header
from kvpoll.spec.conclusion import Conclusion


@dataclass(frozen=True)
class Report:
    """What the recordings show so far. It refers to the ranks, so a later look outdates it.

    processes: each recorded process.
    since: the wall clock at which the reported period begins, if that is limited.
    requests: how many there are with each result.
    counts: the same by the addresses of prefill and decode, the result and the cause.
    still_open: how many have not ended yet.
    paired: how many of those that have moved KV are in the recordings of both sides.
    groups: those that have not moved KV, by cause and pair of servers.
    speeds: the transfers of each pair of servers.
    """

    processes: list[Rank]
    since: float | None
    requests: dict[Result, int]
    counts: dict[tuple[str, str, Result, str], int]
    still_open: int
    paired: int
    groups: list[Group]
    outages: list[Outage]
    speeds: list[Speed]
    findings: list[Finding]
    waits: list[Wait]
    silences: list[Silence]
    holes: list[Hole]

    @property
    def ranks(self) -> dict[str, Header]:
        """The header of each recorded process, by its name."""
        return {rank.name: rank.header for rank in self.processes}

    @property
    def current(self) -> list[Rank]:
        """The processes that have recorded in the reported period."""
        return [rank for rank in self.processes if rank.t >= rank.since_t]

    @property
    def recording(self) -> list[Rank]:
        """The processes that were still recording at the end."""
        return [rank for rank in self.current if rank.is_recording]

    @property
    def until(self) -> Moment | None:
        """The time up to which the last ranks are all recorded."""
        ends = [rank.end for rank in self.recording]
        last = max((rank.end for rank in self.current), key=lambda end: end.wall_s, default=None)
        return min(ends, key=lambda end: end.wall_s, default=last)

    @property
    def moved(self) -> int:
        """How many requests have got their KV from a prefill."""
        return self.requests["moved"]

    @property
    def hung(self) -> int:
        """How many of the abandoned requests had waited for their KV in vain."""
        abandoned = (group for group in self.groups if group.first.result == "abandoned")
        return sum(group.count for group in abandoned if not group.is_harmless)

    @property
    def slowdowns(self) -> list[Slowdown]:
        """The times in which a pair was slow."""
        return [slowdown for speed in self.speeds for slowdown in speed.slowdowns]

    @property
    def suffered(self) -> list[Outcome]:
        """The listed requests that should have got KV and have not, those of an outage first."""
        groups = [group for group in self.groups if not group.is_harmless]
        listed = [request for group in groups for request in group.requests]
        return [*(outage.first for outage in self.outages), *listed]

    @property
    def missing(self) -> list[str]:
        """Why the recordings cannot pass, if they cannot."""
        if self.processes and not self.current:
            return ["nothing is recorded in this period; give an earlier --since"]
        roles = {role for rank in self.current for role in (rank.role, rank.header.role)}
        for side in ("prefill", "decode"):
            if roles.isdisjoint((side, "both")) and not self._is_cut_short(side):
                return [f"no {side} rank is recorded; set KVPOLL_WATCH on it, and add its folder"]
        if self.holes:
            return [hole.text for hole in self.holes]
        if not self.moved:
            has_requests = self.groups or self.still_open
            remedy = "check again when one has" if has_requests else "send some through the router"
            return [f"no request has moved KV; {remedy}"]
        if not self.paired:
            return ["no request is in the recordings of both sides; give folders of one period"]
        return []

    def _is_cut_short(self, side: str) -> bool:
        kinds = ("cut_short", "suspended")
        return any(hole.kind in kinds and hole.rank.role == side for hole in self.holes)

    @property
    def incomplete(self) -> list[str]:
        """What is left out because of a fault in these recordings."""
        gaps = [hole.text for hole in self.holes if hole.kind == "gap"]
        return [*gaps, *_doubts(self.current)]

    @property
    def unchecked(self) -> list[str]:
        """What the watcher cannot see on these servers."""
        texts = list(dict.fromkeys(text for rank in self.current for text in rank.header.unchecked))
        if 0 < self.paired < self.moved:
            unpaired = f"{self.moved - self.paired:,} of the {self.moved:,} requests"
            texts.insert(0, f"prefill's side of {unpaired}, which its recordings do not cover")
        return texts

    @property
    def warnings(self) -> list[str]:
        """One for each release of an engine that has not been tested."""
        texts = (rank.header.untested_warning for rank in self.current)
        return list(dict.fromkeys(filter(None, texts)))

    @property
    def conclusion(self) -> Conclusion:
        """A violation or an outage counts even if a part of the deployment is not recorded."""
        return Conclusion(
            is_broken=bool(self.findings or self.outages),
            undecided=self.missing,
            doubts=[f"not checked: {text}" for text in _doubts(self.current)],
        )

    @property
    def verdict(self) -> str:
        """One of "holds", "breaks" and "inconclusive"."""
        return self.conclusion.verdict

    def __bool__(self) -> bool:
        return bool(self.conclusion)

    @property
    def wrong_kv(self) -> list[str]:
        """The ids of the requests that may have got wrong KV."""
        return self._labels("likely")

    @property
    def exposed(self) -> list[str]:
        """The ids of further requests that a late write may have hit, unseen by the watcher."""
        return self._labels("possible")

    def _labels(self, harm: Harm) -> list[str]:
        findings = (finding for finding in self.findings if finding.kind.harm == harm)
        labels = (request.label for finding in findings for request in finding.requests)
        return list(dict.fromkeys(labels))

    def as_json(self) -> dict[str, Any]:
        """Return the report as a JSON object."""
        return {
            "format": "watch",
            "verdict": self.verdict,
            "since": None if self.since is None else iso_time(self.since),
            "until": self.until and iso_time(self.until.wall_s),
            "requests": {**self.requests, "open": self.still_open},
            "outages": [outage.as_json() for outage in self.outages],
            "failures": [group.as_json() for group in self.groups],
            "transfers": [speed.as_json() for speed in self.speeds],
            "slow": [slowdown.as_json() for slowdown in self.slowdowns],
            "wrong_kv": self.wrong_kv,
            "exposed": self.exposed,
            "findings": list(map(_finding_json, self.findings)),
            "waits": [wait.as_json() for wait in self.waits],
            "silent": [silence.as_json() for silence in self.silences],
            "moved": self.moved,
            "paired": self.paired,
            "missing": self.missing,
            "incomplete": self.incomplete,
            "unchecked": self.unchecked,
            "warnings": self.warnings,
            "ranks": [_rank_json(name, header) for name, header in self.ranks.items()],
            "periods": list(map(_period_json, self.processes)),
        }


def _finding_json(finding: Finding) -> dict[str, Any]:
    kind = finding.kind
    return {
        "kind": kind.name,
        "invariant": kind.invariant,
        "harm": kind.harm,
        "title": kind.title,
        "race": kind.race or None,
        "count": finding.count,
        "example": finding.example,
        "first": finding.began.as_json(),
        "latest": finding.latest.as_json(),
        "requests": [
            {"id": request.id, "node": request.node, "room": request.pair[0]}
            for request in finding.requests
        ],
    }


def _rank_json(name: str, header: Header) -> dict[str, Any]:
    fields = ("engine", "connector", "server", "host", "pid", "started")
    return {"node": name, **{field: getattr(header, field) for field in fields}}


def period_of(rank: Rank) -> tuple[float, float]:
    """Return the wall clocks between which a rank is recorded."""
    return rank.header.started + min(rank.first_t, rank.t), rank.end.wall_s


def _period_json(rank: Rank) -> dict[str, Any]:
    began_s, ended_s = period_of(rank)
    return {"node": rank.name, "from": iso_time(began_s), "until": iso_time(ended_s)}


def count_requests(ranks: Sequence[Rank], of_rank: Callable[[Rank], int]) -> int:
    """Add up a count over the ranks. Those of one TP group or pipeline have the same requests."""
    by_group: Counter[tuple[str, int]] = Counter()
    for rank in ranks:
        by_group[rank.engine, rank.dp] = max(by_group[rank.engine, rank.dp], of_rank(rank))
    return by_group.total()


def _doubts(ranks: Sequence[Rank]) -> Iterator[str]:
    for rank in ranks:
        if rank.failed_writes:
            writes = "a write" if rank.failed_writes == 1 else f"{rank.failed_writes:,} writes"
            yield f"whether the library went on with {writes} of {rank.name} after an error"
        if rank.holdings.late:
            yield (
                f"which requests of {rank.name} a late write has hit, because its events came too "
                "late; check the finished files again without --follow"
            )
