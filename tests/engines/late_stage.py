"""Faults of one pipeline stage of SGLang's prefill, by room number: stage 1 admits late, or its writes fail."""

from typing import Any

import probed_sender  # noqa: F401

from kvpoll.runtime.hosting.writes import Writes
from kvpoll.statemachine.prefill.sender import Sender

LATE, BROKEN = range(7000, 7100), range(7100, 7200)
admit, post = Sender._open, Writes.post


def admit_late(self: Sender, entry: Any) -> None:
    if self.config.pp and entry.incarnation.room in LATE:
        self.host.after(0.5, admit, self, entry)
    else:
        admit(self, entry)


def post_or_fail(self: Writes, writer: Any, own: Any, *rest: Any) -> None:
    if self.rank.config.pp and own.room in BROKEN:
        self.rank.fail(own, "transfer_error", "refused by the test")
    post(self, writer, own, *rest)


Sender._open, Writes.post = admit_late, post_or_fail
