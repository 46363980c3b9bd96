"""A prefill rank's calls to its bootstrap server: its own registration, and the DP rank of each
request.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine import decisions
from kvpoll.statemachine.prefill.conflict_relay import conflict_key
from kvpoll.statemachine.prefill.decode_ranks import DecodeRanks
from kvpoll.statemachine.ranks.endings import Endings
from kvpoll.statemachine.ranks.rank import Rank
from kvpoll.statemachine.roles import Registration

REFRESH_S: Final = 4.0
REFRESH_CHECKS: Final = 64
"""How often, and how many at a time, the requests that wait for decode are checked for a new
registration.
"""


class Placement(NamedTuple):
    """The DP rank that got a request. is_conflict: it has rejected it, because decode looks on
    another.
    """

    dp: int
    is_conflict: bool = False


class Registrar:
    """Drives the registration machine of one sender. ``on_left`` is called when it has
    unregistered.

    unsent, accepted: the requests' DP ranks that the server has not accepted yet, and those that it
    has, for as long as decode may query them.
    """

    def __init__(
        self, rank: Rank, on_left: Callable[[], None], decodes: DecodeRanks, endings: Endings
    ) -> None:
        self.rank = rank
        self._decodes, self._endings = decodes, endings
        self.registration = Registration()
        self.unsent: dict[Incarnation, Placement] = {}
        self.accepted: dict[Incarnation, Placement] = {}
        self._on_left = on_left
        self._is_retry_armed = False

    @property
    def state(self) -> str:
        """The state of the registration machine."""
        return self.registration.state

    def register(self, fact: str) -> None:
        """Step the registration machine. A rank whose loop has stopped can still unregister."""
        rank, host, before = self.rank, self.rank.host, self.state
        if rank.timers.stopped or (
            rank.stopped and fact not in ("LeaveRequested", "UnregistrationAnswered")
        ):
            return
        self.registration, orders = host.machines.registration.step(self.registration, fact)
        engine, attempt = rank.config.engine, self.registration.attempt
        for order, _ in orders:
            if order == "SendRegistration":
                detail = (rank.node, rank.epoch, math.prod(rank.config.sizes))
                host.request(rank.node, engine, "PUT /route", detail, attempt - 1, self._registered)
            elif order == "SendUnregistration":
                host.request(
                    rank.node,
                    engine,
                    "DELETE /route",
                    (rank.node, rank.epoch),
                    0,
                    self._unregistered,
                )
            elif order == "ArmRetry":
                host.mark(rank.node, "registration_retried")
                delay = decisions.register_delay(host.profile, attempt, self.state == "Exhausted")
                host.later(host.jitter(rank.node, *delay), self.register, "RetryDue")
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

    def register_dp_rank(self, own: Incarnation, place: Placement, repeat: int = 0) -> None:
        """Register the DP rank of a request: under its bare room if the sides count attempts by
        themselves.
        """
        rank = self.rank
        key = (
            own.room
            if own.room in rank.numbers
            else decisions.entry_key(rank.host.profile, own.pair)
        )
        detail = conflict_key(own.room) if place.is_conflict else key, place.dp
        answered = partial(self._dp_rank_answered, own, place)
        rank.host.request(
            rank.node, rank.config.engine, "POST /register_dp_rank", detail, repeat, answered
        )

    def _dp_rank_answered(
        self, own: Incarnation, place: Placement, status: int | str, body: Any
    ) -> None:
        """Retry failed calls one at a time, however many there are (R3)."""
        host = self.rank.host
        if status == 200:
            if self.is_sought(own):
                self.accepted[own] = place
                if decisions.registers_until_heard(host.profile):
                    self.rank.timers.repeat(REFRESH_S, self._refresh)
            self._send_next()
        elif decisions.registers_until_heard(host.profile):
            self.unsent[own] = place
            if not self._is_retry_armed:
                self._is_retry_armed = True
                host.later(host.profile.number("topology_retry_s"), self._retry)

    def _resend_all(self) -> None:
        """This rank has registered anew, so the server may have lost the DP ranks that it had
        accepted.
        """
        if self.accepted and decisions.registers_until_heard(self.rank.host.profile):
            self.unsent, self.accepted = self.accepted | self.unsent, {}
            self._send_next()

    def _refresh(self) -> bool:
        """Register again, in turn, the DP ranks of requests that decode has not found.

        The server drops an entry after ``dp_entry_timeout_s``, and gives it to another request with
        the same room.
        """
        rank, before_s = self.rank, self.rank.timers.clock_s() - REFRESH_S
        for own in (
            list(islice(self.accepted, REFRESH_CHECKS))
            if not self.unsent and not rank.stopped
            else ()
        ):
            entry, place = rank.entries.get(own.pair), self.accepted.pop(own)
            if not self.is_sought(own):
                continue
            self.accepted[own] = place
            if (
                entry is not None
                and entry.admitted_s <= before_s
                and not self._decodes.have_found(own)
            ):
                self.unsent[own] = self.accepted.pop(own)
        if not self._is_retry_armed:
            self._send_next()
        return bool(self.accepted)

    def is_sought(self, own: Incarnation) -> bool:
        """May decode still ask where this request runs? It must also find one that has failed, to
        learn of that.
        """
        room = self.rank.rooms.get(own.room)
        if room is None or room.incarnation != own:
            return False
        return room.local.poll == "Bootstrapping" or self._endings.orders(
            "KeepListed", "ListingDue", own
        )

    def _retry(self) -> None:
        self._is_retry_armed = False
        self._send_next(repeat=1)

    def _send_next(self, repeat: int = 0) -> None:
        """Only a call to a server that has just failed counts as a repeat; one that answers gets
        the backlog.
        """
        while self.unsent and not self.rank.stopped:
            own = next(iter(self.unsent))
            place = self.unsent.pop(own)
            if self.is_sought(own):
                self.register_dp_rank(own, place, repeat)
                return
