"""Chooses the explorations that show what the reference protocol guarantees on each transport."""

from __future__ import annotations

from typing import Final

from kvpoll.sim.inputs.topology import TRANSPORTS

SCENARIOS: Final = (
    "late-write",
    "false-suspicion",
    "peer-restart-small",
    "stale-resume",
    "write-unsettled",
    "drain",
)
"""The small scenarios in which getting pages back depends on the transport."""


def groups() -> list[list[str]]:
    """Return the names of the transports, with those together that give the same proofs."""
    by_proofs: dict[tuple[bool, ...], list[str]] = {}
    for name, proofs in TRANSPORTS.items():
        by_proofs.setdefault(tuple(proofs.values()), []).append(name)
    return list(by_proofs.values())


def cases() -> list[tuple[str, str]]:
    """Return (scenario, transport) of every exploration. The first of a group stands for all."""
    return [(scenario, group[0]) for group in groups() for scenario in SCENARIOS]
