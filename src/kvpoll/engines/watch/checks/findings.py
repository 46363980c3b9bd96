"""Sorts violations into requests that may have got wrong KV, and rules that broke without harm."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final, Literal, NamedTuple

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks.ranks import Moment, Rank
from kvpoll.spec.evidence import safety
from kvpoll.spec.invariants.monitor import Recent
from kvpoll.spec.trace import Pair, Violated

LISTED_MAX: Final = 10_000
"""A finding lists so many requests, and only counts the rest."""


Harm = Literal["likely", "possible", "none"]
HARMS: Final[tuple[Harm, ...]] = ("likely", "possible", "none")


class Kind(NamedTuple):
    """One way in which a stock engine breaks an invariant.

    name: its key in ``--json``.
    harm: "likely" if the request may have got wrong KV; "possible" if the recordings cannot show
        whether it was hit; "none" otherwise.
    race: the scenario that reproduces it, or "".
    known_as: where else it is described, or "".
    """

    name: str
    invariant: str
    harm: Harm
    title: str
    race: str = ""
    known_as: str = ""


_FUZZED: Final = "a bug of NixlConnector that kvpoll's fuzzer has found"

PAGES_OVERWRITTEN: Final = Kind(
    "pages_overwritten",
    "S1",
    harm="likely",
    title="another request's write could still reach their pages",
    race="sglang-38961",
)
FREED_UNDER_WRITE: Final = Kind(
    "freed_under_write",
    "S1",
    harm="none",
    title="decode freed pages that a write could still reach",
    race="sglang-38961",
)
PAGES_EXPOSED: Final = Kind(
    "pages_exposed",
    "S1",
    harm="possible",
    title="they were generating while a write could reach free pages, and may have taken one",
    race="sglang-38961",
)
STALE_READ: Final = Kind(
    "stale_read",
    "S1",
    harm="likely",
    title="decode read blocks that prefill had freed",
    race="vllm-21570",
)
ROOM_SHARED: Final = Kind(
    "room_shared",
    "S12",
    harm="likely",
    title="two live requests had one room, and so one transfer",
    race="sglang-40125",
)
ROOM_RECREATED: Final = Kind(
    "room_recreated",
    "S4",
    harm="none",
    title="decode's late pages created a cleared room again, which leaks",
    race="sglang-39428",
)
LOOP_ENDED: Final = Kind(
    "loop_ended",
    "S10",
    harm="none",
    title="a thread of the backend has ended, so later requests may hang",
)
UNLOADED: Final = Kind(
    "unloaded_block", "S5", harm="likely", title="decode used a block that was never loaded"
)
UNKNOWN: Final = Kind(
    "unknown",
    "S5",
    harm="likely",
    title="a finding of a kind that this kvpoll does not know; check it with the one that recorded",
)
BY_MISREAD: Final = {
    recording.UNLOADED_KV: UNLOADED,
    recording.UNLOADED_STATE: UNLOADED,
    recording.UNLOADED_WINDOW: UNLOADED._replace(
        name="unloaded_window",
        title="decode used a block of a sliding window that was never loaded",
        known_as=f"{_FUZZED}: the prompt ends one token before a block does",
    ),
    recording.UNLOADED_CHUNK: UNLOADED._replace(
        name="unloaded_chunk",
        title="decode used an attention chunk that was never loaded",
        known_as=f"{_FUZZED}: the prompt is a multiple of the chunk",
    ),
    recording.SHARED_LEASE: Kind(
        "lease_shared",
        "S5",
        harm="likely",
        title="requests with different prompts read one lease, so at least one got the other's KV",
        known_as="a list of prompts in one request, for which prefill returns only one lease",
    ),
    recording.SPENT_LEASE: Kind(
        "lease_read_twice",
        "S5",
        harm="likely",
        title="decode read a lease again, after its first read had ended it",
        known_as="a proxy that repeats decode's leg, as a comment on vllm#52234 reports",
    ),
}


class Request(NamedTuple):
    """A request as a rank knows it. id: None if its start is not recorded."""

    id: str | None
    node: str
    pair: Pair

    @property
    def label(self) -> str:
        """Its id, or else its room."""
        return f"room {self.pair[0]}" if self.id is None else self.id


@dataclass
class Finding:
    """All violations of one kind.

    example: the sentence of the first, with request ids.
    count: of its requests, or of its violations if they concern none.
    began, latest: the moments of the first and the last.
    """

    kind: Kind
    first: Violated
    example: str
    began: Moment
    latest: Moment
    count: int = 0
    requests: list[Request] = field(default_factory=list)


class New(NamedTuple):
    """One more request of a finding, or one more violation without a request."""

    kind: Kind
    node: str
    request: Request | None
    text: str
    moment: Moment


class Findings:
    """Groups the violations of all ranks. A request counts once, however many ranks have it."""

    def __init__(self) -> None:
        self._by_kind: dict[Kind, Finding] = {}
        self._counted: Recent[tuple[object, ...], None] = Recent()

    @property
    def all(self) -> list[Finding]:
        """The findings, the most harmful first."""
        findings = dict(self._by_kind)
        if PAGES_EXPOSED in findings and PAGES_OVERWRITTEN in findings:
            exposed = findings.pop(PAGES_EXPOSED)
            hit = {(request.id, request.pair) for request in findings[PAGES_OVERWRITTEN].requests}
            others = [each for each in exposed.requests if (each.id, each.pair) not in hit]
            count = exposed.count - len(exposed.requests) + len(others)
            if others:
                findings[PAGES_EXPOSED] = replace(exposed, count=count, requests=others)
        return sorted(findings.values(), key=lambda finding: HARMS.index(finding.kind.harm))

    def add(self, violated: Violated, rank: Rank, moment: Moment) -> Iterator[New]:
        """Add a violation whose requests have their ids on this rank. Yield what is new."""
        kind, pairs = classify(violated)
        yield from self._add(kind, pairs, violated, rank, moment)
        # The watcher sees the pages that a request starts with, but not those that it adds.
        if kind is FREED_UNDER_WRITE:
            others = [pair for pair in rank.holdings.generating if pair not in pairs]
            if others:
                yield from self._add(PAGES_EXPOSED, others, violated, rank, moment)

    def _add(
        self, kind: Kind, pairs: list[Pair], violated: Violated, rank: Rank, moment: Moment
    ) -> Iterator[New]:
        requests = [Request(rank.request_ids.get(pair), rank.name, pair) for pair in pairs]
        for request in [*requests] if requests else [None]:
            if self._is_new(kind, request, violated):
                text = violated.evidence.plain(rank.request_ids, pulls=rank.header.pulls)
                first = Finding(kind, violated, text, moment, moment)
                finding = self._by_kind.setdefault(kind, first)
                finding.count += 1
                finding.latest = moment
                if request and len(finding.requests) < LISTED_MAX:
                    finding.requests.append(request)
                yield New(kind, rank.name, request, text, moment)

    def _is_new(self, kind: Kind, request: Request | None, violated: Violated) -> bool:
        # A repeated read shows on decode and, through the end of its lease, on prefill.
        group = "lease" if kind in (STALE_READ, BY_MISREAD[recording.SPENT_LEASE]) else kind
        if request is None:
            key: tuple[object, ...] = (group, violated.node, violated.text)
        else:
            key = (group, request.id, request.pair)
        if key in self._counted:
            return False
        self._counted.remember(key, None)
        return True


def classify(violated: Violated) -> tuple[Kind, list[Pair]]:
    """Return the kind of a violation, and the requests that it is reported for."""
    own = [] if violated.pair is None else [violated.pair]
    match violated.evidence:
        case safety.ReusedUnderWrite(owner=victim):
            return PAGES_OVERWRITTEN, [victim]
        case safety.PostedToLostPage(page=safety.TakenPage(holder=victim)):
            return PAGES_OVERWRITTEN, [victim]
        case safety.FreedUnderWrite() | safety.PostedToLostPage():
            return FREED_UNDER_WRITE, own
        case safety.StaleReadUsed():
            return STALE_READ, own
        case safety.WrongData(what=what):
            return BY_MISREAD.get(what, UNKNOWN), own
        case safety.RoomShared(second=second, first_attempt=attempt):
            return ROOM_SHARED, [(second[0], attempt), second]
        case safety.Resurrected():
            return ROOM_RECREATED, own
        case safety.LoopEnded():
            return LOOP_ENDED, own
    return UNKNOWN._replace(invariant=violated.invariant), own
