"""Records, for the bootstrap server, which prefill DP rank runs each request."""

from __future__ import annotations

import math
from collections.abc import Hashable
from functools import partial
from typing import Final, NamedTuple

from kvpoll.spec.protocol import Profile
from kvpoll.statemachine.decisions import believes_in_attempts
from kvpoll.statemachine.machine import Machine
from kvpoll.statemachine.states import DpEntry

DISPLACED: Final = "displaced"

DISPLACED_S: Final = 5.0
"""A displaced entry waits this long for its asker.

One that nobody asks for must not reach a later request.
"""

SIBLINGS_S: Final = 1.0
"""A claimed entry is kept this long for the other ranks of a TP group, even if its room has been
registered again.

After that the newer entry wins, because two engines that were given the same epoch look like one
asker.
"""

FOR_FAILOVER: Final = 2**31
FOR_LATE_LEG: Final = 2**31 + 1
"""The attempt numbers, above any engine's, under which prefill registers a *spare* entry.

A draining decode claims a room's entry to report its rejection. A spare one leads the next replica
to the same DP rank: while prefill waits for a failover, or after that wait.
"""

LATE_FAILOVER_S: Final = 30.0
"""How long after the wait for a failover a decode leg may still be a late one."""

SOUGHT: Final = "sought"

Asked = tuple[int, int | None]
"""Names a room, and its attempt if the engine counts them."""


class _Filed(NamedTuple):
    entry: DpEntry
    expiry_s: float


def answer_of(machine: Machine, entry: DpEntry) -> int | None:
    """Return the DP rank with which the server answers a query for this entry, or None."""
    after, actions = machine.step(entry, "DpRankQueried")
    rank: int | None = after.rank if actions else None
    return rank


class DpTable:
    """Keeps the entries of one server, in the order of their expiry."""

    def __init__(self, machine: Machine, profile: Profile) -> None:
        self._machine = machine
        self._by_attempt = believes_in_attempts(profile)
        self._timeout_s = profile.number("dp_entry_timeout_s")
        self._reuse_wait_s = profile.number("reuse_wait_s")
        self._failover_wait_s = profile.number("failover_wait_s")
        self.filed: dict[Hashable, _Filed] = {}

    def key(self, asked: Asked) -> Hashable:
        """Return an entry's key: the bare room if the engine counts no attempts, as in SGLang."""
        room, attempt = asked
        return asked if attempt is not None and self._by_attempt else room

    def register(self, asked: Asked, rank: int, now_s: float) -> None:
        """File an entry for ``dp_entry_timeout_s``."""
        room, attempt = asked
        if attempt is None:
            self._drop_spares(room)
        # Removing an entry before it is filed again keeps the table in the order of expiry.
        known = self.filed.pop(self.key(asked), None)
        if known is not None and attempt is None and known.entry.rank != rank:
            self.filed.pop((room, DISPLACED), None)
            self._file((room, DISPLACED), known.entry, now_s)
        entry, _ = self._machine.step(known.entry if known else DpEntry(), "DpRankRegistered", rank)
        self._file(self.key(asked), entry, now_s)

    def _file(self, key: Hashable, entry: DpEntry, now_s: float) -> None:
        self.filed[key] = _Filed(entry, now_s + self._timeout_s)

    def _move(self, old_key: Hashable, new_key: Hashable, now_s: float) -> None:
        """File an entry anew under another key, in place of any that is there."""
        self.filed.pop(new_key, None)
        moved = self.filed.pop(old_key)
        self._file(new_key, moved.entry, now_s)

    def rank(self, asked: Asked, asker: Hashable | None, now_s: float) -> int | None:
        """Claim and return the DP rank of a request, or return None.

        asker: identifies the process instance of a decode replica.

        An entry under a bare room belongs to the first attempt of a replica that asks for it. A
        later request with the same room waits for an entry of its own. If two requests were
        registered before either was asked for, the second asker gets the displaced entry: both are
        then served, or both fail at once, and none waits in vain.
        """
        key = self.key(asked)
        if key not in self.filed and asker is not None:
            room, attempt = asked
            key = (room, attempt, asker)
            displaced = (room, DISPLACED)
            if room in self.filed and self._age_s(key, now_s) > SIBLINGS_S:
                self._move(room, key, now_s)
            elif key not in self.filed and self._age_s(displaced, now_s) < DISPLACED_S:
                self._move(displaced, key, now_s)
            elif key not in self.filed:
                self._claim_spare(room, key, now_s)
        return self._answer(key)

    def _claim_spare(self, room: int, key: Hashable, now_s: float) -> None:
        """File a room's spare entry under an asker's key, unless the asker has to wait longer.

        The asker may belong to the room's next request, whose own entry is about to be registered.
        """
        spare = min(
            (room, FOR_LATE_LEG), (room, FOR_FAILOVER), key=partial(self._age_s, now_s=now_s)
        )
        age_s = self._age_s(spare, now_s)
        if age_s > LATE_FAILOVER_S:
            return
        if (room, SOUGHT) not in self.filed:
            self._file((room, SOUGHT), self.filed[spare].entry, now_s)
        waited_s = self._age_s((room, SOUGHT), now_s)
        if spare == (room, FOR_LATE_LEG):
            is_due = waited_s >= self._failover_wait_s
        else:
            prefill_gives_up_soon = age_s >= self._failover_wait_s - self._reuse_wait_s
            is_due = waited_s >= self._reuse_wait_s or prefill_gives_up_soon
        if is_due:
            self._move(spare, key, now_s)
            self._drop_spares(room)

    def _drop_spares(self, room: int) -> None:
        for kind in (FOR_FAILOVER, FOR_LATE_LEG, SOUGHT):
            self.filed.pop((room, kind), None)

    def peek(self, asked: Asked) -> int | None:
        """Return a request's DP rank or None, for a replica that may not claim entries.

        Like SGLang's own clients, such a replica can get the entry of an earlier request with the
        same room.
        """
        room, _ = asked
        key = self.key(asked)
        return self._answer(key if key in self.filed else room)

    def _answer(self, key: Hashable) -> int | None:
        known = self.filed.get(key)
        return answer_of(self._machine, known.entry if known else DpEntry())

    def _age_s(self, key: Hashable, now_s: float) -> float:
        """Return how long ago an entry was filed; infinite if there is none."""
        if key not in self.filed:
            return math.inf
        return now_s - self.filed[key].expiry_s + self._timeout_s

    @property
    def next_expiry_s(self) -> float | None:
        """Return when the oldest entry expires; None without entries."""
        return next((filed.expiry_s for filed in self.filed.values()), None)

    def expire(self, now_s: float) -> None:
        """Drop the entries whose time is over."""
        while (expiry_s := self.next_expiry_s) is not None and expiry_s <= now_s:
            oldest = next(iter(self.filed))
            expired = self.filed.pop(oldest)
            self._machine.step(expired.entry, "EntryExpired")
