"""States what is proved of a prefill rank's registration with its bootstrap server.

It is about one rank. With the registry's ``serves-routes``, an engine of any size becomes ready.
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
    comes,
    eventually,
    finitely_often,
)
from kvpoll.proof.claims.rooms import CONCRETE_STEPS, variables
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.values import Count
from kvpoll.statemachine.decisions import watches_server
from kvpoll.statemachine.states import Registration

RETRIES: Final = Property("retries", "A rank whose first registration fails tries again.")
REGISTERS: Final = Property(
    "registers",
    "A rank ends up registered, however late the server starts and however often it restarts.",
)
PACED: Final = Property(
    "paced",
    "At most one registration or retry is under way, and a pause follows a failure.",
)
UNREGISTERS: Final = Property(
    "unregisters",
    "A rank that leaves unregisters after its last registration, and then has left.",
)
SERVER_RECOVERS: Final = Assumption(
    "server-recovers",
    "In the end the bootstrap server stays up. Each call to it is answered or times out once, "
    "each retry comes, and a rank's health checks notice a restart.",
    ("L4", CONCRETE_STEPS),
)

_PUT_ANSWERS: Final = ("RegistrationAccepted", "RegistrationFailed")
_COUNT_MAX: Final = 2
"""The counts of registrations and retries stop here, where ``paced`` is already broken."""

SEARCHED_ATTEMPTS: Final = 100
"""The search for counterexamples follows a series of attempts up to this length."""


class RegistrationHistory(NamedTuple):
    """Records a rank's calls to its server.

    puts, retries, deletes: the registrations, pauses and unregistrations that are under way.
    has_failed: some registration has failed.
    is_outdated: the last registration may be void, because the server has restarted since it was
        sent, or because an unregistration may be applied after it.
    is_listed: the running server has accepted a registration.
    may_be_listed: a registration may have reached the server after the last unregistration.
    """

    puts: int = 0
    retries: int = 0
    deletes: int = 0
    has_started: bool = False
    has_failed: bool = False
    is_leaving: bool = False
    is_outdated: bool = False
    is_listed: bool = False
    may_be_listed: bool = False


class RegistrationClaim(Claim):
    """Claims that a rank keeps trying to register, and that it leaves cleanly."""

    role = "registration"
    scope = "any number of failures and restarts of the server"
    goal = "Registered"
    properties = (RETRIES, REGISTERS, PACED, UNREGISTERS, NO_ILLEGAL_FACT)
    assumptions = (SERVER_RECOVERS,)
    relies_on = ((REGISTERS, role, PACED), (UNREGISTERS, role, PACED))
    start = Situation(Registration(), RegistrationHistory())
    lemmas = (
        lambda state, history: state.attempt <= 0,
        lambda state, history: state.attempt <= 1,
        lambda state, history: history.deletes >= 0,
        lambda state, history: history.deletes <= 0,
        lambda state, history: history.deletes > 0,
    )
    duties = (
        eventually(
            "a registration ends",
            happens=comes(*_PUT_ANSWERS),
            once=lambda move: move.earlier.puts > 0,
        ),
        eventually(
            "a pause ends", happens=comes("RetryDue"), once=lambda move: move.earlier.retries > 0
        ),
        eventually(
            "an unregistration ends",
            happens=comes("UnregistrationAnswered"),
            once=lambda move: move.earlier.deletes > 0,
        ),
        finitely_often(
            "ends of unregistrations",
            comes("UnregistrationAnswered"),
            unless=lambda move: move.step.times("SendUnregistration") > 0,
        ),
        finitely_often("faults of the server", comes("RegistrationFailed", "ServerRestarted")),
    )

    def details(self, fact: str) -> Sequence[Any]:
        return [None]

    def can_happen(self, situation: Situation, fact: str, detail: Any) -> bool:
        history: RegistrationHistory = situation.history
        if fact in _PUT_ANSWERS:
            return history.puts > 0
        if fact == "RetryDue":
            return history.retries > 0
        if fact == "UnregistrationAnswered":
            return history.deletes > 0
        return fact != "Started" or not history.has_started

    def take(self, state: Any, fact: str, detail: Any) -> Step:
        if fact == "ServerRestarted" and not watches_server(self.profile):
            return Step(state, fact, detail, state)
        return super().take(state, fact, detail)

    def remember(self, history: RegistrationHistory, step: Step) -> RegistrationHistory:
        history = _with_fact(history, step.fact)
        for action, _ in step.actions:
            history = _with_action(history, action)
        return history

    def violations(self, move: Move) -> Iterator[Property]:
        earlier, step, history = move
        under_way = history.puts + history.retries
        has_failed = step.fact == "RegistrationFailed"
        if has_failed and not earlier.has_failed and not history.is_leaving and not under_way:
            yield RETRIES
        repeats_at_once = has_failed and not earlier.is_outdated and history.puts > 0
        if under_way > 1 or repeats_at_once:
            yield PACED

    def awaited(self, situation: Situation) -> Iterator[Property]:
        state, history = situation
        if history.is_leaving:
            if history.may_be_listed or state.state != "Left":
                yield UNREGISTERS
        elif history.has_started and not (history.is_listed and state.state == "Registered"):
            yield REGISTERS

    def template_of(self, situation: Situation) -> Situation:
        state, history = situation
        return Situation(
            state._replace(**variables(attempt=Count)), history._replace(**variables(deletes=Count))
        )

    def healthy_run(self, ranks: int) -> Iterator[tuple[str, Any]]:
        yield "Started", None
        yield "RegistrationAccepted", None

    def is_small(self, situation: Situation) -> bool:
        state, history = situation
        return bool(state.attempt <= SEARCHED_ATTEMPTS and history.deletes <= _COUNT_MAX)

    def describe(self, history: RegistrationHistory) -> str:
        return f"register_attempts is {self.profile.number('register_attempts'):g}"

    def describe_wait(self, situation: Situation) -> str:
        state, history = situation
        listing = "lists it" if history.is_listed else "does not list it"
        if history.is_leaving and history.may_be_listed:
            listing = "may still list it"
        return f"the rank stays {state.state}, and the server {listing}"


def _with_fact(history: RegistrationHistory, fact: str) -> RegistrationHistory:
    if fact in _PUT_ANSWERS:
        history = history._replace(puts=history.puts - 1, may_be_listed=True)
    match fact:
        case "Started":
            return history._replace(has_started=True)
        case "RegistrationAccepted":
            return history._replace(is_listed=not history.is_outdated)
        case "RegistrationFailed":
            return history._replace(has_failed=True)
        case "RetryDue":
            return history._replace(retries=history.retries - 1)
        case "ServerRestarted":
            return history._replace(is_outdated=True, is_listed=False)
        case "LeaveRequested":
            return history._replace(is_leaving=True)
        case "UnregistrationAnswered":
            return history._replace(deletes=history.deletes - 1)
    raise KeyError(fact)


def _with_action(history: RegistrationHistory, action: str) -> RegistrationHistory:
    if action == "SendRegistration":
        puts = min(_COUNT_MAX, history.puts + 1)
        return history._replace(puts=puts, is_outdated=history.deletes > 0, may_be_listed=True)
    if action == "ArmRetry":
        return history._replace(retries=min(_COUNT_MAX, history.retries + 1))
    if action == "SendUnregistration":
        return history._replace(
            deletes=history.deletes + 1, is_outdated=True, is_listed=False, may_be_listed=False
        )
    return history
