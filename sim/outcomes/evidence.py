"""Turns the recorded text of a violation into the sentence that a person reads.

The recorded text is data. Traces and seed stores hold it, ``replay`` compares it, and the fuzzer
recognizes a saved finding by it. It therefore keeps its exact rooms and table names, which
``--verbose`` and ``--json`` show. Everything else goes through ``plain``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from kvpoll.spec.invariants.monitor import SAID
from kvpoll.spec.trace import Pair

Rewording = tuple[str, str | Callable[[re.Match[str]], str]]
"""A pattern and its replacement, as for ``re.sub``."""

READABLE_DIGITS: Final = 6
"""A longer room number was drawn at random, and tells the reader nothing."""

_LEAKED: Final = {"requests": "request", "kv_pages": "KV page", "dp_entries": "DP routing record"}
_DECIDED: Final = {"admit": "admitted", "conclude": "finished", "drop": "dropped"}


def _leak(found: re.Match[str]) -> str:
    tables = {name: int(count) for count, name in re.findall(r"(\d+) in ([^,]+)", found[1])}
    leaked = {noun: tables[name] for name, noun in _LEAKED.items() if name in tables}
    if not leaked:
        # Here the table's name is the only clue to what has leaked.
        return f"the node is idle, but still has entries of past requests: {found[1]}"
    things = [f"{count:,} {noun}{'' if count == 1 else 's'}" for noun, count in leaked.items()]
    verb = "was" if sum(leaked.values()) == 1 else "were"
    return f"{' and '.join(things)} {verb} never released"


def _gauge(found: re.Match[str]) -> str:
    name, reported, queued = found.groups()
    if queued in (None, reported):
        return f"{name} is {reported} on an idle node; expected 0"
    return f"{name} is {reported}, but the queue holds {queued}"


def _decision(found: re.Match[str]) -> str:
    number, own, own_request, other, other_request = found.groups()
    return (
        f"at scheduling decision {number}, this rank {_DECIDED.get(own, own)} {own_request} "
        f"but another rank {_DECIDED.get(other, other)} {other_request}"
    )


def _stale_event(found: re.Match[str]) -> str:
    fact, meant, own, poll_before, lease_before, poll_after, lease_after = found.groups()
    room, attempt, _epoch = own.split(", ")
    request = f"room {room} (attempt {attempt})"
    is_same_attempt = meant.startswith(f"{room}, {attempt}, ")
    addressee = "another run of this process" if is_same_attempt else "another request or attempt"
    if poll_before != poll_after:
        effect = f"moved {request} from {poll_before} to {poll_after}"
    elif lease_before != lease_after:
        effect = f"moved the pages of {request} from {lease_before} to {lease_after}"
    else:
        effect = f"was applied to {request} in {poll_before}"
    return f"{fact} was meant for {addressee}, but {effect}"


REWORDINGS: Final[Mapping[str, tuple[Rewording, ...]]] = {
    "S1": (
        ("was not settled", "could still be in flight"),
        (", now of ", ", which now belongs to "),
    ),
    "S2": (
        (
            r"(\w+) meant for \((.*?)\) moved \((.*?)\) from (\w+)/(\w*) to (\w+)/(\w*)",
            _stale_event,
        ),
    ),
    "S5": (
        (
            r"^page (\d+), component (\S+): expected (.*), found",
            r"page \1 should hold the KV of \3 from \2, but holds",
        ),
        (r"^aux row: expected (.*), found", r"the metadata (aux row) of \1 was written for"),
    ),
    "S6": (
        (
            r"took the pages, the request runs on (.*), and (\S+) has not ended",
            r"was given decode's pages, but the request runs on \1, and \2 is still waiting",
        ),
    ),
    "S7": (
        (
            r"^decision (\d+) of \S+: (\w+) (.*) here, (\w+) (.*) on the rank that came first",
            _decision,
        ),
        (
            r"^collective (\d+) of \S+: (\S+) (.*) here, (\S+) (.*) on (\S+)$",
            r"at collective \1, this rank was in \2 (shape \3) but \6 was in \4 (shape \5)",
        ),
    ),
    "S8": (
        (
            r"^(\w+): (\d+) free \+ (\d+) owned, but (\d+) pages in all",
            r"the \1 pool has \4 pages, but \2 are free and \3 are in use",
        ),
    ),
    "S9": (("never committed", "never accepted the KV"),),
    "L1": (
        ("^the room has not ended", "the request is still open on this rank"),
        ("^the room was never opened", "this rank has still not opened the request"),
    ),
    "L2": (
        (
            r"^still live (\S+) s after it could know that",
            r"this rank was still waiting \1 s after it could have learned that",
        ),
    ),
    "L8": (("and nothing had been done to it", "although no fault or abort affected it"),),
    "R1": (("^left on an idle node: (.*)", _leak), ("^its pages", "the request's pages")),
    "R2": (
        (
            r"^nobody opened the room within (\S+) s, and it is still there",
            r"this rank has kept a room for \1 s without a request for it",
        ),
        ("rooms that nobody opened", "rooms are kept without a request"),
    ),
    "O1": (
        ("^on an idle node: ", ""),
        (r"(\S+) says ([^\s,;]+)(?:, counted (\d+))?", _gauge),
        ("not reported, counted", "is not reported, but the queue holds"),
    ),
    "O2": (
        ("^says it is healthy", "the health check passes"),
        ("^answers as if", "the bootstrap server answers as if"),
    ),
}
"""Invariant id -> what is replaced in its texts, in this order."""

UNDER_PULL: Final[Mapping[str, tuple[Rewording, ...]]] = {
    "S1": ((r"\bwrite (\d+)", r"transfer \1"),),
    "S11": ((r"\bwrite (\d+)", r"transfer \1"),),
    "L7": (("had not been told where to write", "had not been asked for the KV yet"),),
    "L9": (
        ("it has not received the pages that decode has published", "it has not heard from decode"),
        ("it has not started to write", "decode has not started to read"),
        ("it has not heard that prefill succeeded", "prefill has finished, but this rank has not"),
    ),
}
"""Further replacements for the pull protocol, whose reads are recorded as writes."""


def plain(
    invariant: str, text: str, names: Mapping[Pair, str] | None = None, *, pulls: bool = False
) -> str:
    """Return a violation's ``text`` in the user's terms.

    ``names`` has the ids of requests. ``pulls`` says that the run used the pull protocol.
    """
    rewordings = REWORDINGS.get(invariant, ())
    if pulls:
        rewordings += UNDER_PULL.get(invariant, ())
    for pattern, replacement in rewordings:
        text = re.sub(pattern, replacement, text)
    return with_request_names(str(text), names or {})


def with_request_names(text: str, names: Mapping[Pair, str]) -> str:
    """Replace each room by its request's id. Without an id, a long room keeps its last digits."""
    text = SAID.sub(lambda found: names.get((int(found[1]), int(found[2])), found[0]), text)
    return re.sub(rf"\broom \d+(\d{{{READABLE_DIGITS}}})", r"room ...\1", text)
