"""A page is reused only when the engine, its device and the peer are done with it."""

import asyncio
import threading

import pytest
from support.endpoint_stage import LIMIT_S, Stage, over
from support.waiting import until

from kvpoll.runtime import KVPoll, RankGroup, TransferError


@pytest.fixture(scope="module")
def stage():
    with Stage() as found:
        yield found


def waiting(stage, told):
    """A request whose decode may publish. Both sides report to ``told``."""
    room = next(stage.rooms)
    source = stage.prefill.admit(room, on_pages_reusable=told.append)
    target = stage.decode.admit(room, stage.address, on_pages_reusable=told.append)
    assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    return source, target


def sending(stage, told):
    source, target = waiting(stage, told)
    target.publish([10, 11])
    assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    return source, target


@pytest.mark.parametrize("last", ["engine", "device"])
def test_a_cancelled_prefill_keeps_its_pages_for_the_engine_and_the_device(stage, last):
    told, computed = [], threading.Event()
    source, target = sending(stage, told)
    source.send([10])
    over(target)
    assert source.wait(timeout_s=LIMIT_S) == KVPoll.Failed and source.wait_pages_returned(LIMIT_S)
    assert not source.send([11], last=True, after=computed.is_set)
    first, second = (
        (computed.set, source.release) if last == "engine" else (source.release, computed.set)
    )
    first()
    stage.served()
    assert told == [target] and not source.wait_pages_reusable(0.01)
    second()
    asyncio.run(asyncio.wait_for(source.until_pages_reusable(), LIMIT_S))
    until(lambda: told == [target, source], "the callback")
    computed.clear()
    assert source.pages_reusable


def test_released_pages_wait_for_a_write_that_is_under_way():
    with Stage(moving=False) as stage:
        source, target = sending(stage, told := [])
        source.send([10, 11], last=True)
        until(lambda: stage.fabric.under_way, "the write")
        stage.one_range()
        target.release()
        until(lambda: target.is_finished, "the release")
        assert not told and not target.pages_reusable
        stage.moving = True
        until(lambda: told == [target], "the callback")
    stage.decode.admit(9, stage.address, on_pages_reusable=told.append).release()
    assert len(told) == 2, "a closed endpoint calls back too"


def test_prefill_gets_the_pages_only_when_decodes_device_is_done_with_them(stage):
    (source, target), idle = waiting(stage, []), threading.Event()
    assert target.publish([10], after=idle.is_set)
    stage.served()
    assert source.poll() == KVPoll.Bootstrapping
    idle.set()
    source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
    source.send([10], last=True)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
    over(source, target)


@pytest.mark.parametrize(
    ("after", "cause"),
    [
        (lambda: False, "aborted: KeyError: 7"),
        (lambda: 1 // 0, "not_computed: ZeroDivisionError"),
        (lambda: asyncio.sleep(0), "not_computed: TransferError: after has returned an awaitable"),
    ],
)
def test_a_request_can_fail_while_it_waits_for_the_device(stage, after, cause):
    source, target = waiting(stage, [])
    target.publish([10], after=after)
    target.abort(KeyError(7))
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and target.failure.startswith(cause)
    over(source, target)
    assert target.pages_reusable == cause.startswith("not_computed")


def test_a_coroutine_that_cannot_be_awaited_is_refused(stage):
    source, target = sending(stage, [])
    for after in (asyncio.Event().wait, asyncio.Event()):
        for give in (source.send, target.publish):
            with pytest.raises(TransferError, match="is not awaited"):
                give([10], after=after)
    assert source.has_returned_pages
    over(source, target)
    with pytest.raises(TransferError, match="call admit in the event loop"):
        stage.prefill.admit(1, on_poll=asyncio.sleep)
    with pytest.raises(TransferError, match="cannot await"):
        RankGroup(stage.prefill, asyncio.sleep)
    stage.prefill.admit(0, on_pages_reusable=lambda _: asyncio.sleep(0)).release()
    until(lambda: stage.prefill.callback_errors == 1, "the error")


def test_a_coroutine_callback_runs_in_the_loop_that_admitted(stage):
    async def fail(transfer, poll):
        raise KeyError(poll)

    async def main():
        told = asyncio.Queue()
        stage.decode.admit(
            0, stage.address, rid="r", on_poll=fail, on_pages_reusable=told.put
        ).release()
        return await asyncio.wait_for(told.get(), LIMIT_S)

    assert asyncio.run(main()).rid == "r" and stage.decode.callback_errors == 1


def test_a_group_frees_the_pages_of_a_failed_request_after_the_device():
    with Stage() as stage:
        (source, target), done = stage.ready(), []
        group = RankGroup(stage.prefill, lambda own: [own])
        group.add("r", source).send([0], after=lambda: bool(done))
        source.abort("cancelled")
        assert [each.kind for each in group.step()] == ["failed"]
        until(lambda: source.has_returned_pages, "the end of the transfer")
        before = [each.kind for each in group.step()]
        done.append(True)
        assert (before, [each.kind for each in group.step()]) == ([], ["free"])
        target.release()
