"""Refuses the rows that use declared words for what they cannot do, with the reason."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from kvpoll.spec.declarations import REPLY, SENDS_DECLARED, Declarations
from kvpoll.spec.rows import WORDS, Line
from kvpoll.spec.tables import PAIRS

MESSAGE_FACTS: Final = {
    ("sender", "KeepAliveReceived"): "KeepAlive",
    ("sender", "DestinationRegistered"): "Metadata",
    ("sender", "PeerAborted"): "Abort",
    ("receiver", "KeepAliveReceived"): "KeepAliveAck",
    ("receiver", "StatusReceived"): "Status",
    ("receiver", "AbortAcknowledged"): "AbortAck",
}
"""The built-in message behind each fact that is one."""

RANKED_FACTS: Final = frozenset(fact for _, fact in MESSAGE_FACTS) - {"KeepAliveReceived"}
"""The built-in facts whose detail begins with the index of the rank that has sent them."""

_UNREACHABLE: Final = frozenset({"Unreserved", "Reserved", "Settled"})
"""In these leases no write can reach the pages."""

_PROOFS_OF_QUIET: Final = frozenset({"all_have_drained", "no_write_outstanding"})

NO_SECOND_WRITE: Final = (
    "rows cannot post a write, or post one again: the engine's `send` does that; "
    "fail the request, or model the retry with a transport's hooks (docs/hooks.md)"
)
RESTS_ON_CLOCKS: Final = (
    "this row frees pages because time has passed, which is safe only if no process pauses and no "
    "write is late; kvpoll cannot check safety that rests on clocks, so wait for a message with "
    'promises = "quiet"'
)


def problems_with(role: str, fact: str, line: Line, declared: Declarations) -> Iterator[str]:
    """Yield why a row that a defect adds cannot work, each time with the remedy."""
    row = line.row
    is_declared = fact in declared.facts
    if is_declared and "Absent" in line.states:
        yield "a declared message opens no room, so it never arrives in Absent; leave that out"

    for action, arguments in row.actions:
        if action in SENDS_DECLARED and len(arguments) > 1:
            yield f"a declared message has no payload; write {action}({arguments[0]})"
        if action in SENDS_DECLARED and declared.received.keys() & arguments:
            yield f"{arguments[0]} goes to the {role}, so only the other side can send it"
        if action == REPLY and not is_declared and (role, fact) not in MESSAGE_FACTS:
            yield f"Reply answers a message, and {_what(fact)} is none; use Send"
        if role == "sender" and re.match(r"(Post|Repost|Retry|Resend|Re)Write", action):
            yield NO_SECOND_WRITE

    of_rank = {form.format(name) for name in declared.sets for form in ("note_{}", "in_{}")}
    used = of_rank.intersection((*WORDS["guard"](row), *row.updates))
    if used and not is_declared and fact not in RANKED_FACTS:
        ranked = [name for side, name in MESSAGE_FACTS if side == role and name in RANKED_FACTS]
        yield (
            f"{min(used)} needs the rank that has sent a message, and {_what(fact)} names none; "
            f"use it under {', '.join(ranked)} or a declared message"
        )

    counts = any(f"count_{name}" in row.updates for name in declared.counters)
    goes_on = "Transferring" in {declared.substates.get(state, state) for state in line.states}
    if fact == "WriteFailed" and counts and goes_on and not _fails(line, declared):
        yield NO_SECOND_WRITE
    yield from _problems_with_timers(line, declared)


def _problems_with_timers(line: Line, declared: Declarations) -> Iterator[str]:
    row = line.row
    proofs = _PROOFS_OF_QUIET | {f"all_{name}" for name in declared.sets}
    is_quiet = _UNREACHABLE.issuperset(line.leases or line.states) or proofs & set(row.guards)
    for name, timer in declared.timers.items():
        if f"timer_is_{name}" not in row.guards:
            continue
        if "ReleasePages" in dict(row.actions) and not is_quiet:
            yield RESTS_ON_CLOCKS
        has_failed = all(declared.substates.get(each, each) == "Failed" for each in line.states)
        if _fails(line, declared) and not has_failed and timer.limits != "request":
            yield f'this row fails the request, so give the timer {name} limits = "request"'


def _fails(line: Line, declared: Declarations) -> bool:
    return declared.substates.get(line.row.to, line.row.to) == "Failed"


def _what(fact: str) -> str:
    return "a row of pairs" if fact == PAIRS else fact
