"""A stamped decode commits only KV whose weights have been compared."""

from contextlib import ExitStack
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage
from unit.runtime.endpoint.test_rank_group import Engine

from kvpoll.engines.identity import STAMPED
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    PrefillEndpoint,
    RankGroup,
    Settings,
    Sizes,
    Stamp,
    TransferError,
)
from kvpoll.runtime.hosting import writes
from kvpoll.runtime.pools import plan

WITH_STAMPS = replace(LAYOUT, weights="", stamped=STAMPED)


def test_commit_raises_until_the_stamp_was_read_at_success():
    with Stage(layout=WITH_STAMPS) as stage:
        source, target = stage.ready()
        assert target.stamp() == b""
        source.send([0, 1], last=True, stamp=Stamp(b"A"))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        with pytest.raises(TransferError, match=r"first compare stamp\(\)"):
            target.commit()
        assert target.stamp() == b"A"
        target.commit()


@pytest.mark.parametrize("prefill_compares", [True, False], ids=["today", "as in 0.10"])
@pytest.mark.parametrize("weights", ["", "test"])
def test_an_unstamped_prefill_is_refused(weights, prefill_compares, monkeypatch):
    if not prefill_compares:
        for module in (writes, plan):
            monkeypatch.setattr(module, "mismatch", lambda prefill, decode: None)
    sides = {
        "prefill": {"layout": replace(LAYOUT, weights=weights)},
        "decode": {"layout": replace(WITH_STAMPS, weights=weights)},
    }
    with Stage(**sides) as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0])
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([0], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure.startswith("layout_mismatch: the layout of decode has stamped")
        target.release()
        assert target.wait_pages_reusable(LIMIT_S)


@pytest.fixture(scope="module")
def ranks():
    """The bootstrap address, one prefill rank, and two decode ranks."""
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(port=0)).address
        prefill = stack.enter_context(PrefillEndpoint(Settings(WITH_STAMPS, bootstrap=address)))
        decodes = []
        for tp in range(2):
            layout = replace(WITH_STAMPS, tp_rank=tp, tp_size=2)
            settings = Settings(layout, sizes=Sizes(tp=2), tp=tp, epoch=1)
            decodes.append(stack.enter_context(DecodeEndpoint(settings)))
        prefill.wait_registered(LIMIT_S)
        yield address, prefill, decodes


def test_a_group_of_stamped_decodes_needs_the_comparison(ranks):
    _, prefill, decodes = ranks
    RankGroup(prefill, lambda mine: [mine])
    with pytest.raises(TransferError, match="stamp_problem="):
        RankGroup(decodes[0], lambda mine: [mine])


@pytest.mark.parametrize(
    ("room", "second_rank", "cause"),
    [
        (1, lambda rid, stamp: None if (rid, stamp) == ("1", b"A") else "wrong", None),
        (2, lambda rid, stamp: "layout_mismatch: other weights", "layout_mismatch: other weights"),
        (3, lambda rid, stamp: {}[rid], "aborted: KeyError"),
        (4, lambda rid, stamp: stamp == b"B", "aborted: stamp_problem must return None"),
    ],
)
def test_one_ranks_comparison_decides_for_the_group(ranks, room, second_rank, cause):
    address, prefill, decodes = ranks
    decode = Engine([], address)
    decode.endpoints = decodes
    decode.groups = [
        RankGroup(endpoint, decode.all_gather, stamp_problem=problem)
        for endpoint, problem in zip(decodes, [lambda rid, stamp: None, second_rank], strict=True)
    ]
    with prefill.admit(room, attempt=0) as source:
        targets = decode.add(room)
        for event in decode.reach(room, "ready"):
            event.transfer.publish([room], expect=b"prompt")
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([room], last=True, payload=b"prompt", stamp=Stamp(b"A"))
        for event in decode.reach(room, "failed" if cause else "succeeded"):
            assert event.cause.startswith(cause) if cause else event.transfer._is_committed
    for target in targets:
        target.release()
    decode.reach(room, "free")
