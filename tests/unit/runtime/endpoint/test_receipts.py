"""Real endpoints succeed only with their own prompt's KV, written to these pages by every writer."""

import threading
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, Stage, over
from support.waiting import until

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    PrefillEndpoint,
    Settings,
    TransferError,
)
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.pools.aux_row import Stamp
from kvpoll.statemachine.mapping import Sizes

ROOM = 7
OTHER_PROMPT = "prefill has computed another prompt"
WRITERS = {
    "tp": [
        {"layout": replace(LAYOUT, tp_rank=tp, tp_size=2), "sizes": Sizes(tp=2), "tp": tp}
        for tp in (0, 1)
    ],
    "pp": [
        {"layout": replace(LAYOUT, layers=(pp,)), "sizes": Sizes(pp=2), "pp": pp} for pp in (1, 0)
    ],
}
"""The settings of a prefill engine's two ranks. The first one fills the aux row."""


@contextmanager
def cluster(shape, decodes=1, transport="tcp"):
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        shared = {"bootstrap": address, "epoch": 1, "transport": transport}
        writers = [
            stack.enter_context(PrefillEndpoint(Settings(**each, **shared)))
            for each in WRITERS[shape]
        ]
        readers = [
            stack.enter_context(DecodeEndpoint(Settings(LAYOUT, transport=transport)))
            for _ in range(decodes)
        ]
        for writer in writers:
            writer.wait_registered(LIMIT_S)
        yield address, writers, readers


def publish(decode, address, attempt=None, **check):
    target = decode.admit(ROOM, address, attempt)
    assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    target.publish([3, 4], **check)
    return target


def send(writers, payloads, attempt=None):
    """Serve the room's next request on each prefill rank, in two chunks."""
    sources = [writer.admit(ROOM, attempt) for writer in writers]
    for source in sources:
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    for source, payload in zip(sources, payloads, strict=True):
        source.send([0])
        source.send([1], last=True, payload=payload)
    for source in sources:
        source.wait(timeout_s=LIMIT_S)
    over(*sources)


def result_of(target):
    poll = target.wait(timeout_s=LIMIT_S)
    over(target)
    return (target.failure or poll.name).partition(":")[0]


def reverse_first_two_publications(writer):
    """Let one prefill rank get the pages of two decodes in the other order."""
    take = writer.host.take
    held = []

    def reversing(envelope, message):
        if not isinstance(message, wire.Metadata):
            take(envelope, message)
            return
        held.append((envelope, message))
        if len(held) == 2:
            writer.host.take = take
            for arrival in reversed(held):
                take(*arrival)

    writer.host.take = reversing
    return held


@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.parametrize(
    ("shape", "second_has_digest", "results"),
    [
        ("tp", True, [OTHER_PROMPT, OTHER_PROMPT]),
        ("pp", True, [OTHER_PROMPT, OTHER_PROMPT]),
        ("pp", False, ["room_ambiguous", "room_ambiguous"]),
    ],
)
def test_two_decodes_in_one_room_do_not_mix_their_prompts(
    shape, second_has_digest, results, transport
):
    """The rank that fills the aux row pairs them rightly, and its sibling the other way round."""
    with cluster(shape, decodes=2, transport=transport) as (address, writers, decodes):
        first_sources = [writer.admit(ROOM) for writer in writers]
        held = reverse_first_two_publications(writers[1])
        targets = [publish(decodes[0], address, expect=b"A")]
        until(lambda: held and first_sources[0].poll() == KVPoll.WaitingForInput)
        targets.append(publish(decodes[1], address, expect=b"B"))
        until(lambda: first_sources[1].poll() == KVPoll.WaitingForInput)

        for source, has_digest in zip(first_sources, (True, second_has_digest), strict=True):
            source.send([0, 1], last=True, payload=b"A" if has_digest else b"")
            assert source.wait(timeout_s=LIMIT_S) == KVPoll.Success
        over(*first_sources)
        # A decode that has already failed aborts its part of the second request.
        second_sources = [writer.admit(ROOM) for writer in writers]
        for source, has_digest in zip(second_sources, (True, second_has_digest), strict=True):
            if source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput:
                source.send([0, 1], last=True, payload=b"B" if has_digest else b"")
        assert [result_of(target) for target in targets] == results
        over(*second_sources)


@pytest.mark.parametrize("shape", WRITERS)
@pytest.mark.parametrize(
    ("check", "payloads", "result"),
    [
        ({"expect": b"mine"}, [b"mine, 0", b"mine, 1"], "Success"),
        ({"expect": b"mine"}, [b"mine", b""], "room_ambiguous"),
        ({"expect": b"mine"}, [b"mine", b"ours"], OTHER_PROMPT),
        ({"expect": b"mine"}, [b"mine", b"min"], OTHER_PROMPT),
        ({"expect": b"mine"}, [b"", b"mine"], OTHER_PROMPT),
        ({"digest_bytes": 4}, [b"some, 0", b"some, 1"], "Success"),
        ({"digest_bytes": 4}, [b"", b""], "room_ambiguous"),
        ({"digest_bytes": 4}, [b"some", b"more"], OTHER_PROMPT),
    ],
)
def test_the_digest_of_every_writer_is_compared(shape, check, payloads, result):
    with cluster(shape) as (address, writers, [decode]):
        target = publish(decode, address, **check)
        send(writers, payloads)
        assert result_of(target) == result


@pytest.mark.parametrize("attempts", [(None, None), (0, 1)])
def test_a_pipeline_with_a_digest_in_every_stage_can_reuse_a_room(attempts):
    with cluster("pp") as (address, writers, [decode]):
        for attempt in attempts:
            target = publish(decode, address, attempt, expect=b"mine")
            send(writers, [b"mine", b"mine"], attempt)
            assert result_of(target) == "Success"


def forget_room(decode):
    """Let decode's tombstone expire, which it does long before prefill's."""
    until(lambda: decode.rank.rooms[ROOM].local.poll == "Retired")
    decode.do(decode.rank.timers.fire_now, (ROOM, 0), "tombstone")
    until(lambda: ROOM not in decode.rank.rooms)


@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.parametrize("pages", [(0, 1), (4, 5)], ids=["same pages", "other pages"])
def test_a_repeated_attempt_does_not_get_the_earlier_success(transport, pages):
    with Stage(transport=transport) as stage:
        stage.served(room=ROOM, attempt=0)
        forget_room(stage.decode)
        source, target = stage.admit(ROOM, 0)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish(pages)
        assert [result_of(source), result_of(target)] == ["room_in_use", "room_in_use"]
        stage.served(room=ROOM, attempt=1)


def test_a_prefill_that_has_grown_does_not_serve_half_of_the_heads():
    """Decode has cached the topology of one rank, and then finds the first of two."""
    with cluster("tp") as (address, writers, [decode]):
        host = decode.host
        plan = host.plan
        host.plan = lambda engine: plan(engine)._replace(sizes=Sizes())
        sources = [writer.admit(ROOM) for writer in writers]
        target = publish(decode, address, expect=b"mine")
        assert result_of(target) == "prefill_lost"
        assert "TP 2" in target.failure
        over(*sources)

        host.plan = plan
        target = publish(decode, address, expect=b"mine")
        send(writers, [b"mine", b"mine"])
        assert result_of(target) == "Success"


def test_a_transfer_fails_if_its_kv_cannot_be_copied_from_the_mirror():
    def fail_to_copy(pages):
        raise RuntimeError("device error")

    with Stage() as stage:
        source, target = stage.ready()
        stage.decode.host.copy_from_mirror = fail_to_copy
        source.send([0, 1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure == "internal_error"
        over(source, target)
        del stage.decode.host.copy_from_mirror
        stage.served()


def test_pages_that_a_write_reads_stay_out_after_an_exception():
    """A later chunk is queued behind the one that raises, and its pages come back twice."""

    def fail_to_copy(pages):
        raise RuntimeError("device error")

    with Stage(moving=False) as stage:
        source, target = stage.ready(pages=(0, 1, 2, 3))
        source.send([0])
        stage.one_range()
        stage.prefill.host.copy_to_mirror = fail_to_copy
        both_are_queued = threading.Event()
        stage.prefill.do(both_are_queued.wait, LIMIT_S)
        source.send([1])
        source.send([2, 3], last=True)
        both_are_queued.set()
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        source.release()
        assert stage.prefill.status().writes
        assert not source.pages_reusable
        stage.moving = True
        over(source, target)


@pytest.mark.parametrize(
    "check",
    [{"digest_bytes": -1}, {"digest_bytes": 1 << 70}, {"digest_bytes": 4, "expect": b"mine"}],
)
def test_an_impossible_digest_length_changes_nothing(check):
    with Stage() as stage:
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        with pytest.raises(TransferError, match="digest_bytes"):
            target.publish([0], **check)
        assert target.publish([0])
        over(source, target)


def test_a_rank_that_lacks_one_page_gets_it_although_its_sibling_has_the_whole_prompt_cached():
    """The sibling's placeholder counts as one page, and prefill has a filler for that."""
    with ExitStack() as stack:
        stage = stack.enter_context(Stage(transport="tcp"))
        cached, lacking = (
            stack.enter_context(
                DecodeEndpoint(Settings(**each, name="E", epoch=1, transport="tcp"))
            )
            for each in WRITERS["tp"]
        )
        for plane in LAYOUT.planes:
            stage.prefill.pool.put(*plane, 9, stage.prefill.pool.get(*plane, 9) + 1)
        source = stage.prefill.admit(ROOM)
        targets = [decode.admit(ROOM, stage.address) for decode in (cached, lacking)]
        for target, pages in zip(targets, ([], [4]), strict=True):
            target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            target.publish(pages, expect=b"ours")
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send([9][: source.wanted], last=True, payload=b"ours")

        assert [target.wait(timeout_s=LIMIT_S) for target in targets] == [KVPoll.Success] * 2
        assert all(lacking.pool.get(*plane, 4).all() for plane in LAYOUT.planes)
        over(source, *targets)


def test_an_exception_in_a_chunk_that_waited_for_the_device_fails_its_request(monkeypatch):
    with Stage(transport="tcp") as stage:
        errors = [RuntimeError("CUDA out of memory")]

        def copy(pages):
            if errors:
                raise errors.pop()

        monkeypatch.setattr(stage.prefill.host, "copy_to_mirror", copy)
        source, target = stage.ready()
        computed = threading.Event()
        source.send([0], after=computed.is_set)
        source.send([1], last=True)
        until(lambda: stage.prefill.rank.chunks._unsent_chunks == 2)
        computed.set()

        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure.startswith("internal_error")
        over(source, target)


def test_an_exception_while_decode_clears_its_aux_row_loses_no_page(monkeypatch):
    with Stage(transport="tcp") as stage:
        monkeypatch.setattr(stage.decode.client, "clear_row", lambda row: 1 / 0)
        source, target = stage.admit()
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish([0, 1])

        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        over(source, target)


@pytest.mark.parametrize("attempt", [None, 0])
def test_publish_needs_a_digest_by_default(attempt):
    with cluster("tp") as (address, writers, [decode]):
        target = decode.admit(ROOM, address, attempt)
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        with pytest.raises(TransferError, match=r"publish\(expect=\).*skip_checks"):
            target.publish([3, 4])
        assert target.pages_held() == 0

        target.publish([3, 4], expect=b"mine")
        send(writers, [b"mine", b"mine"], attempt)
        assert result_of(target) == "Success"


@pytest.mark.parametrize(("epochs", "shown"), [((1, 1), b"weights"), ((1, 2), b"")])
def test_one_writers_stamp_does_not_stand_for_the_ranks_of_another_instance(epochs, shown):
    """A lookup during a restart can find both instances, and their weights may differ."""
    stamped = {"stamped": ("model",)}
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        writers = []
        for each, epoch in zip(WRITERS["tp"], epochs, strict=True):
            own = each | {"layout": replace(each["layout"], **stamped), "epoch": epoch}
            writers.append(stack.enter_context(PrefillEndpoint(Settings(bootstrap=address, **own))))
            writers[-1].wait_registered(LIMIT_S)
        decode = stack.enter_context(DecodeEndpoint(Settings(replace(LAYOUT, **stamped))))
        target = publish(decode, address, expect=b"mine")
        sources = [writer.admit(ROOM) for writer in writers]
        for source in sources:
            source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
            source.send([0, 1], last=True, payload=b"mine", stamp=Stamp(b"weights"))

        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        assert target.stamp() == shown
        over(target, *sources)
