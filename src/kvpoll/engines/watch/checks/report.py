"""The result of checking the recordings, as data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from kvpoll.engines.watch.checks.findings import Finding, Harm
from kvpoll.engines.watch.checks.ranks import Rank
from kvpoll.engines.watch.checks.waits import Silence, Wait
from kvpoll.engines.watch.recording import Header
from kvpoll.spec.conclusion import Conclusion
from kvpoll.spec.node_name import NodeName


@dataclass(frozen=True)
class Report:
    """What the recordings show so far.

    ranks: the header of each recorded process, by its name.
    moved: how many requests have got their KV from a prefill.
    paired: how many of those are in the recordings of both sides.
    missing: why the recordings cannot pass, if they cannot.
    incomplete: what is left out because of a fault in these recordings.
    unchecked: what the watcher never sees on these servers.
    """

    ranks: dict[str, Header]
    findings: list[Finding]
    waits: list[Wait]
    silences: list[Silence]
    moved: int
    paired: int
    missing: list[str]
    incomplete: list[str]
    unchecked: list[str]

    @property
    def conclusion(self) -> Conclusion:
        """A violation counts even if a part of the deployment is not recorded."""
        doubts = [f"not checked: {text}" for text in self.incomplete]
        return Conclusion(is_broken=bool(self.findings), undecided=self.missing, doubts=doubts)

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
            "wrong_kv": self.wrong_kv,
            "exposed": self.exposed,
            "findings": list(map(_finding_json, self.findings)),
            "waits": [wait._asdict() for wait in self.waits],
            "silent": [silence._asdict() for silence in self.silences],
            "moved": self.moved,
            "paired": self.paired,
            "missing": self.missing,
            "incomplete": self.incomplete,
            "unchecked": self.unchecked,
            "ranks": [_rank_json(name, header) for name, header in self.ranks.items()],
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
        "requests": [
            {"id": request.id, "node": request.node, "room": request.pair[0]}
            for request in finding.requests
        ],
    }


def _rank_json(name: str, header: Header) -> dict[str, Any]:
    fields = ("engine", "connector", "server", "host", "pid", "started")
    return {"node": name, **{field: getattr(header, field) for field in fields}}


def count_requests(ranks: Sequence[Rank], of_rank: Callable[[Rank], int]) -> int:
    """Add up a count over the ranks. Those of one TP group or pipeline have the same requests."""
    by_group: Counter[tuple[str, int]] = Counter()
    for rank in ranks:
        name = NodeName.parse(rank.name)
        by_group[name.engine, name.dp] = max(by_group[name.engine, name.dp], of_rank(rank))
    return by_group.total()


def missing_in(ranks: Sequence[Rank], moved: int, paired: int) -> Iterator[str]:
    """Yield each reason for which the recordings cannot pass."""
    recorded = {rank.header.node for rank in ranks}
    for side in ("prefill", "decode"):
        if not any(side == rank.role or rank.header.role == "both" for rank in ranks):
            yield f"no {side} rank is recorded; set KVPOLL_WATCH on it, and add its folder"
            return
    if unknown := sorted(set().union(*(rank.addressed for rank in ranks)) - recorded):
        shown = ", ".join(unknown[:3]) + (", ..." if len(unknown) > 3 else "")
        yield f"these peers are not recorded: {shown}; set KVPOLL_WATCH, and add their folders"
    elif not moved:
        yield "no request has moved KV; send some through the router, and check again"
    elif not paired:
        yield "no request is in the recordings of both sides; give folders of the same period"


def incomplete_in(ranks: Sequence[Rank], moved: int, paired: int) -> Iterator[str]:
    """Yield what a fault of the recordings has kept from being checked."""
    for rank in ranks:
        if rank.source.damage:
            yield f"{rank.source.damage} is damaged, and counts as a gap"
        if rank.gaps:
            gaps = "a gap" if rank.gaps == 1 else f"{rank.gaps:,} gaps"
            yield f"the requests in and around {gaps} in the recording of {rank.name}"
        if rank.failed_writes:
            writes = "a write" if rank.failed_writes == 1 else f"{rank.failed_writes:,} writes"
            yield f"whether the library went on with {writes} of {rank.name} after an error"
        if rank.checks.late:
            yield (
                f"transfers of {rank.checks.late:,} requests of {rank.name}, whose peer's events "
                "came too late; check the finished files again without --follow"
            )
    if 0 < paired < moved:
        yield f"prefill's side of {moved - paired:,} of the {moved:,} requests"
