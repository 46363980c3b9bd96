"""Turns what an SGLang backend shows into events: its polls and its table of statuses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.spec import trace
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import POLL_NUMBERS, TERMINAL_POLLS
from kvpoll.testing.backend_cluster import NAMES


class Polls:
    """The senders or receivers of one rank. jobs: all that an engine has been given, by their
    number.
    """

    def __init__(self, cluster: Cluster, node: str, jobs: Mapping[int, Job]) -> None:
        self._cluster, self._node, self._jobs = cluster, node, jobs
        self._states: dict[int, str] = {}
        self._polled: dict[int, int] = {}  # the latest result
        self._revoked: set[int] = set()
        self._owners: dict[int, int] = {}  # by room: the request that opened it last

    def opened(self, number: int) -> None:
        """A sender or receiver is about to be created."""
        self._owners[self._jobs[number].room] = number
        self._states.pop(number, None)

    def polled(self, number: int, poll: int) -> None:
        """``poll`` has returned. It may lag behind the table of statuses, but not behind its own
        earlier result.
        """
        if (
            NAMES[poll] == "Bootstrapping"
            and number not in self._states
            and self._has_rival(number)
        ):
            return  # a backend may take time to reject it
        before, self._polled[number] = self._polled.get(number), poll
        state = self._states.get(number)
        is_ahead = state == "Failed" or POLL_NUMBERS.get(str(state), 0) > poll
        is_lagging = (
            is_ahead and NAMES[poll] not in TERMINAL_POLLS and (before is None or 0 < before < poll)
        )
        if poll != before and state != "Absent" and number not in self._revoked and not is_lagging:
            self._move(number, "Polled", NAMES[poll])

    def stored(self, room: int, poll: int) -> None:
        """The manager's table has a new value. Without a live owner, a message has put it there."""
        owner = self._owners.get(room)
        if owner is not None and self._states.get(owner) not in ("Absent", "Announced"):
            if NAMES[self._polled.get(owner, 1)] not in TERMINAL_POLLS:
                self._move(owner, "StatusStored", NAMES[poll])
        elif latest := [number for number, job in self._jobs.items() if job.room == room][-1:]:
            is_destination = (
                NAMES[poll] == "WaitingForInput" and NodeName.parse(self._node).is_prefill
            )
            self._move(
                latest[0],
                "DestinationRegistered" if is_destination else "StatusStored",
                "Announced",
            )

    def dropped(self, number: int, cause: str) -> None:
        """The scheduler has given a request up, whatever this rank has polled."""
        self._polled[number] = 0
        if self._states.get(number) not in (*TERMINAL_POLLS, "Absent", "Announced"):
            self._move(number, "GroupFailed", "Failed", cause)

    def rejected(self, number: int, cause: str) -> None:
        """The scheduler has ended a request before it made a sender or receiver. That is a failure
        of this side.
        """
        self._move(number, "RequestOpened", "Failed", cause)
        self.cleared(number, cause)

    def aborted(self, number: int) -> None:
        """The scheduler calls ``abort``. If it has polled Success here and waits for other ranks,
        it wants Failed.
        """
        if NAMES[self._polled.get(number, 0)] == "Success":
            self._revoked.add(number)

    def cleared(self, number: int, cause: str | None = None) -> None:
        """The scheduler is done with a sender or receiver."""
        self._move(number, "Cleared", "Absent", cause)

    def _has_rival(self, number: int) -> bool:
        room = self._jobs[number].room
        return any(
            self._jobs[other].room == room and state in POLL_NUMBERS
            for other, state in self._states.items()
        )

    def _move(self, number: int, fact: str, after: str, cause: str | None = None) -> None:
        own, before = self._jobs[number].incarnation, self._states.get(number, "Absent")
        if before != after:
            self._states[number] = after
            if before in ("Absent", "Announced") and after not in ("Absent", "Announced"):
                fact = "RequestOpened"
            role, lease = (
                "sender" if NodeName.parse(self._node).is_prefill else "receiver",
                "Unreserved",
            )
            self._cluster.emit(
                trace.Stepped,
                self._node,
                role,
                own,
                fact,
                own,
                None,
                before,
                after,
                lease,
                lease,
                cause,
                (),
            )


def watch_statuses(manager: Any, stored: Callable[[int, int], None]) -> None:
    """Report each write to the table of SGLang's ``CommonKVManager``, which may be overwritten
    before a poll.
    """

    class Table(dict[int, int]):
        def __setitem__(self, room: int, poll: int) -> None:
            stored(room, int(poll))
            super().__setitem__(room, poll)

    if type(getattr(manager, "request_status", None)) is dict:
        manager.request_status = Table(manager.request_status)
