"""A transfer in a ``with`` block is always released, and one that is dropped without release is
reported.
"""

from __future__ import annotations

import asyncio
import warnings
import weakref
from collections.abc import Iterator
from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, over
from support.stepped_endpoints import SteppedStage
from support.waiting import until

from kvpoll.runtime import KVPoll


@pytest.fixture
def stage() -> Iterator[SteppedStage]:
    with SteppedStage(layout=replace(LAYOUT, rows=2)) as stage:
        yield stage


@pytest.fixture
def warned(small_heap: None) -> Iterator[list[warnings.WarningMessage]]:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        yield caught


def arrive(stage: SteppedStage, target, page: int) -> None:
    with stage.prefill.admit(target.room) as source:
        stage.settle()
        target.publish([page])
        stage.settle()
        source.send([page], last=True)
        stage.settle(moves_bytes=True)


def test_an_exception_aborts_and_tells_the_peer(stage: SteppedStage) -> None:
    with stage.prefill.admit(7) as source:
        with pytest.raises(KeyError), stage.decode.admit(7, stage.address) as target:
            stage.settle()
            target.publish([3])
            raise KeyError("the engine's own")
        stage.settle()
        assert (source.failure, target.failure) == ("aborted: KeyError",) * 2
    assert target.is_over


def test_cancelled_tasks_leave_no_row_or_page_behind() -> None:
    async def request(stage: Stage, room: int) -> None:
        async with stage.decode.admit(
            room, stage.address, on_pages_reusable=freed.append
        ) as transfer:
            await transfer.reached(KVPoll.WaitingForInput)
            transfer.publish([room])
            await transfer.reached()

    async def cancel(stage: Stage, room: int) -> None:
        task = asyncio.create_task(request(stage, room))
        async with asyncio.timeout(LIMIT_S), stage.prefill.admit(room) as source:
            await source.reached(KVPoll.WaitingForInput)
            task.cancel()
            assert (
                await source.reached() == KVPoll.Failed
                and source.failure == "aborted: CancelledError"
            )

    freed = []
    with Stage(layout=replace(LAYOUT, rows=2)) as stage:
        for room in (11, 12, 13):
            asyncio.run(cancel(stage, room))
        until(lambda: len(freed) == 3, "the callbacks")
        stage.served((11, 12, 13))


def test_dropped_transfers_warn_and_health_names_their_rows(
    stage: SteppedStage, warned, caplog
) -> None:
    def health():
        stage.decode.last_status()
        stage.settle()
        return stage.decode.health()

    kept = [stage.decode.admit(room, stage.address, on_pages_reusable=id) for room in (7, 8)]
    arrive(stage, kept[0], 0)
    arrive(stage, kept[1], 1)
    del kept[0]
    assert health()["ok"], "the engine can still release the other one"
    del kept[0]
    assert [each.category for each in warned] == [ResourceWarning] * 2
    assert "<DecodeTransfer 7/0 Success on D> was dropped without release()" in caplog.text
    assert (
        not health()["ok"]
        and "all 2 aux rows are held by transfers that were dropped" in health()["obstacles"][0]
    )
    assert health()["used_up"] == ["aux_rows"]
    for transfer in stage.decode.transfers.values():
        transfer.release()
    assert health()["ok"] and health()["used_up"] == [] and len(warned) == 2


@pytest.mark.parametrize("releases", [True, False])
def test_a_transfer_that_lives_in_its_callbacks_warns_only_if_they_do_not_release_it(
    stage, warned, releases
) -> None:
    def on_poll(transfer, poll) -> None:
        if poll == KVPoll.WaitingForInput:
            transfer.abort()
        elif releases:
            transfer.release()

    stage.decode.admit(7, stage.address, on_poll=on_poll)
    assert not warned
    stage.settle()
    assert len(warned) == (not releases)


def test_healthy_use_gives_no_warning_and_no_garbage(warned) -> None:
    with Stage() as stage:
        stage.served()
        stage.decode.decline(50, stage.address)
        stage.decode.admit(0, stage.address), stage.decode.admit(1, "no address")
        source, target = stage.ready()
        assert stage.decode.transfers == {target.pair: target}
        over(source, target)
        state = weakref.ref(target._kept)
        del source, target
        until(lambda: state() is None, "the transfer being freed")
        at_close = stage.ready()
    del at_close
    assert not warned


def test_on_pages_reusable_comes_once_for_a_refused_transfer_and_after_close() -> None:
    freed = []
    with Stage() as stage:
        refused = stage.decode.admit(1, "no address", on_pages_reusable=freed.append)
        stage.decode.status()
        assert not freed
        refused.release(), refused.release(), stage.decode.status()
        assert freed == [refused]
        _, holding = stage.ready(on_pages_reusable=freed.append)
        idle = stage.decode.admit(99, stage.address, on_pages_reusable=freed.append)
        # no acknowledgement: the published pages stay held
        stage.prefill.do(stage.prefill.host.loop.stop)
        until(lambda: not stage.prefill.client.is_running(), "prefill's end")
    late = stage.decode.admit(100, stage.address, on_pages_reusable=freed.append)
    for transfer in (idle, late, holding) * 2:
        transfer.release()
    assert freed == [refused, idle, late] and not holding.has_returned_pages
