"""Faults of stage 1 of SGLang's prefill, by room number: it admits late, or its writes fail."""

from typing import Any

from engines.sglang.injected import probed_sender  # noqa: F401

from kvpoll.runtime.api.rank_client import RankClient
from kvpoll.runtime.hosting.writes import Writes

LATE = range(7000, 7100)
BROKEN = range(7100, 7200)
admit = RankClient._begin
post = Writes.post


def admit_late(self: RankClient, transfer: Any, *rest: Any) -> None:
    """Delay the whole admission: a rank chooses the attempt and opens the room in one step."""
    is_later_prefill_stage = self.rank.role == "sender" and self.rank.config.pp
    if is_later_prefill_stage and transfer.pair[0] in LATE:
        self.rank.host.after(0.5, admit, self, transfer, *rest)
    else:
        admit(self, transfer, *rest)


def post_or_fail(self: Writes, writer: Any, own: Any, *rest: Any) -> None:
    if self.host.rank.config.pp and own.room in BROKEN:
        self.host.rank.fail(own, "transfer_error", "refused by the test")
    post(self, writer, own, *rest)


RankClient._begin = admit_late
Writes.post = post_or_fail
