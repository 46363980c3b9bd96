"""What a request costs in control bytes, in objects for the garbage collector, and in queries of a
device event.
"""

import gc
import weakref
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.hosting import tombstones
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.messages import Destination

WIDE = replace(LAYOUT, rows=64)


def are_whole(stage, sent):
    layout = stage.decode.pool.layout.to_bytes()
    return [each.layout == layout for each in sent if isinstance(each, wire.Metadata)]


def test_descriptor_and_layout_are_sent_once(sent):
    with Stage(transport="tcp") as stage:
        for _ in range(3):
            stage.served()
        assert are_whole(stage, sent) == [True, False, False]
        last = [each for each in sent if isinstance(each, wire.Metadata)][-1]
        assert len(last.descriptor + last.layout) < 100
        assert not any(isinstance(each, wire.Missed) for each in sent)


def test_prefill_keeps_one_copy_of_a_layout_that_it_gets_each_time(sent):
    with Stage(transport="tcp") as stage:
        stage.decode.host._codec._sends_digests = False
        stage.served(), stage.served()
        assert are_whole(stage, sent) == [True, True]
        first, second = (
            each[0].memory for each in stage.prefill.rank.decodes.destinations.values()
        )
        assert first.layout is second.layout


def test_requests_succeed_although_prefill_has_forgotten_the_digests(sent):
    with Stage(transport="tcp") as stage:
        stage.served()
        stage.prefill.host._codec._drop((stage.decode.node, stage.decode.epoch))
        pairs = [stage.admit() for _ in range(6)]
        until(
            lambda: all(target.poll() == KVPoll.WaitingForInput for _, target in pairs),
            "the lookups",
        )
        for page, (_, target) in enumerate(pairs):
            target.publish([page])
        for page, (source, target) in enumerate(pairs):
            assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            source.send([page], last=True)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
            over(source, target)
        assert sum(isinstance(each, wire.Missed) for each in sent) == 1
        assert sum(are_whole(stage, sent)) == 2


@pytest.mark.parametrize(
    "ending",
    [
        "success",
        "abort by decode",
        *(
            pytest.param(each, marks=pytest.mark.slow)
            for each in ("abort by prefill", "decode first")
        ),
    ],
)
def test_a_finished_request_leaves_nothing_for_the_garbage_collector(ending, small_heap):
    def tracked_after(count):
        for _ in range(count):
            if ending == "success":
                stage.served()
                continue
            if ending == "decode first":
                target = stage.decode.admit(room := next(stage.rooms), stage.address)
                target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S), target.publish([0])
                until(lambda room=room: room in stage.prefill.rank.rooms, "the announcement")
                source = stage.prefill.admit(room)
                source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S), source.send([0], last=True)
            else:
                source, target = stage.ready()
                (target if ending == "abort by decode" else source).abort()
            assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S)
            over(source, target)
        gc.collect()
        kinds = [type(each) for each in gc.get_objects() if issubclass(type(each), tuple)]
        return sum(kind.__module__.startswith("kvpoll") for kind in kinds)

    with Stage(transport="tcp") as stage:
        before, count = tracked_after(20), 3 * tombstones.BATCH
        assert tracked_after(count) - before < count / 2
        assert len(stage.prefill.rank.rooms) == 20 + count


def test_a_cycle_through_a_record_is_still_collected():
    class Memory:
        pass

    memory = Memory()
    memory.record, alive = (
        {0: Destination("D", Incarnation(1, 0, 0), 0, (1,), 0, 1, memory)},
        weakref.ref(memory),
    )
    assert not tombstones.untrack([memory.record])
    del memory
    gc.collect()
    assert alive() is None


class Event:
    queries, is_done = 0, False

    def query(self):
        self.queries += 1
        return self.is_done


@pytest.mark.parametrize("call", ["send", "publish"])
def test_a_batch_queries_its_event_as_often_as_one_request(call):
    def start(page, event):
        if call == "send":
            source, target = stage.ready((page,))
            source.send([page], last=True, after=event)
        else:
            source, target = stage.admit()
            (
                target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S),
                target.publish([page], after=event),
            )
        return source, target

    with Stage(layout=WIDE) as stage:
        alone, batches = Event(), (Event(), Event())
        single, (aborted, *pairs) = (
            start(32, alone),
            [start(page, batches[page % 2]) for page in range(16)],
        )
        alone.queries = batches[0].queries = 0
        until(lambda: alone.queries > 50, "queries")
        assert batches[0].queries < 2 * alone.queries
        over(*aborted, *pairs.pop())
        batches[0].is_done = batches[1].is_done = True
        goal = KVPoll.Success if call == "send" else KVPoll.WaitingForInput
        until(lambda: all(source.poll() == goal for source, _ in pairs), "the batch")
        assert single[0].poll() != goal
        for pair in (single, *pairs):
            over(*pair)
