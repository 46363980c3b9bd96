"""Defines the engine's side of a rank: its configuration, its record of a request, and its
events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import Incarnation, Poll
from kvpoll.statemachine.groups import PageGroup, Pages
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.messages import Publication


class RankConfig(NamedTuple):
    """Configures a rank: its name, its position in the engine, and the size of its pools.

    engine, node: the names of the engine and of this rank.
    epoch: identifies this process instance.
    dp, pp, tp, cp: the rank's indices within ``sizes``.
    pages, rows: the sizes of its KV and aux pools.
    layers: the layer ids that it holds; empty where layers are not modelled.
    follows_room: prefill dispatches to DP rank ``room mod dp``.
    groups: those of its cache; empty for a single one without a name.
    """

    engine: str
    node: str
    epoch: int
    sizes: Sizes
    pages: int
    rows: int
    dp: int = 0
    pp: int = 0
    tp: int = 0
    cp: int = 0
    layers: tuple[int, ...] = ()
    follows_room: bool = True
    dp_attention: bool = False
    groups: tuple[PageGroup, ...] = ()

    @property
    def all_groups(self) -> tuple[PageGroup, ...]:
        """Return the groups of the cache, even if there is only one."""
        return self.groups or (
            PageGroup(name="", first=0, pages=self.pages, optional=False, layers=self.layers),
        )


Chunk = tuple[Pages, bool, Any, Callable[[], bool] | None]
"""Holds the arguments of a ``Sender.send`` that waits: pages, last, aux, is_computed."""


class Entry:
    """Tracks one request on a rank, from ``admit`` to ``release``.

    engine: the prefill engine that serves it.
    rejected: why no room was opened for it.
    is_parked: it waits for an aborted request with the same room to end.
    pages: those published, or sent so far.
    row: its aux row on decode, or -1.
    chunks: how many were sent.
    unsent: chunks that wait to be computed.
    progress: the number of completed writes at the last renewal check.
    is_computing: the engine reports that it is still computing the prompt.
    prefill_dp: the prefill DP rank that the router has named to both sides, if it has.
    asked: the decode ranks whose grant this request waits for; None before it has asked.
    sent: with groups, how many pages of each were sent.
    extra_writes: with groups, the writes beyond one per chunk and destination.
    publication: on decode, what the writers must confirm, once the pages are published.
    """

    # These are class defaults, so a request stores only those that it uses.
    publication: Publication | None = None
    sent: tuple[int, ...] = ()
    extra_writes = 0

    def __init__(
        self,
        incarnation: Incarnation,
        engine: str,
        admitted_s: float,
        prefill_dp: int | None = None,
    ) -> None:
        self.incarnation = incarnation
        self.engine = engine
        self.admitted_s = admitted_s
        self.prefill_dp = prefill_dp
        self.rejected: str | None = None
        self.pages: Pages = ()
        self.asked: tuple[str, ...] | None = None
        self.row = -1
        self.chunks = 0
        self.progress = 0
        self.unsent: deque[Chunk] | None = None
        self.is_parked = False
        self.is_computing = False
        self.is_committed = False


class Client(Protocol):
    """Receives a rank's events, in its thread. Endpoints and simulated engines implement it."""

    def polled(self, pair: Pair, poll: Poll, cause: str | None) -> None:
        """Handle a room's new poll state. A rejected request is reported as "Failed"."""

    def pages_taken(self, entry: Entry, pages: Pages) -> None:
        """Record that the rank now holds these pages.

        It is about to publish them, or to write from them.
        """

    def pages_freed(self, own: Incarnation, pages: Pages, were_taken: bool) -> None:
        """Take pages back from the rank.

        were_taken: false for pages that the rank refused because the request had failed.
        """

    def clear_row(self, row: int) -> None:
        """Erase an aux row that is about to be published."""

    def digest_of(self, entry: Entry, aux: Any) -> bytes:
        """Return bytes that begin with the digest of the prompt that prefill sends, or none.

        aux: what the engine has given with this chunk. Only the last chunk's result counts.
        """

    def expected_digest(self, entry: Entry) -> tuple[bytes, int]:
        """Return the ``digest`` and ``digest_bytes`` of decode's ``Publication``."""

    def compares_prompt(self, entry: Entry) -> bool:
        """Return whether ``has_own_prompt`` has a digest to compare for this request."""

    def has_own_prompt(self, entry: Entry) -> bool:
        """Return whether the aux row, which prefill has just filled, shows the expected prompt."""

    def committed(self, entry: Entry) -> None:
        """Record that the engine starts to decode from the pages of a request."""

    def setup_finished(self, entry: Entry) -> None:
        """Handle the end of a request's lookup, whether it has succeeded or not."""

    def health_changed(self) -> None:
        """Handle a possible change of ``Rank.can_serve``."""
