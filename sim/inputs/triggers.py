"""Rejects a fault's trigger that no event of the scenario's cluster can ever match.

A trigger names a type of trace event and values of its fields. Without this check, a misspelled
value would only show after the run, as a fault that never fired.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Collection
from typing import Any, Final

from kvpoll.sim.inputs.scenario_checks import Table
from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.declarations import fact_of
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol
from kvpoll.spec.source import Place, Source, nearest
from kvpoll.spec.trace import EVENTS, NODE_FIELDS
from kvpoll.spec.vocabulary import MESSAGES, ROUTES
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender

TYPE_NAMES: Final[dict[Any, str]] = {
    bool: "true or false",
    str: "text in quotes",
    int: "an integer",
    float: "a number",
}
"""The types that a trigger can match, with their names in error messages."""

ROLES: Final = {"P": "sender", "D": "receiver"}
"""The role of the rooms on each side, by the first letter of its nodes' names."""

NEVER_SENT: Final = {
    "P": {kind.__name__ for kind in Sender.MESSAGES if kind not in Receiver.MESSAGES},
    "D": {kind.__name__ for kind in Receiver.MESSAGES if kind not in Sender.MESSAGES},
}
"""The types of messages that each side only receives, as traces name them."""


def check_trigger(
    source: Source, place: Place, trigger: Table, protocol: Protocol, topology: Topology
) -> None:
    """Raise BadInput, with the nearest valid value, unless some event can match the trigger."""
    event = trigger.get("event")
    if event is None:
        raise source.error(place, "a trigger needs `event`")
    if not isinstance(event, str) or event not in EVENTS:
        problem = f"unknown trace event {event!r}{nearest(event, EVENTS)}"
        raise source.error((*place, "event"), f"{problem}; `kvpoll list events` shows all")
    event_fields = EVENTS[event].__struct_fields__
    source.require_known(place, trigger, ("event", *event_fields), "field")

    roles = _possible_roles(trigger)
    if not roles and "role" in event_fields:
        rooms = f"a {trigger['role']}'s rooms" if "role" in trigger else "rooms"
        raise source.error(
            place,
            f"{trigger['node']} never has {rooms}: a prefill rank is a sender, decode a receiver",
        )

    annotations = typing.get_type_hints(EVENTS[event])
    possible_values = _possible_values(protocol, topology, roles)
    possible_values["message"] = _possible_messages(trigger, protocol)
    for name in trigger.keys() - {"event"}:
        value = trigger[name]
        problem_with_type = _type_problem(name, value, annotations[name])
        if problem_with_type is not None:
            raise source.error((*place, name), problem_with_type)
        known = possible_values.get(name)
        if known and isinstance(value, str) and not _matches_any(value, known):
            problem = f"no event has the {name} {value!r}{nearest(value, known)}"
            raise source.error((*place, name), problem)


def _possible_roles(trigger: Table) -> list[str]:
    """Return the roles that agree with the trigger's ``role`` and ``node``, where it has them."""
    roles = []
    for side, role in ROLES.items():
        fits_role = trigger.get("role", role) == role
        fits_node = str(trigger.get("node", side)).startswith((side, "*"))
        if fits_role and fits_node:
            roles.append(role)
    return roles


def _possible_messages(trigger: Table, protocol: Protocol) -> list[str]:
    """Return the messages that the trigger's sender can send: all, if it names no sender."""
    sender_field = "node" if trigger["event"] == "Sent" else "sender"
    side = str(trigger.get(sender_field, ""))[:1]
    never_sent = NEVER_SENT.get(side, ())
    # The first word of a name such as "Status Success" is its type.
    types = {name: name.partition(" ")[0] for name in MESSAGES}
    types |= {name: message.carrier for name, message in protocol.messages.items()}
    return [name for name, kind in types.items() if kind not in never_sent]


def _possible_values(
    protocol: Protocol, topology: Topology, roles: Collection[str]
) -> dict[str, Collection[str]]:
    """Return the values of each event field that are known before a run, for these roles."""
    tables = [protocol.profile(REFERENCE).roles[role] for role in roles]
    polls = {state for table in tables for state in table.states}
    leases = {lease for table in tables for lease in table.leases}
    declared = [fact_of(name) for name, each in protocol.messages.items() if each.to in roles]
    return {
        **dict.fromkeys(NODE_FIELDS, topology.node_names),
        "route": ROUTES,
        "role": tuple(ROLES.values()),
        "fact": {fact for table in tables for fact in table.facts}.union(declared),
        "poll_before": polls,
        "poll_after": polls,
        "lease_before": leases,
        "lease_after": leases,
        "state": polls,
        "status": ("refused", "timeout"),
        "pool": ("kv", "aux"),
        "outcome": ("admit", "conclude", "drop"),
        "invariant": INVARIANTS,
    }


def _type_problem(name: str, value: object, annotation: Any) -> str | None:
    """Return why an event field with this annotation can never equal the value, or None."""
    if name == "t":
        return "a trigger cannot match on `t`; remove it and set the fault's `at_s`"
    if annotation is Any:
        return None
    allowed = _types_of(annotation)
    if any(isinstance(kind, type) and isinstance(value, kind) for kind in allowed):
        return None
    wanted = " or ".join(TYPE_NAMES[kind] for kind in allowed if kind in TYPE_NAMES)
    if not wanted:
        return f"{name} is not a scalar, so a trigger cannot match on it"
    return f"{name} must be {wanted}, got {value!r}"


def _types_of(annotation: Any) -> tuple[Any, ...]:
    origin = typing.get_origin(annotation)
    if origin is types.UnionType:
        return typing.get_args(annotation)
    if origin is typing.Literal:
        return (str,)
    return (annotation,)


def _matches_any(pattern: str, values: Collection[str]) -> bool:
    """Return whether a pattern matches one of the values. A final "*" matches any ending."""
    if pattern.endswith("*"):
        return any(value.startswith(pattern[:-1]) for value in values)
    return pattern in values
