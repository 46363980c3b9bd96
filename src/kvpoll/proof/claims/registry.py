"""States what is proved of the bootstrap server's table of ranks.

Its guards loop over a list of ranks, and a symbolic value cannot have an unknown length. So each
size is proved by itself. Epochs and the number of requests are unbounded, which covers any retries
and restarts of ranks. A server that starts late, or again, begins in the first situation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.proof.claims.claim import Assumption, Claim, Property, Situation
from kvpoll.proof.claims.rooms import CONCRETE_STEPS
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count
from kvpoll.statemachine.states import Registry

RANKS_MAX: Final = 4
NAMES: Final = tuple(f"rank{index}" for index in range(RANKS_MAX))
EPOCH: Final = Variable("epoch", Count)

ALL_REGISTERED: Final = Property(
    "all-registered", "The server is ready, and serves routes, only once every rank has registered."
)
ONE_ENGINE: Final = Assumption(
    "one-engine",
    "A bootstrap server starts empty. Only the ranks of one engine register with it, "
    "and each reports their number.",
    (CONCRETE_STEPS, "tests/unit/runtime/bootstrap/test_bootstrap_server.py"),
)


class RegistryHistory(NamedTuple):
    """Records an engine's ranks, and those that have ever registered with this server process."""

    ranks: frozenset[str]
    registered: frozenset[str] = frozenset()


class RegistryClaim(Claim):
    """Claims that decode is never given the routes of an engine that has not fully started."""

    role = "registry"
    scope = f"up to {RANKS_MAX} ranks, with any number of retries, crashes and late starts"
    goal = "Ready"
    properties = (ALL_REGISTERED,)
    assumptions = (ONE_ENGINE,)
    starts = tuple(
        Situation(Registry(), RegistryHistory(frozenset(NAMES[:size])))
        for size in range(1, RANKS_MAX + 1)
    )

    def details(self, history: RegistryHistory, fact: str) -> Sequence[Any]:
        ranks = sorted(history.ranks)
        any_names = [*ranks, "unknown"]
        by_fact: dict[str, Sequence[Any]] = {
            "RankRegistered": [(rank, EPOCH, len(ranks)) for rank in ranks],
            "RankUnregistered": [(name, EPOCH) for name in any_names],
            "RouteRequested": [None, *any_names],
        }
        return by_fact[fact]

    def remember(self, history: RegistryHistory, step: Step) -> RegistryHistory:
        if step.fact != "RankRegistered":
            return history
        rank, *_ = step.detail
        return history._replace(registered=history.registered | {rank})

    def violations(self, history: RegistryHistory, step: Step) -> Iterator[Property]:
        listed = {rank for rank, _epoch in step.after.ranks}
        if step.after.state == "Ready" and listed & history.registered != history.ranks:
            yield ALL_REGISTERED
        serves_route = step.fact == "RouteRequested" and step.times("AnswerRoute") > 0
        if serves_route and history.registered != history.ranks:
            yield ALL_REGISTERED

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        ranks = tuple((rank, Variable(f"epoch_of_{rank}", Count)) for rank, _ in state.ranks)
        return Situation(state._replace(ranks=ranks, puts=Variable("puts", Count)), history)

    def describe(self, history: RegistryHistory) -> str:
        return f"the engine has {', '.join(sorted(history.ranks))}"
