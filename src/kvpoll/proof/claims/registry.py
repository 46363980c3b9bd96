"""States what is proved of the bootstrap server's table of ranks.

A rank's name is an index here. A server that starts late, or again, begins in the first situation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import (
    NO_ILLEGAL_FACT,
    Assumption,
    Claim,
    Move,
    Property,
    Situation,
    Size,
)
from kvpoll.proof.claims.rooms import (
    CONCRETE_STEPS,
    INDEX,
    REQUIRED,
    is_subset,
    ranks_in,
    variables,
)
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count, Mask
from kvpoll.statemachine.states import Registry

EPOCH: Final = Variable("epoch", Count)
LISTED_EPOCH: Final = Variable("listed_epoch", Count)

ALL_REGISTERED: Final = Property(
    "all-registered", "The server is ready, and serves routes, only once every rank has registered."
)
SERVES_ROUTES: Final = Property(
    "serves-routes",
    "It is ready as soon as all ranks are listed, and serves each one's route until it leaves.",
)
LISTS_RANKS: Final = Property(
    "lists-ranks", "It lists the newest process of each rank that has registered and not left."
)
ONE_ENGINE: Final = Assumption(
    "one-engine",
    "A bootstrap server starts empty. Only the ranks of one engine register with it, "
    "and each reports their number.",
    (CONCRETE_STEPS,),
)
RANK_LIST: Final = Assumption(
    "rank-list",
    "The four methods that read and change the server's list of ranks act as they do on a set.",
    (CONCRETE_STEPS,),
)

_ANSWERS: Final = ("AnswerRoute", "AnswerNotReady", "AnswerUnknownRank", "AnswerStale")


class MaskedRegistry(Registry):
    """Stands for a registry of any size, which a list cannot.

    Its ``ranks`` are a mask and one epoch. A step reads only the epoch of the rank that its fact
    names, and nothing is assumed of it, so that one stands for whichever rank that is.
    """

    ranks: Any

    def size(self) -> int:
        mask, _epoch = self.ranks
        count: int = mask.bit_count()
        return count

    def epoch_of(self, rank: Any) -> int | None:
        mask, epoch = self.ranks
        return epoch if is_subset(1 << rank, mask) else None

    def with_rank(self, rank: Any, epoch: int) -> Registry:
        mask, _epoch = self.ranks
        return self._with(mask | 1 << rank, epoch)

    def without_rank(self, rank: Any) -> Registry:
        mask, epoch = self.ranks
        return self._with(mask & ~(1 << rank), epoch)

    def _with(self, mask: Any, epoch: Any) -> Registry:
        return self._replace(ranks=(mask, epoch))


def listed_in(state: Any) -> int:
    """Return the mask of the ranks that a registry lists."""
    if isinstance(state, MaskedRegistry):
        mask: int = state.ranks[0]
        return mask
    return sum(1 << rank for rank, _epoch in state.ranks)


class RegistryHistory(NamedTuple):
    """Records an engine's ranks, and those that have ever registered with this server process.

    is_shrinking: all ranks were listed, and none has registered since.
    """

    ranks: int
    registered: int = 0
    is_shrinking: bool = False


def _any_registry(listed: Any, **fields: Any) -> Registry:
    return MaskedRegistry(**fields)._with(listed, LISTED_EPOCH)


class RegistryClaim(Claim):
    """Claims that decode is given an engine's routes when it has fully started, and not before."""

    role = "registry"
    scope = "any number of ranks, retries, crashes and late starts"
    goal = "Ready"
    properties = (ALL_REGISTERED, SERVES_ROUTES, LISTS_RANKS, NO_ILLEGAL_FACT)
    assumptions = (ONE_ENGINE, RANK_LIST)
    start = Situation(_any_registry(listed=0), RegistryHistory(**variables(ranks=Mask)))
    sizes = (Size(1, 2), Size(2, 2), Size(3, 3), Size(4, 4))
    lemmas = (
        lambda state, history: is_subset(listed_in(state), history.registered),
        lambda state, history: is_subset(history.registered, history.ranks),
        lambda state, history: is_subset(history.ranks, history.registered),
        lambda state, history: is_subset(history.ranks, listed_in(state)),
        lambda state, history: not _is_complete(state, history),
        lambda state, history: state.size() == 0,
    )

    def details(self, fact: str) -> Sequence[Any]:
        by_fact: dict[str, Sequence[Any]] = {
            "RankRegistered": [(INDEX, EPOCH, REQUIRED)],
            "RankUnregistered": [(INDEX, EPOCH)],
            "RouteRequested": [None, INDEX],
        }
        return by_fact[fact]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        if detail is None:
            return True
        rank = detail if fact == "RouteRequested" else detail[0]
        if rank < 0:
            return False
        if fact != "RankRegistered":
            return True
        _rank, _epoch, required = detail
        ranks = situation.history.ranks
        return is_subset(1 << rank, ranks) and required == ranks.bit_count()

    def remember(self, history: RegistryHistory, step: Step) -> RegistryHistory:
        if step.fact != "RankRegistered":
            return history._replace(is_shrinking=history.is_shrinking and bool(step.after.size()))
        rank, *_ = step.detail
        return history._replace(
            registered=history.registered | 1 << rank,
            is_shrinking=_is_complete(step.after, history),
        )

    def violations(self, move: Move) -> Iterator[Property]:
        _, step, history = move
        is_ready = step.after.state == "Ready"
        if is_ready and not is_subset(history.ranks, listed_in(step.after) & history.registered):
            yield ALL_REGISTERED
        serves_route = step.fact == "RouteRequested" and step.times("AnswerRoute") > 0
        if serves_route and not is_subset(history.ranks, history.registered):
            yield ALL_REGISTERED
        if not is_ready and _is_complete(step.after, history):
            yield SERVES_ROUTES
        if step.fact == "RouteRequested" and not _answers_lookup(step, history):
            yield SERVES_ROUTES
        if not _keeps_list(step):
            yield LISTS_RANKS

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        template = _any_registry(
            listed=Variable("listed", Mask),
            state=state.state,
            draining=state.draining,
            **variables(puts=Count),
        )
        return Situation(template, history._replace(**variables(ranks=Mask, registered=Mask)))

    def first_situation(self, ranks: int) -> Situation:
        return super().first_situation(ranks)._replace(state=Registry())

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        for rank in range(ranks):
            yield "RankRegistered", (rank, 0, ranks)
        yield "RouteRequested", None
        for rank in range(ranks):
            yield "RouteRequested", rank
            yield "RankUnregistered", (rank, 0)

    def is_small(self, situation: Situation) -> bool:
        return bool(situation.state.puts <= situation.history.ranks.bit_count() + 1)

    def describe(self, history: RegistryHistory) -> str:
        return f"the engine has ranks {ranks_in(history.ranks)}"


def _is_complete(state: Registry, history: RegistryHistory) -> bool:
    return history.ranks != 0 and is_subset(history.ranks, listed_in(state))


def _answer_of(step: Step) -> str | None:
    """Return the answer that a server sends, which is the first action."""
    return next(iter(step.actions), (None,))[0]


def _answers_lookup(step: Step, history: RegistryHistory) -> bool:
    answer = _answer_of(step)
    if step.detail is not None and step.before.epoch_of(step.detail) is None:
        return answer in ("AnswerNotReady", "AnswerUnknownRank")
    # A request that was admitted before its ranks began to leave must still find them.
    return answer == "AnswerRoute" if history.is_shrinking else answer in _ANSWERS


def _keeps_list(step: Step) -> bool:
    """Return whether a step leaves the list as it should, for the one rank that it can change."""
    if step.fact == "RouteRequested":
        return listed_in(step.after) == listed_in(step.before)
    rank, epoch, *_ = step.detail
    before = step.before.epoch_of(rank)
    after = step.after.epoch_of(rank)
    is_outdated = before is not None and before > epoch
    if step.fact == "RankRegistered":
        return after is not None and after == (before if is_outdated else epoch)
    # The server drops a rank's address if it confirms the removal.
    removes = before is not None and not is_outdated
    is_confirmed = _answer_of(step) == "AnswerRoute"
    if _answer_of(step) is None or is_confirmed != removes:
        return False
    return after is not None and after == before if is_outdated else after is None
