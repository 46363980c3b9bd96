"""Checks from end to end that the KV in decode's pages belongs to their request.

Each prefill rank pairs requests with decode's pages by itself, and can get that wrong: two requests
may have one room, and an answer may be older than the pages. So decode does not rely on the
pairing. It numbers each *publication* of pages. A writer's Success carries a *receipt*, which names
the publication that its writes went to, and the digest of the prompt that it has computed. Decode
counts a Success only if both are its own.

``kvpoll prove`` runs ``is_for`` and ``compare`` on symbolic values.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from kvpoll.spec.vocabulary import AMBIGUOUS, Incarnation
from kvpoll.statemachine.decode.finder import PeerRank
from kvpoll.statemachine.ranks.host import Problem
from kvpoll.statemachine.ranks.messages import Publication, Receipt, Status
from kvpoll.statemachine.ranks.rank import LIVE, Rank

OTHER_PROMPT: Final = (
    "prefill has computed another prompt: two requests had one room, its answers were mixed up, "
    "or the LoRA adapter or images differ"
)
"""A request fails with this if a receipt or its aux row shows KV of another prompt."""

WRONG_PROMPT: Final = Problem(cause=OTHER_PROMPT, reason="")

UNKNOWN_PROMPT: Final = Problem(
    cause=AMBIGUOUS,
    reason=(
        "a prefill rank has sent no digest of its prompt; "
        "pass payload= to the last send on every prefill rank, in every pipeline stage"
    ),
)

UNKNOWN_LEG: Final = Problem(
    cause=AMBIGUOUS,
    reason=(
        "a draining decode has rejected a request in this room, and prefill cannot tell a failover "
        "from a new request; pass attempt= to admit on both sides, "
        "or a digest of the prompt to send(payload=) and publish(expect=)"
    ),
)


def is_for(publication: Publication, receipt: Receipt | None) -> bool:
    """Return whether a Success is about these pages. Any other is stale."""
    return receipt is not None and receipt.publication == publication.number


def compare(publication: Publication, receipt: Receipt) -> tuple[Publication, Problem | None]:
    """Add one writer's receipt to what is known. A problem means that the request must fail."""
    if not publication.digest_bytes:
        return publication, None
    if not receipt.digest:
        return publication, UNKNOWN_PROMPT
    if not publication.digest:
        return publication._replace(digest=receipt.digest), None
    return publication, None if receipt.digest == publication.digest else WRONG_PROMPT


def check(
    rank: Rank, routes: Sequence[PeerRank], own: Incarnation, success: Status
) -> Problem | None:
    """Take an accepted Success, and return why its KV must not be used, or None."""
    entry = rank.entries.get(own.pair)
    if entry is None or entry.publication is None:
        return None
    if entry.incarnation != own or rank.poll(entry) not in LIVE:
        return None
    # The engine reads the aux row, so that must be of this prompt too.
    if routes and routes[0].bit == success.bit and not rank.client.has_own_prompt(entry):
        return WRONG_PROMPT
    if success.cause == AMBIGUOUS and not rank.client.compares_prompt(entry):
        return UNKNOWN_LEG
    if success.receipt is None:
        return None
    entry.publication, problem = compare(entry.publication, success.receipt)
    return problem
