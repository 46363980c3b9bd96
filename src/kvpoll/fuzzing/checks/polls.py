"""Turns what an SGLang backend shows into events: its polls and its table of statuses.

The two can differ for a while. A background thread writes to the table, and ``poll`` may return an
older or a remembered result. Only a change that a scheduler could act on becomes an event.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from kvpoll.engines.watch.recorder import statuses
from kvpoll.fuzzing.playing.cluster import Cluster, Job
from kvpoll.spec.node_name import NodeName
from kvpoll.spec.vocabulary import POLL_NAMES, POLL_NUMBERS, TERMINAL_POLLS

UNOPENED: Final = ("Absent", "Announced")
"""The states without a sender or receiver. In the second, a message has created the room."""

PIPELINE_TABLE: Final = "PPConsensusStore"
"""The class of the status table in a prefill pipeline."""


class Polls:
    """The senders or receivers of one rank. Requests are identified by their number in ``jobs``."""

    def __init__(self, cluster: Cluster, node: str, jobs: Mapping[int, Job]) -> None:
        self._cluster = cluster
        self._node = node
        self._jobs = jobs
        # Each request's state in the trace, and the last result of its ``poll``.
        self._states: dict[int, str] = {}
        self._results: dict[int, str] = {}
        self._aborted_after_success: set[int] = set()
        # The request that has opened each room last.
        self._owners: dict[int, int] = {}

    def opened(self, number: int) -> None:
        """Note that a sender or receiver is about to be created."""
        self._owners[self._jobs[number].room] = number
        self._states.pop(number, None)

    def polled(self, number: int, poll: int) -> None:
        """Note a result of ``poll``."""
        result = POLL_NAMES[poll]
        state = self._states.get(number)
        if result == "Bootstrapping" and state is None and self._is_room_in_use(number):
            # A backend may take some time to reject the second request of a room.
            return
        previous = self._results.get(number)
        self._results[number] = result
        if result == previous or state == "Absent" or number in self._aborted_after_success:
            return
        if not _lags(result, previous, state):
            self._move(number, "Polled", result)

    def stored(self, room: int, poll: int) -> None:
        """Note a write to the manager's table."""
        owner = self._owners.get(room)
        if owner is not None and self._states.get(owner) not in UNOPENED:
            if self._results.get(owner) not in TERMINAL_POLLS:
                self._move(owner, "StatusStored", POLL_NAMES[poll])
            return
        # No sender or receiver has the room, so a message has caused this.
        numbers = [number for number, job in self._jobs.items() if job.room == room]
        is_destination = (
            POLL_NAMES[poll] == "WaitingForInput" and NodeName.parse(self._node).is_prefill
        )
        fact = "DestinationRegistered" if is_destination else "StatusStored"
        if numbers:
            self._move(numbers[-1], fact, "Announced")

    def dropped(self, number: int, cause: str) -> None:
        """Note that the scheduler has given a request up, whatever this rank has polled."""
        self._results[number] = "Failed"
        if self._states.get(number) not in (*TERMINAL_POLLS, *UNOPENED):
            self._move(number, "GroupFailed", "Failed", cause)

    def rejected(self, number: int, cause: str) -> None:
        """Note that the scheduler has failed a request before it made a sender or receiver."""
        self._move(number, "RequestOpened", "Failed", cause)
        self.cleared(number, cause)

    def aborted(self, number: int) -> None:
        """Note that the scheduler calls ``abort``."""
        # It may still wait for other ranks, and then wants this one to go from Success to Failed.
        if self._results.get(number) == "Success":
            self._aborted_after_success.add(number)

    def cleared(self, number: int, cause: str | None = None) -> None:
        """Note that the scheduler is done with a sender or receiver."""
        self._move(number, "Cleared", "Absent", cause)

    def _is_room_in_use(self, number: int) -> bool:
        opened = (other for other, state in self._states.items() if state in POLL_NUMBERS)
        return any(self._jobs[other].room == self._jobs[number].room for other in opened)

    def _move(self, number: int, fact: str, after: str, cause: str | None = None) -> None:
        before = self._states.get(number, "Absent")
        if before == after:
            return
        self._states[number] = after
        if before in UNOPENED and after not in UNOPENED:
            fact = "RequestOpened"
        self._cluster.step(self._node, self._jobs[number], fact, before, after, cause)


def _lags(result: str, previous: str | None, state: str | None) -> bool:
    """Return whether a poll is only behind the table. Going back on itself is no such lag."""
    if state is None or result in TERMINAL_POLLS or previous == "Failed":
        return False
    is_table_ahead = state == "Failed" or POLL_NUMBERS.get(state, 0) > POLL_NUMBERS[result]
    has_advanced = previous is None or POLL_NUMBERS[previous] < POLL_NUMBERS[result]
    return is_table_ahead and has_advanced


def watch_statuses(manager: Any, stored: Callable[[int, int], None]) -> None:
    """Report each write to the status table of SGLang's ``CommonKVManager``.

    Polls alone would miss a status that is overwritten before the next one.
    """

    def changed(room: int, poll: int | None) -> None:
        if poll is not None:
            stored(room, int(poll))

    table = getattr(manager, "request_status", None)
    if isinstance(table, dict) or type(table).__name__ == PIPELINE_TABLE:
        manager.request_status = statuses.observed(table, changed)
