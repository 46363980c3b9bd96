"""Orders the messages between the two tables, to show that every exchange of them ends.

If each answer comes later in the order than its message, a chain of answers is no longer than the
order. That can be checked for each table alone, and one step at a time. Any order will do, so
that of declared messages is taken from the rows that send them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any, Final

from kvpoll.proof.steps import Step
from kvpoll.spec.declarations import ROLES, SENDS_DECLARED
from kvpoll.spec.declared_rows import MESSAGE_FACTS
from kvpoll.spec.protocol import Profile
from kvpoll.spec.rows import Row
from kvpoll.spec.tables import Role
from kvpoll.statemachine.machine import Actions

ORDER: Final = ("KeepAlive", "KeepAliveAck", "Metadata", "Status", "Abort", "AbortAck")

SENT: Final = {
    "AnswerKeepAlive": "KeepAliveAck",
    "SendMetadata": "Metadata",
    "NotifyDecode": "Status",
    "AnswerDecode": "Status",
    "NotifyPrefill": "Abort",
    "AcknowledgeAbort": "AbortAck",
}
"""The message of each action that sends one."""


def restarts(role: str, fact: str, actions: Actions) -> bool:
    """Return whether these actions answer a message with one that may lead to it again."""
    return _goes_back(ORDER, MESSAGE_FACTS.get((role, fact)), actions)


def _goes_back(order: tuple[str, ...], received: str | None, actions: Actions) -> bool:
    if received is None:
        return False
    earlier = order[: order.index(received)]
    return any(_sent_by(*action) in earlier for action in actions)


def _sent_by(action: str, argument: Any) -> str | None:
    return str(argument) if action in SENDS_DECLARED else SENT.get(action)


class Exchanges:
    """Orders all messages of a profile. One that promises quiet has the place of AbortAck."""

    def __init__(self, profile: Profile) -> None:
        self._roles = {name: profile.roles[name] for name in ROLES}
        self._places = {
            name: "AbortAck" if message.promises else name
            for role in self._roles.values()
            for name, message in role.declared.received.items()
        }
        self._received = MESSAGE_FACTS | {
            (role.name, fact): self._places[name]
            for role in self._roles.values()
            for fact, name in role.declared.facts.items()
        }
        self.order = self._ordered() if self._places else ORDER

    def restarts(self, role: str, step: Step) -> bool:
        """Return whether a step answers with an earlier message, and could do so for ever."""
        received = self._received.get((role, step.fact))
        if not _goes_back(self.order, received, step.actions):
            return False
        return not any(_is_limited(self._roles[role], row) for row in step.rows)

    def _ordered(self) -> tuple[str, ...]:
        """Put each answer after its message, unless that closes a cycle."""
        earlier: dict[str, list[str]] = {name: [] for name in (*ORDER, *self._places.values())}
        # A row that changes the state is least likely to repeat, so it gives way.
        answers = sorted(self._answers(), key=lambda answer: bool(answer[2].to))
        for message, answer in (*pairwise(ORDER), *(each[:2] for each in answers)):
            earlier[answer].append(message)
            try:
                TopologicalSorter(earlier).prepare()
            except CycleError:
                earlier[answer].pop()
        return tuple(TopologicalSorter(earlier).static_order())

    def _answers(self) -> Iterator[tuple[str, str, Row]]:
        """Yield each message with what a row sends in answer. A row of pairs may follow any."""
        for role in self._roles.values():
            for (_, trigger), rows in role.cells.items():
                received = [
                    message
                    for (side, fact), message in self._received.items()
                    if side == role.name and (trigger == fact or trigger in role.leases)
                ]
                for row in rows:
                    for answer in () if _is_limited(role, row) else self._sent_in(row):
                        yield from ((message, answer, row) for message in received)

    def _sent_in(self, row: Row) -> Iterable[str]:
        sent = [_sent_by(action, "".join(arguments)) for action, arguments in row.actions]
        return [self._places.get(name, name) for name in sent if name is not None]


def _is_limited(role: Role, row: Row) -> bool:
    """Return whether a row uses up a declared variable that no row clears."""
    declared = role.declared
    uses = [
        *((name, f"{name}_left", f"count_{name}") for name in declared.counters),
        *((name, f"not {name}", f"set_{name}") for name in declared.flags),
        *((name, f"not in_{name}", f"note_{name}") for name in declared.sets),
    ]
    return any(
        guard in row.guards and update in row.updates and f"clear_{name}" not in role.update_names
        for name, guard, update in uses
    )
