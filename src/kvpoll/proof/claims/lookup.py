"""States that decode finds the prefill DP rank that runs a request (sglang#22901).

It runs ``statemachine/placement.py``, the server's table ``dp_entry`` and decode's ``resolution``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import (
    NO_ILLEGAL_FACT,
    Assumption,
    Claim,
    Move,
    Property,
    Situation,
    Size,
    comes,
    eventually,
    finitely_often,
)
from kvpoll.proof.claims.rooms import variables
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count
from kvpoll.statemachine import placement
from kvpoll.statemachine.decisions import registers_until_heard
from kvpoll.statemachine.hosting.dp_table import answer_of
from kvpoll.statemachine.machine import IllegalFact
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.states import DpEntry, Resolution

RIGHT_RANK: Final = Property(
    "right-rank",
    "Decode looks for a request on the DP rank that runs it, or the request fails.",
)
FINDS_RANK: Final = Property(
    "finds-rank",
    "A request that runs where the router says is not rejected, and decode learns its DP rank.",
)
DP_LISTING: Final = Assumption(
    "dp-listing",
    "Both sides get the same room, DP size and named rank, and act on their results. "
    "Prefill repeats a registration that is lost or has expired.",
    ("S6", "L9"),
)


class Routing(NamedTuple):
    """Describes a request's way to prefill.

    dp: the DP rank that runs it.
    named: the one that the router has named to both sides, if it has.
    """

    dp_size: int
    dp: int
    room: int
    named: int | None
    follows_room: bool
    dp_attention: bool

    @property
    def is_misrouted(self) -> bool:
        """Return whether the request runs elsewhere than the router has said."""
        if self.dp_size == 1:
            return False
        if self.named is not None:
            return self.named != self.dp
        return self.follows_room and self.room % self.dp_size != self.dp


class Lookup(NamedTuple):
    """Holds what prefill, the server and decode know of a request's DP rank.

    stage: "Unrouted", "Rejected" by either side, "Querying", "Pausing" before the next query, or
        "Found". A lookup that ends without a rank is "Abandoned".
    listed: the rank that prefill registers, if any.
    is_registering: that call is under way, or will be repeated.
    """

    stage: str = "Unrouted"
    resolution: Resolution = Resolution()
    entry: DpEntry = DpEntry()
    listed: int | None = None
    is_registering: bool = False


class LookupHistory(NamedTuple):
    """Records the DP rank that runs the request."""

    dp: int = 0


_NAMED: Final[Any] = Variable("named", Count)
_ROUTINGS: Final = [
    Routing(
        **variables(dp_size=Count, dp=Count, room=Count),
        named=named,
        follows_room=follows_room,
        dp_attention=dp_attention,
    )
    for named in (None, _NAMED)
    for follows_room in (True, False)
    for dp_attention in (True, False)
]
_DETAILS: Final[dict[str, Sequence[Any]]] = {
    "RequestRouted": _ROUTINGS,
    # The detail is the rank of an entry that an earlier request has left in the room, if any.
    "DpRankRegistered": [None, Variable("earlier_dp", Count)],
    "DpRankLost": [None],
    "QueryAnswered": [None],
    "QueryFailed": [None],
    "RetryDue": [None],
}


def _is_right(rank: int | None, history: LookupHistory) -> bool:
    return rank is None or rank == history.dp


class LookupClaim(Claim):
    """Claims that the check, the registration and the lookup of a DP rank fit together."""

    role = "lookup"
    scope = "any number of DP ranks and lost calls"
    goal = "Found"
    properties = (RIGHT_RANK, FINDS_RANK, NO_ILLEGAL_FACT)
    assumptions = (DP_LISTING,)
    start = Situation(Lookup(), LookupHistory())
    sizes = (Size(2, 2), Size(3, 3))
    lemmas = (
        lambda state, history: _is_right(state.listed, history),
        lambda state, history: _is_right(state.entry.rank, history),
        lambda state, history: _is_right(state.resolution.rank, history),
    )
    duties = (
        eventually(
            "prefill's call arrives",
            happens=comes("DpRankRegistered"),
            once=lambda move: move.step.before.is_registering,
        ),
        eventually(
            "decode's query or pause ends",
            happens=comes("QueryAnswered", "RetryDue"),
            once=lambda move: move.step.before.stage in ("Querying", "Pausing"),
        ),
        finitely_often("faults of the server", comes("DpRankLost", "QueryFailed")),
    )

    @classmethod
    def tables(cls) -> tuple[str, ...]:
        return ("dp_entry", "resolution")

    def facts(self) -> Iterable[str]:
        return _DETAILS

    def details(self, fact: str) -> Sequence[Any]:
        return _DETAILS[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        state: Lookup = situation.state
        if fact == "RequestRouted":
            return state.stage == "Unrouted" and 0 <= detail.dp < detail.dp_size
        if state.stage not in ("Querying", "Pausing"):
            return False
        if fact == "DpRankRegistered":
            return state.is_registering
        if fact == "DpRankLost":
            return state.listed is not None
        return (fact == "RetryDue") == (state.stage == "Pausing")

    def take(self, state: Lookup, fact: str, detail: Any) -> Step:
        for machine in self.machines.values():
            machine.rows = []
        try:
            step = Step(state, fact, detail, self._after(state, fact, detail))
        except IllegalFact:
            step = Step(state, fact, detail, state, is_legal=False)
        rows = [row for machine in self.machines.values() for row in machine.rows]
        return step._replace(rows=tuple(rows))

    def _after(self, state: Lookup, fact: str, detail: Any) -> Lookup:
        server = self.machines["dp_entry"]
        match fact:
            case "RequestRouted":
                return self._route(detail)
            case "DpRankRegistered":
                entry = state.entry
                if detail is not None:
                    entry, _ = server.step(entry, fact, detail)
                entry, _ = server.step(entry, fact, state.listed)
                return state._replace(entry=entry, is_registering=False)
            case "DpRankLost":
                # The call has failed, or the entry has expired or gone with its server.
                server.step(state.entry, "EntryExpired")
                repeats = registers_until_heard(self.profile)
                return state._replace(entry=DpEntry(), is_registering=repeats)
            case "RetryDue":
                resolution, queries = self.machines["resolution"].step(state.resolution, fact)
                stage = "Querying" if queries else "Abandoned"
                return state._replace(stage=stage, resolution=resolution)
        answer = answer_of(server, state.entry) if fact == "QueryAnswered" else None
        return self._resolve(state, "DpRankAnswered", answer, next_stage="Pausing")

    def _route(self, routing: Routing) -> Lookup:
        """Let both sides admit the request. Neither result depends on the other, or on time."""
        config = RankConfig(
            engine="prefill",
            node="prefill",
            epoch=0,
            sizes=Sizes(dp=routing.dp_size),
            pages=0,
            rows=0,
            dp=routing.dp,
            follows_room=routing.follows_room,
            dp_attention=routing.dp_attention,
        )
        conflict = placement.conflict(self.profile, config, routing.room, routing.named)
        topology = placement.topology(
            routing.dp_size, routing.follows_room, routing.room, routing.named
        )
        if conflict is not None or topology is None:
            return Lookup("Rejected")
        listed = placement.listed_rank(self.profile, config)
        state = Lookup(listed=listed, is_registering=listed is not None)
        return self._resolve(state, "TopologyLearned", topology, next_stage="Querying")

    def _resolve(self, state: Lookup, fact: str, detail: Any, next_stage: str) -> Lookup:
        """Step decode's table. Its lookup goes on if that orders anything, and ends otherwise."""
        resolution, actions = self.machines["resolution"].step(state.resolution, fact, detail)
        if actions:
            return state._replace(stage=next_stage, resolution=resolution)
        stage = "Abandoned" if resolution.rank is None else "Found"
        return state._replace(stage=stage, resolution=resolution)

    def remember(self, history: LookupHistory, step: Step) -> LookupHistory:
        return LookupHistory(step.detail.dp) if step.fact == "RequestRouted" else history

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        if step.after.stage == "Found" and not _is_right(step.after.resolution.rank, history):
            yield RIGHT_RANK
        if step.after.stage == "Rejected" and not step.detail.is_misrouted:
            yield FINDS_RANK

    def awaited(self, situation: Situation) -> Iterator[Property]:
        if situation.state.stage in ("Querying", "Pausing", "Abandoned"):
            yield FINDS_RANK

    def template_of(self, situation: Situation) -> Situation:
        state: Lookup = situation.state
        template = state._replace(
            resolution=state.resolution._replace(rank=_any("resolved", state.resolution.rank)),
            entry=state.entry._replace(rank=_any("filed", state.entry.rank)),
            listed=_any("listed", state.listed),
        )
        return Situation(template, LookupHistory(_any("running", situation.history.dp)))

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        last = ranks - 1
        yield "RequestRouted", Routing(ranks, last, 0, None, follows_room=False, dp_attention=True)
        yield "DpRankRegistered", None
        yield "QueryAnswered", None

    def describe(self, history: LookupHistory) -> str:
        return "the first step gives the DP size"

    def describe_state(self, state: Lookup) -> str:
        return f"Found dp {state.resolution.rank}" if state.stage == "Found" else state.stage

    def describe_wait(self, situation: Situation) -> str:
        return "decode never learns the DP rank"


def _any(name: str, rank: int | None) -> Any:
    """Return a variable in place of a DP rank, if there is one."""
    return None if rank is None else Variable(name, Count)
