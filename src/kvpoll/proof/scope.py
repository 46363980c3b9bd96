"""Finds the parts of a profile that a proof of its tables does not cover.

The assumptions are checked only for the reference's code. So any change outside the proved tables
prevents a proof, even one that looks harmless. Timeouts may be set freely, because the proof lets
every running timer fire at any time.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from kvpoll.proof.claims import CLAIMS, exchanges
from kvpoll.proof.claims.claim import Claim
from kvpoll.proof.claims.rooms import STAGES
from kvpoll.proof.claims.sender import promises_in
from kvpoll.spec.declarations import ROLES
from kvpoll.spec.protocol import REFERENCE, Profile, load
from kvpoll.spec.tables import Role

PROVED_DECISIONS: Final = ("dp_lookup",)
"""A claim runs all the code that these decisions select."""


def uses_tables(profile: Profile) -> bool:
    """Return whether the profile's ranks run the tables at all."""
    return profile["transfer"] != "pull"


def differs(claim: Claim) -> bool:
    """Return whether a claim may have another verdict than under the reference.

    Other claims rely on those of the rooms, so these always count.
    """
    profile = claim.profile
    reference = load().profiles[REFERENCE]
    if any(profile[name] != value for name, value in reference.values.items()):
        return True
    tables = claim.tables()
    return any(name in ROLES or profile.roles[name] != reference.roles[name] for name in tables)


def obstacles(profile: Profile) -> Iterator[str]:
    """Yield each reason why nothing may be reported as proved for this profile."""
    if not uses_tables(profile):
        yield "the profile uses the pull protocol, which has no tables"
        return

    protocol = load()
    reference = protocol.profiles[REFERENCE]
    set_by_defects = {name for defect in profile.defects for name in defect.values}
    for name, value in profile.values.items():
        selects_code = name in protocol.decisions or name in profile.engine
        is_changed = name in set_by_defects or (selects_code and value != reference[name])
        if is_changed and name not in PROVED_DECISIONS:
            yield f"{name}={value} acts outside the tables"
    for hook in profile.hooks:
        yield f"the hook {hook} acts outside the tables"
    proved_tables = {table for kind in CLAIMS for table in kind.tables()}
    for name, role in profile.roles.items():
        if name not in proved_tables and role != reference.roles[name]:
            yield f"the table {name} is changed, and has no proof"
    for name in ROLES:
        yield from _room_obstacles(profile.roles[name])


def _room_obstacles(role: Role) -> Iterator[str]:
    for state in role.states:
        if state not in STAGES:
            yield f"the {role.name}'s poll {state} has no known place in the order of polls"
    # These answers are given for an incarnation whose state is gone, so no step covers them.
    for fact, actions in role.stale.items():
        reports_success = any(promise.has_delivered for promise in promises_in(actions))
        if reports_success or "ReleasePages" in dict(actions):
            yield f"the {role.name} answers a stale {fact} with Success, or frees pages"
        if exchanges.restarts(role.name, fact, actions):
            yield f"the {role.name}'s answer to a stale {fact} may start a storm of messages"
