"""Reduces a violation's evidence to the key that all violations of one mistake share.

Files of known findings store these keys, so their spelling is part of that format. They resemble
the sentences of violations, but are made from the fields, and survive a rewording.
"""

from __future__ import annotations

import re
from typing import Final

from kvpoll.fuzzing.checks.sources import without_line
from kvpoll.fuzzing.checks.tags import FROM_FREED, OF_TOKEN
from kvpoll.spec.evidence import liveness, safety, upkeep
from kvpoll.spec.evidence.rendering import Evidence
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.trace import Violated

Symptom = tuple[str, str]
"""An invariant's id, and a key."""

SENT_FROM_FREED: Final = "it was sent from a page that had been freed"
KEY_LENGTH_MAX: Final = 120

_SIDE_LABELS: Final = {"prefill": "P", "decode": "D", "bootstrap": "B", "router": "R", None: ""}

_BY_SIDE_ALONE: Final = ("L1", "L4", "L8", "L10", "S7")
"""The invariants whose key is only the side: their evidence depends on which rank comes first."""

_NUMBER: Final = re.compile(r"\d+(\.\d+)?")

_EXCEPTION_HEAD: Final = re.compile(r"(?P<head>\): [^\d\[{]{0,60}).*")
"""Splits "KIND in FUNCTION (FILE): MESSAGE" where the message starts to vary between runs.

That is at its first number or collection. A trace stores an exception only in this form.
"""


def symptoms(violated: Violated) -> list[Symptom]:
    """Return a violation's symptoms. A leak has one for each table, so that none hides another."""
    invariant = violated.invariant
    side = _side_of(violated.node)
    if invariant in _BY_SIDE_ALONE:
        is_at_router = side == _SIDE_LABELS["router"]
        return [(invariant, "" if is_at_router else side)]
    match violated.evidence:
        case upkeep.Leftovers(tables=tables):
            keys = [f"{side}: {without_line(entries.table)}" for entries in tables]
        case safety.IllegalFact(fact=rule):
            keys = [f"{side}: {rule}"]
        case safety.LoopEnded(cause=cause):
            keys = [_exception_key(cause)]
        case evidence:
            without_numbers = _NUMBER.sub("N", without_line(_key_of(evidence)))
            keys = [f"{side}: {without_numbers[:KEY_LENGTH_MAX]}"]
    return [(invariant, key) for key in keys]


def broken_rule(violated: Violated) -> str:
    """Return the rule of the engine's contract that a violation is about, or ""."""
    evidence = violated.evidence
    return evidence.fact if isinstance(evidence, safety.IllegalFact) else ""


def queue_key(evidence: liveness.StillQueued) -> str:
    """Identify where a request hangs."""
    status = f" with the status {evidence.poll}" if evidence.poll else ""
    return f"the {evidence.queue} queue{status}"


def _side_of(node: str) -> str:
    return _SIDE_LABELS[NodeName.parse(node).role]


def _exception_key(cause: str) -> str:
    """Identify an exception by its class, its place and the start of its message."""
    return _EXCEPTION_HEAD.sub(r"\g<head>", without_line(cause)).strip()


def _key_of(evidence: Evidence) -> str:
    """Describe evidence without what varies between runs. "N" stands for any number."""
    match evidence:
        case safety.PageOverwritten():
            return f"a write from {evidence.posted_by} landed on {evidence.pool}"
        case safety.MovedBack():
            return f"{evidence.fact} moved the room from {evidence.before} back to {evidence.after}"
        case safety.Resurrected():
            return f"{evidence.fact} brought a cleared room back as {evidence.poll}"
        case safety.WrongData() if evidence.found == FROM_FREED:
            return SENT_FROM_FREED
        case safety.WrongData():
            data, _, _ = evidence.what.partition(OF_TOKEN)
            return f"wrong {data}"
        case safety.WrongPage():
            found = _contents_key(evidence.found)
            return (
                f"page N, component {evidence.source}: expected room N (attempt N), found {found}"
            )
        case safety.WrongRow(found=None):
            return "aux row: expected room N (attempt N), found nobody"
        case safety.WaitsForWrongPeer(mistake=safety.WrongRank()):
            return "P took the pages, the request runs on P, and D has not ended"
        case safety.WaitsForWrongPeer():
            mistake = "P in epoch N took pages meant for its epoch N"
            return f"{mistake}, the request runs on P, and D has not ended"
        case safety.RoomShared():
            return "room N (attempt N) was opened while attempt N of the room was live"
        case liveness.NotNotified():
            distinct_sides = dict.fromkeys(_side_of(node) for node in evidence.failed)
            sides = ", ".join(distinct_sides)
            is_after_handshake = isinstance(evidence, liveness.NotNotifiedAfterHandshake)
            stage = " after the handshake" if is_after_handshake else ""
            return f"still live N s after it could know that {sides} failed{stage}"
        case liveness.StepBlocked():
            return f"one step waited N s for {evidence.on} (at most N s)"
        case upkeep.PagesHeld():
            return "its pages are still held N s after the client got its answer"
    return evidence.kind


def _contents_key(found: safety.NoData | safety.OtherData) -> str:
    """Describe what a wrong page has held."""
    if isinstance(found, safety.NoData):
        return "nothing"
    if isinstance(found.request, safety.OtherRequest):
        return "page N of another request"
    return f"page N of room N (attempt N) from {found.source}"
