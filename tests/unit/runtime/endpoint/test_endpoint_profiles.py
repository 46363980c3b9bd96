"""Endpoints under a profile with defects, as ``kvpoll run --real`` starts them."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage
from support.waiting import until

from kvpoll.runtime import KVPoll


@pytest.mark.parametrize("profile", ["reference", "reference+early-metadata-opens-the-room"])
def test_a_transfer_sees_metadata_that_arrived_before_it_was_admitted(profile):
    """Under the defect the room is WaitingForInput already, so opening it is no change of
    its poll.
    """
    with Stage(profile=profile) as stage:
        target = stage.decode.admit(7, stage.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1, 2])
        until(lambda: 7 in stage.prefill.rank.rooms, "the metadata")
        source = stage.prefill.admit(7)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        assert source.wanted == 2
        source.send([3, 4], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
