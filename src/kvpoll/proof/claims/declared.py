"""Extends the claims about a room to the words that a defect declares.

Substates, flags and counters are finite, so they only add templates. A set is one more mask. A
declared message may come at any time once the room exists, and one that promises quiet means what
``AbortAck`` does: the sender must keep that promise, and the receiver may rely on it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Any

from kvpoll.proof.claims import exchanges
from kvpoll.proof.claims.claim import Claim, Situation, Transition
from kvpoll.proof.steps import Step
from kvpoll.proof.symbolic.templates import Variable
from kvpoll.proof.symbolic.values import Count
from kvpoll.spec.declarations import REPLY, ROLES, SENDS_DECLARED, fact_of
from kvpoll.spec.protocol import Profile
from kvpoll.spec.tables import Role
from kvpoll.statemachine.declared import has_all_peers
from kvpoll.statemachine.states import Local

INDEX = Variable("index", Count)
"""The index of the rank that has sent a message."""


class DeclaredClaim(Claim):
    """Adds the declared facts and timers to the claim about a sender or a receiver.

    quiet_facts: those of the messages that promise quiet.
    failure_facts: those of the messages that the other side sends only for a failed request.
    """

    def __init__(self, profile: Profile) -> None:
        super().__init__(profile)
        self.declared = profile.roles[self.role].declared
        self.exchanges = exchanges.Exchanges(profile)
        received = self.declared.received
        self.quiet_facts = {fact_of(name) for name in received if received[name].promises}
        [peer] = [profile.roles[name] for name in ROLES if name != self.role]
        self.failure_facts = set(map(fact_of, received.keys() - _sent_without_failure(peer)))
        self._declared_facts = self.declared.facts
        self.lemmas += tuple(partial(_lacks_a_peer, name) for name in self.declared.sets)

    def facts(self) -> Iterable[str]:
        return [fact for fact in super().facts() if fact not in self._declared_facts]

    def inputs(self) -> Iterator[tuple[str, Any]]:
        yield from super().inputs()
        yield from ((fact, INDEX) for fact in self._declared_facts)
        yield from (("DeadlineReached", name) for name in self.declared.timers)

    def advance(self, situation: Situation, fact: str, detail: Any) -> Transition | None:
        if fact in self._declared_facts and (situation.state.poll == "Absent" or detail < 0):
            return None
        return super().advance(situation, fact, detail)

    def meaning_of(self, step: Step) -> Step:
        if not self.declared:
            return step
        actions = tuple(self._meaning_of_action(step, *action) for action in step.actions)
        if step.fact in self.quiet_facts:
            return step._replace(fact="AbortAcknowledged", actions=actions, declared=step.fact)
        return step._replace(actions=actions)

    def _meaning_of_action(self, step: Step, action: str, argument: Any) -> tuple[str, Any]:
        if action not in SENDS_DECLARED or not self.declared.sent[argument].promises:
            return action, argument
        # As in a row, an argument stands for the one rank that has asked.
        return "AcknowledgeAbort", step.fact if action == REPLY else None

    def describe_state(self, state: Local) -> str:
        return state.substate or state.poll


def _sent_without_failure(role: Role) -> set[str]:
    """Return the declared messages that a role can send for a request that has not failed."""
    return {
        arguments[0]
        for (state, _), rows in role.cells.items()
        for row in rows
        for action, arguments in row.actions
        if action in SENDS_DECLARED
        and {"Failed", "Draining", "Quarantined"}.isdisjoint(map(role.poll_of, (state, row.to)))
    }


def _lacks_a_peer(name: str, state: Local, _history: object) -> bool:
    return not has_all_peers(name, state)


def changes_declared_state(steps: Sequence[Step]) -> bool:
    """Return whether one of these concrete steps changes a substate or a declared variable."""
    return any(_declared_part(step.before) != _declared_part(step.after) for step in steps)


def _declared_part(state: Local) -> tuple[object, ...]:
    return state.substate, state.counts, state.sets
