"""Registers a prefill rank, and each request's DP rank, with the bootstrap server."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.placement import listed_rank
from kvpoll.statemachine.prefill.conflict_relay import conflict_key
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.states import Registration

REFRESH_S: Final = 4.0
"""Interval at which the requests that wait for decode are checked for a new registration."""

REFRESH_CHECKS: Final = 64
"""Most requests to check at a time."""


class Placement(NamedTuple):
    """Names the DP rank that got a request.

    is_conflict: it has rejected it, because decode looks on another.
    """

    dp: int
    is_conflict: bool = False


class Registrar:
    """Drives the registration machine of one sender. ``on_left`` is called when it has
    unregistered.

    unsent: the requests' DP ranks that the server has not accepted yet.
    accepted: those that it has accepted, for as long as decode may query them.
    """

    def __init__(
        self, rank: Rank, on_left: Callable[[], None], decodes: DecodeRanks, endings: Endings
    ) -> None:
        self.rank = rank
        self._decodes = decodes
        self._endings = endings
        self.registration = Registration()
        self.unsent: dict[Incarnation, Placement] = {}
        self.accepted: dict[Incarnation, Placement] = {}
        self._on_left = on_left
        self._is_retry_armed = False

    @property
    def state(self) -> str:
        """Return the state of the registration machine."""
        return self.registration.state

    def register(self, fact: str) -> None:
        """Step the registration machine. A rank whose loop has stopped can still unregister."""
        rank = self.rank
        host = self.rank.host
        before = self.state
        is_leaving = fact in ("LeaveRequested", "UnregistrationAnswered")
        if rank.timers.stopped or (rank.stopped and not is_leaving):
            return
        self.registration, actions = host.machines.registration.step(self.registration, fact)
        engine = rank.config.engine
        attempt = self.registration.attempt
        for action, _ in actions:
            if action == "SendRegistration":
                detail = (rank.node, rank.epoch, math.prod(rank.config.sizes))
                host.request(rank.node, engine, "PUT /route", detail, attempt - 1, self._registered)
            elif action == "SendUnregistration":
                instance = (rank.node, rank.epoch)
                host.request(rank.node, engine, "DELETE /route", instance, 0, self._unregistered)
            elif action == "ArmRetry":
                host.mark(rank.node, "registration_retried")
                is_exhausted = self.state == "Exhausted"
                delay_s, low, high = decisions.register_delay(host.profile, attempt, is_exhausted)
                host.later(host.jitter(rank.node, delay_s, low, high), self.register, "RetryDue")
        if self.state != before:
            host.log(self.state.lower(), server=engine)
            rank.client.health_changed()
            if self.state == "Registered":
                self._resend_all()
            elif self.state == "Left":
                self._on_left()

    def _registered(self, status: int | str, body: Any) -> None:
        self.register("RegistrationAccepted" if status == 200 else "RegistrationFailed")

    def _unregistered(self, status: int | str, body: Any) -> None:
        self.register("UnregistrationAnswered")

    # -- which DP rank runs a request

    def dp_rank_to_list(self) -> int | None:
        """Return the DP rank to register for each request, or None if this rank registers none."""
        is_first_rank = self._decodes.bit == 0
        return listed_rank(self.rank.host.profile, self.rank.config) if is_first_rank else None

    def register_spare(self, own: Incarnation, kind: int) -> None:
        """Register a spare entry for a request whose own a draining decode has claimed.

        kind: ``FOR_FAILOVER`` or ``FOR_LATE_LEG`` of ``hosting/dp_table.py``.
        """
        rank = self.rank
        dp = self.dp_rank_to_list()
        if dp is None:
            return
        # A refresh would file an ordinary entry, which the room's next request could claim.
        self.accepted.pop(own, None)
        detail = ((own.room, kind), dp)
        rank.host.request(
            rank.node, rank.config.engine, "POST /register_dp_rank", detail, 0, self._spare_answered
        )

    def _spare_answered(self, status: int | str, body: Any) -> None:
        """No-op: the wait for a failover is shorter than the timeout of a call that has failed."""

    def register_dp_rank(self, own: Incarnation, placement: Placement, repeat: int = 0) -> None:
        """Register the DP rank of a request at the bootstrap server."""
        rank = self.rank
        key: Hashable
        if placement.is_conflict:
            key = conflict_key(own.room)
        elif own.room in rank.numbers:
            # Each side counts attempts by itself, so decode's number may differ from this one.
            key = own.room
        else:
            key = decisions.entry_key(rank.host.profile, own.pair)
        detail = (key, placement.dp)
        answered = partial(self._dp_rank_answered, own, placement)
        rank.host.request(
            rank.node, rank.config.engine, "POST /register_dp_rank", detail, repeat, answered
        )

    def _dp_rank_answered(
        self, own: Incarnation, placement: Placement, status: int | str, body: Any
    ) -> None:
        """Retry failed calls one at a time, however many there are (R3)."""
        host = self.rank.host
        if status == 200:
            if self.renew_listing(own):
                self.accepted[own] = placement
                if decisions.registers_until_heard(host.profile):
                    self.rank.timers.repeat(REFRESH_S, self._refresh)
            self._send_next()
        elif decisions.registers_until_heard(host.profile):
            self.unsent[own] = placement
            if not self._is_retry_armed:
                self._is_retry_armed = True
                host.later(host.profile.number("topology_retry_s"), self._retry)

    def _resend_all(self) -> None:
        """Send the accepted DP ranks again after a new registration, as they may be lost."""
        if self.accepted and decisions.registers_until_heard(self.rank.host.profile):
            self.unsent = self.accepted | self.unsent
            self.accepted = {}
            self._send_next()

    def _refresh(self) -> bool:
        """Register again, in turn, the DP ranks of requests that decode has not found.

        The server drops an entry after ``dp_entry_timeout_s``, and gives it to another request with
        the same room.
        """
        admitted_by_s = self.rank.timers.clock_s() - REFRESH_S
        if not self.unsent and not self.rank.stopped:
            for own in list(islice(self.accepted, REFRESH_CHECKS)):
                self._refresh_one(own, admitted_by_s)
        if not self._is_retry_armed:
            self._send_next()
        return bool(self.accepted)

    def _refresh_one(self, own: Incarnation, admitted_by_s: float) -> None:
        """Queue a DP rank for another registration, drop it, or move it to the end of the turn."""
        entry = self.rank.entries.get(own.pair)
        placement = self.accepted.pop(own)
        if not self.renew_listing(own):
            return
        has_waited = entry is not None and entry.admitted_s <= admitted_by_s
        if has_waited and not self._decodes.have_found(own):
            self.unsent[own] = placement
        else:
            self.accepted[own] = placement

    def renew_listing(self, own: Incarnation) -> bool:
        """Decide whether a request's DP rank stays listed for decode. Returns True if so.

        Decode must also find a request that has failed, so this steps the request's ending machine.
        """
        room = self.rank.rooms.get(own.room)
        if room is None or room.incarnation != own:
            return False
        if room.local.poll == "Bootstrapping":
            return True
        return self._endings.step_requests("KeepListed", "ListingDue", own)

    def _retry(self) -> None:
        self._is_retry_armed = False
        self._send_next(repeat=1)

    def _send_next(self, repeat: int = 0) -> None:
        """Send the oldest unsent DP rank that decode may still ask for.

        repeat: 1 if the server has just failed. One that answers gets the backlog as first calls.
        """
        while self.unsent and not self.rank.stopped:
            own = next(iter(self.unsent))
            placement = self.unsent.pop(own)
            if self.renew_listing(own):
                self.register_dp_rank(own, placement, repeat)
                return
