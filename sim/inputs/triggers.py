"""Validates the trigger of a fault against the values that events can have, to reject one that can
never match.
"""

from __future__ import annotations

import types
import typing
from collections.abc import Collection, Mapping
from typing import Any, Final

from kvpoll.sim.inputs.topology import Topology
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.protocol import REFERENCE, Protocol
from kvpoll.spec.source import Source, nearest
from kvpoll.spec.trace import EVENTS, NODE_FIELDS
from kvpoll.spec.vocabulary import MESSAGES, ROUTES
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender

KIND_NAMES: Final[dict[Any, str]] = {
    bool: "true or false", str: "text in quotes", int: "an integer", float: "a number",
}  # fmt: skip
"""The names of value types in error messages."""

ROLES: Final = {"P": "sender", "D": "receiver"}
"""The role of the rooms on each side."""

UNSENT: Final = {
    side: {each.__name__ for each in own.MESSAGES if each not in other.MESSAGES}
    for side, own, other in (("P", Sender, Receiver), ("D", Receiver, Sender))
}
"""The messages that each side only receives and never sends."""


def check_trigger(
    source: Source,
    path: tuple[str | int, ...],
    trigger: Mapping[str, Any],
    protocol: Protocol,
    topology: Topology,
) -> None:
    """Raise BadInput, with the nearest valid value, unless an event of this cluster can match the
    trigger.
    """
    event = trigger.get("event")
    if event is None:
        raise source.error(path, "a trigger needs `event`")
    if not isinstance(event, str) or event not in EVENTS:
        problem = f"unknown trace event {event!r}{nearest(event, EVENTS)}"
        raise source.error((*path, "event"), f"{problem}; `kvpoll list events` shows all")
    source.require_known(path, trigger, ("event", *EVENTS[event].__struct_fields__), "field")
    roles = [
        role
        for side, role in ROLES.items()
        if trigger.get("role", role) == role and str(trigger.get("node", side))[:1] in (side, "*")
    ]
    if not roles and "role" in EVENTS[event].__struct_fields__:
        owned = f"a {trigger['role']}'s rooms" if "role" in trigger else "rooms"
        raise source.error(
            path,
            f"{trigger['node']} never has {owned}: a prefill rank is a sender, decode a receiver",
        )
    forms, words = typing.get_type_hints(EVENTS[event]), _words(protocol, topology, roles)
    sender = str(trigger.get("node" if event == "Sent" else "sender", ""))
    words["message"] = [
        each for each in MESSAGES if each.partition(" ")[0] not in UNSENT.get(sender[:1], ())
    ]
    for name in trigger.keys() - {"event"}:
        _check_value(source, (*path, name), name, trigger[name], forms[name], words.get(name, ()))


def _check_value(
    source: Source,
    path: tuple[str | int, ...],
    name: str,
    value: Any,
    form: Any,
    words: Collection[str],
) -> None:
    if name == "t":
        raise source.error(
            path, "a trigger cannot match on `t`; remove it and set the fault's `at_s`"
        )
    kinds = typing.get_args(form) if typing.get_origin(form) is types.UnionType else (form,)
    kinds = (str,) if typing.get_origin(form) is typing.Literal else kinds
    if form is not Any and not any(
        isinstance(kind, type) and isinstance(value, kind) for kind in kinds
    ):
        wanted = " or ".join(KIND_NAMES[kind] for kind in kinds if kind in KIND_NAMES)
        problem = (
            f"must be {wanted}, got {value!r}"
            if wanted
            else "is not a scalar, so a trigger cannot match on it"
        )
        raise source.error(path, f"{name} {problem}")
    if (
        words
        and isinstance(value, str)
        and not any(
            word == value or (value[-1:] == "*" and word.startswith(value[:-1])) for word in words
        )
    ):
        raise source.error(path, f"no event has the {name} {value!r}{nearest(value, words)}")


def _node_names(topology: Topology) -> set[str]:
    """Return the name of each process, and of each group of ranks such as ``P0/dp1``."""
    paths = [name.split("/") for name in topology.processes]
    return {"/".join(path[: depth + 1]) for path in paths for depth in range(len(path))}


def _words(
    protocol: Protocol, topology: Topology, roles: Collection[str]
) -> dict[str, Collection[str]]:
    """Event field -> its possible values, where they are known before a run, for rooms of these
    roles.
    """
    rooms = [protocol.profile(REFERENCE).roles[role] for role in roles]
    polls = {state for role in rooms for state in role.states}
    leases = {lease for role in rooms for lease in role.leases}
    return {
        **dict.fromkeys(NODE_FIELDS, _node_names(topology)),
        "route": ROUTES,
        "role": tuple(ROLES.values()),
        "fact": {fact for role in rooms for fact in role.facts},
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
