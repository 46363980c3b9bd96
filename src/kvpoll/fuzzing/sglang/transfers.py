"""Observes the senders or receivers of one rank, and turns what they do into events."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from kvpoll.fuzzing.checks import polls
from kvpoll.fuzzing.playing.cluster import Job
from kvpoll.fuzzing.sglang import contract
from kvpoll.spec.vocabulary import POLL_NAMES

if TYPE_CHECKING:
    from sglang.srt.disaggregation.base.conn import BaseKVManager, BaseKVReceiver, BaseKVSender

    from kvpoll.fuzzing.sglang.cluster import SGLangCluster


class Transfers:
    """Follows the first sender or receiver of each request.

    A retracted request gets another pair, whose polls are not followed.

    arriving: the job that the scheduler is adding to its queue, until that has a transfer.
    """

    def __init__(self, cluster: SGLangCluster, node: str, manager: BaseKVManager) -> None:
        self._cluster = cluster
        self._polls = polls.Polls(cluster, node, cluster.jobs)
        self._contract = contract.Contract(cluster.calls)
        self._job_numbers: dict[BaseKVSender | BaseKVReceiver, int] = {}
        self.arriving: Job | None = None
        polls.watch_statuses(manager, self._status_stored)

    def rejected(self, job: Job) -> None:
        """Record that the scheduler has ended a request without making a transfer for it."""
        self._polls.rejected(job.number, "rejected")

    def dropped(self, job: Job, cause: str) -> None:
        """Record that the scheduler has failed a request whose transfer it may not have cleared."""
        if job.number in self._job_numbers.values():
            self._polls.dropped(job.number, cause)

    def _status_stored(self, room: int, poll: int) -> None:
        newest_first = reversed(self._cluster.jobs.values())
        job = next((job for job in newest_first if job.room == room), None)
        self._contract.stored(job, poll)
        if room not in self._cluster.reopened:
            self._polls.stored(room, poll)

    # -- hooks: each gets the backend's method, and then that method's arguments

    def _open(
        self,
        original: Callable[..., None],
        transfer: BaseKVSender | BaseKVReceiver,
        *args: object,
        **kwargs: int,
    ) -> None:
        job = self.arriving
        self.arriving = None
        if job is None:
            self._cluster.reopened.add(kwargs.get("bootstrap_room"))
        else:
            self._job_numbers[transfer] = job.number
            self._polls.opened(job.number)
        original(transfer, *args, **kwargs)
        if self._cluster.backend != "kvpoll":  # kvpoll gets the prompt through its own hooks.
            # A retry has the prompt of the job that it repeats.
            prompt = b"prompt %d" % (job.retries or job).number if job else b""
            self._cluster.suite.opened(transfer, prompt)

    def _poll(self, original: Callable[..., int], transfer: BaseKVSender | BaseKVReceiver) -> int:
        poll = original(transfer)
        if transfer in self._job_numbers and poll in POLL_NAMES:
            self._polls.polled(self._job_numbers[transfer], int(poll))
        return poll

    def _fail(self, original: Callable[..., None], transfer: BaseKVSender | BaseKVReceiver) -> None:
        if transfer in self._job_numbers:
            self._polls.dropped(self._job_numbers[transfer], "another rank has failed")
        original(transfer)

    def _abort(
        self,
        original: Callable[..., None],
        transfer: BaseKVSender | BaseKVReceiver,
        *args: object,
        **kwargs: object,
    ) -> None:
        if transfer in self._job_numbers:
            self._polls.aborted(self._job_numbers[transfer])
        original(transfer, *args, **kwargs)

    def _clear(
        self, original: Callable[..., None], transfer: BaseKVSender | BaseKVReceiver
    ) -> None:
        original(transfer)
        if transfer in self._job_numbers:
            self._polls.cleared(self._job_numbers.pop(transfer))

    def _record(
        self,
        original: Callable[..., object],
        transfer: BaseKVSender | BaseKVReceiver,
        *args: object,
        method_name: str,
        **kwargs: object,
    ) -> object:
        number = self._job_numbers.get(transfer)
        job = None if number is None else self._cluster.jobs.get(number)
        return self._contract.call(job, method_name, original, transfer, *args, **kwargs)


def hooks_for(
    transfer_class: type[BaseKVSender | BaseKVReceiver],
) -> Iterator[tuple[str, Callable[..., object]]]:
    """Yield the names of a class's methods, each with a method of ``Transfers`` to wrap it in.

    The recording hooks come first, so that they are innermost and see only the backend's code.
    """
    for name in contract.RECORDED_METHODS:
        if hasattr(transfer_class, name):
            yield name, functools.partial(Transfers._record, method_name=name)
    observers: dict[str, Callable[..., object]] = {
        "__init__": Transfers._open,
        "failure_exception": Transfers._fail,
        "abort": Transfers._abort,
        "clear": Transfers._clear,
    }
    for name, hook in observers.items():
        if hasattr(transfer_class, name):
            yield name, hook
    # A backend may have ``poll`` under further names.
    for name in dir(transfer_class):
        if getattr(transfer_class, name, None) is transfer_class.poll:
            yield name, Transfers._poll
