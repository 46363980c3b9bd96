"""What travels in an aux row, and what happens when a rank has none or none is free."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, fill, over, same_bytes
from support.waiting import until

from kvpoll.runtime import KVPoll, TransferError


def test_the_engines_own_bytes_travel_with_the_last_page() -> None:
    """SGLang's row has ten buffers; without them a request for logprobs had a false answer."""
    with Stage(layout=replace(LAYOUT, row_bytes=1064)) as stage:
        own = bytes(range(250)) * 4
        source, target = stage.ready()
        source.send([0, 1], last=True, payload=own, cached_tokens=3)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        said = target.aux()
        assert said is not None and (said.payload, said.cached_tokens) == (own, 3)
        row = stage.decode.rank.entries[target.pair].row
        torn = bytearray(stage.decode.pool.get_row(row))
        torn[1000] ^= 1
        stage.decode.pool.put_row(row, bytes(torn))
        assert target.aux() is None, "they are under the checksum"
        over(source, target)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_requests_need_no_aux_row_where_the_layout_has_none(transport: str) -> None:
    with Stage(transport=transport, layout=replace(LAYOUT, rows=0), monitored=True) as stage:
        source, target = stage.ready()
        fill(stage.prefill, (4, 5), 9)
        with pytest.raises(TransferError, match="no aux rows"):
            source.send([4, 5], last=True, first_token=1)
        source.send([4, 5], last=True)
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success, (
            target.failure
        )
        assert same_bytes(stage, (4, 5), (0, 1)) and target.aux() is None
        target.commit()
        over(source, target)
        gone = stage.ready()
        gone[1].abort()
        over(*gone)
        assert stage.decode.violations == stage.prefill.violations == []
        assert not stage.decode.health()["defects"] and not stage.prefill.health()["defects"]


def test_sides_of_which_one_has_aux_rows_do_not_fit() -> None:
    """What prefill says would be lost, or decode would wait for a word that never comes."""
    with Stage(prefill={"layout": replace(LAYOUT, rows=0)}) as stage:
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([1])
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert "aux rows differ: prefill has 0, decode has 8" in (target.failure or "")
        over(source, target)


def test_decode_waits_for_an_aux_row() -> None:
    with Stage(moving=False, layout=replace(LAYOUT, rows=2)) as stage:
        pairs = [stage.admit() for _ in range(4)]
        for page, (_, target) in enumerate(pairs):
            assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            target.publish([page])
        pairs[2][1].abort("not needed any more")
        assert pairs[2][1].wait_pages_returned(LIMIT_S), "what waits for a row holds nothing back"
        stage.moving = True
        for page, (source, target) in enumerate(pairs):
            if page == 2:
                continue
            assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            source.send([page], last=True, first_token=page)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
            said = target.aux()
            assert said is not None and said.first_token == page
            over(source, target)
        over(*pairs[2])


def test_aux_rows_of_prefill_are_waited_for() -> None:
    """Eight requests end at once and prefill has two aux rows: each gets one in its turn, none goes
    without.
    """
    with Stage(moving=False, prefill={"layout": replace(LAYOUT, rows=2)}) as stage:
        ends = [stage.ready((page,)) for page in range(8)]
        for page, (source, _) in enumerate(ends):
            source.send([page], last=True, first_token=1000 + page)
        until(lambda: len(stage.prefill.host.writes) == 8, "eight writes")
        stage.moving = True
        for page, (source, target) in enumerate(ends):
            assert (
                target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
            )
            said = target.aux()
            assert said is not None and said.first_token == 1000 + page
        over(*(end for pair in ends for end in pair))


def test_decode_says_when_its_aux_rows_are_used_up() -> None:
    """The next request stood still, and health and metrics knew of nothing."""
    with Stage(layout=replace(LAYOUT, rows=1)) as stage:
        first, (source, target) = stage.ready(), stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) and target.publish([9])
        until(lambda: stage.decode.health()["used_up"] == ["aux_rows"], "health saying so")
        assert b'kvpoll_writes_waiting{node="D"} 1.0' in stage.decode.metrics.text()
        over(*first)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        assert stage.decode.health()["used_up"] == []
