"""A newcomer's mistake gets a message that names it."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage

from kvpoll.runtime import BadInput, KVPoll, Layout


def test_a_count_in_place_of_the_layers():
    with pytest.raises(BadInput, match=r"layers takes ids, such as range\(2\)"):
        Layout(2, pages=8, page_tokens=4, heads=1, head_dim=8)


@pytest.mark.parametrize("stamped", [True, "weights"])
def test_a_flag_or_one_name_in_place_of_the_stamped_traits(stamped):
    with pytest.raises(BadInput, match="stamped takes a tuple of names"):
        Layout(range(2), pages=8, page_tokens=4, heads=1, head_dim=8, stamped=stamped)


@pytest.mark.parametrize("payload", [b"", b"another"])
def test_a_forgotten_payload_is_told_from_a_wrong_one(payload):
    with Stage() as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([1], expect=b"digest")
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([2], last=True, payload=payload)
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        assert target.failure.startswith("prefill has computed another prompt: ")
        assert ("prefill sent no payload" in target.failure) == (not payload)


def test_pages_for_a_decode_that_wants_none_are_counted_right():
    with Stage() as stage:
        source, target = stage.ready(pages=())
        source.send([1, 2], last=True)
        for side in (source, target):
            assert side.wait(timeout_s=LIMIT_S) is KVPoll.Failed
            assert side.failure == "page_count_mismatch: prefill has 2 pages, decode published 0"
