"""What a violation of each invariant means, in plain words.

``kvpoll list invariants`` has the exact statements.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from kvpoll.spec.invariants import INVARIANTS, Invariant

SYMPTOMS: Final = {
    "S1": "a KV page was freed while a write or read of it could still be in flight",
    "S2": "a stale message, timer or completion affected another request",
    "S3": "a request moved backwards or out of a final state",
    "S4": "a late event re-created a request that was already cleared",
    "S5": "decode accepted a KV cache that was incomplete or not its own",
    "S6": "decode waited on a prefill rank that was not running its request",
    "S7": "ranks of one group made different scheduling decisions",
    "S8": "pages were lost, double-allocated or released by the wrong owner",
    "S9": "a client got a false success or the wrong failure cause",
    "S10": "an illegal event was raised or a scheduler loop stopped",
    "S11": "KV pages were sent before they were computed",
    "S12": "two live requests shared one room number",
    "L1": "a request hung past its time limit",
    "L2": "one side failed and the other kept waiting",
    "L3": "requests deadlocked on each other's resources",
    "L4": "new requests still failed or hung after the faults had stopped",
    "L5": "expired entries were not cleaned up",
    "L6": "the scheduler blocked while waiting for a peer",
    "L7": "a timeout blamed a peer that could not have acted yet",
    "L8": "a request failed although nothing had gone wrong",
    "L9": "a request stalled although both sides were up and connected",
    "L10": "a request failed or stalled because of a fault elsewhere",
    "L11": "a retry failed because of an earlier attempt in its room",
    "L12": "a request kept running after its client had disconnected",
    "R1": "requests or pages were held too long, or leaked on an idle node",
    "R2": "state piled up for rooms that no request owns",
    "R3": "control requests or messages were repeated too often",
    "O1": "a queue gauge was wrong, or not zero on an idle node",
    "O2": "the health check passed while no request could finish",
}
"""Invariant id -> a clause that is true of every violation that its monitor reports."""


def in_words(invariant: str, known: Mapping[str, Invariant] = INVARIANTS) -> str:
    """Return what went wrong when an invariant broke. ``known`` may have a user's own ones."""
    if invariant in SYMPTOMS:
        return SYMPTOMS[invariant]
    if invariant in known:
        return f"it is not true that: {known[invariant].sentence.rstrip('.')}"
    return "it was violated"


def symptom(invariant: str, known: Mapping[str, Invariant] = INVARIANTS) -> str:
    """Return what went wrong, followed by the id: "a request hung past its time limit (L1)"."""
    return f"{in_words(invariant, known)} ({invariant})"


def with_names(text: str) -> str:
    """Add the name after each invariant id in a text: "S1" becomes "S1 (page-lifetime)"."""

    def with_name(found: re.Match[str]) -> str:
        return f"{found[0]} ({INVARIANTS[found[0]].name})"

    # An id in quotes is the name of something else, such as a mark.
    return re.sub(rf"(?<![\w'])(?:{'|'.join(INVARIANTS)})\b", with_name, text)
