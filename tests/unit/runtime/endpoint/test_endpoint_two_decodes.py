"""One room number, and two decode ranks that only their names tell apart: DP ranks of an engine
have one epoch.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest
from support.endpoint_stage import LIMIT_S, Stage, fill, over, same_bytes
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, DecodeTransfer, KVPoll, Sizes

ROOM = 7


class Two(Stage):
    """``other`` is the second DP rank of decode."""

    other: DecodeEndpoint

    def published(self, decode: DecodeEndpoint, attempt: int | None = None) -> DecodeTransfer:
        """Its pages 0 and 1, of which prefill has heard."""
        target = decode.admit(ROOM, self.address, attempt)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) and target.publish([0, 1])
        until(lambda: decode.node in self.prefill.rank.peers.watched, "prefill hearing of it")
        return target


@pytest.fixture
def stage() -> Iterator[Two]:
    with Two(transport="shm", monitored=True, decode={"sizes": Sizes(dp=2), "epoch": 5}) as made:
        with DecodeEndpoint(replace(made.decode.settings, dp=1)) as made.other:
            yield made
        assert not made.prefill.violations + made.decode.violations + made.other.violations


@pytest.mark.parametrize("sent", [0, 1, 2])
def test_an_attempt_is_of_who_came_first_and_the_other_one_is_refused(
    stage: Two, sent: int
) -> None:
    """The second was taken for the first, and had Success for pages of which some or all had gone
    elsewhere.
    """
    source, target = stage.ready(room=ROOM, attempt=0)
    fill(stage.prefill, (0, 1), 1)
    for page in range(sent):
        source.send([page], last=page == 1)
    rival = stage.published(stage.other, 0)
    assert rival.wait(timeout_s=LIMIT_S) == KVPoll.Failed and rival.failure == "room_in_use"
    over(rival)
    for page in range(sent, 2):
        source.send([page], last=page == 1)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and same_bytes(stage, (0, 1), (0, 1))
    assert list(stage.prefill.rank.open_rooms) == [stage.decode.node]


@pytest.mark.parametrize("is_prefill_first", [False, True])
@pytest.mark.parametrize("was", ["served", "declined"])
def test_a_number_that_comes_back_on_another_decode_is_served(
    stage: Two, was: str, is_prefill_first: bool
) -> None:
    """It had Success without a byte, or was refused, or both sides waited for their deadlines."""
    if was == "served":
        source = stage.prefill.admit(ROOM)
        target = stage.published(stage.other)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) and source.send(
            [0, 1], last=True
        )
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        over(source, target)
    else:
        stage.other.decline(ROOM, stage.address)
        until(lambda: ROOM in stage.prefill.rank.rooms, "prefill hearing of it")
    early = stage.prefill.admit(ROOM) if is_prefill_first else None
    target = stage.published(stage.decode)
    source = early or stage.prefill.admit(ROOM)
    assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    fill(stage.prefill, (0, 1), 2)
    source.send([0, 1], last=True)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and same_bytes(stage, (0, 1), (0, 1))
