"""A newcomer's mistake gets a message that names it."""

from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage

from kvpoll.runtime import BadInput, KVPoll, Layout, TransferError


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


@pytest.mark.parametrize("digest", [{"expect": b"prompt"}, {"digest_bytes": 6}], ids=str)
def test_a_digest_without_aux_rows_is_not_blamed_on_the_prompt(digest):
    with Stage(layout=replace(LAYOUT, rows=0)) as stage:
        _, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        with pytest.raises(TransferError, match="rows >= 1"):
            target.publish([0], **digest)


@pytest.mark.parametrize("kind", ["mha", "mla"])
def test_two_groups_with_one_layer_id(kind):
    """One group's writer would count for the other's layer, which then stayed unwritten."""
    indexer = replace(LAYOUT, layers=(1, 2), kind=kind, heads=1, rows=0, name="indexer")
    with pytest.raises(BadInput, match="two groups have the same layer"):
        replace(LAYOUT, name="full", more=(indexer,))
    assert replace(LAYOUT, name="full", more=(replace(indexer, layers=(2, 3)),)).more


def test_pages_for_a_decode_that_wants_none_are_counted_right():
    with Stage() as stage:
        source, target = stage.ready(pages=())
        source.send([1, 2], last=True)
        for side in (source, target):
            assert side.wait(timeout_s=LIMIT_S) is KVPoll.Failed
            assert side.failure == "page_count_mismatch: prefill has 2 pages, decode published 0"
