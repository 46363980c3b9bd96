"""What an engine commonly needs works without further settings: a payload, and a prompt that decode
has cached.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, fill, over

from kvpoll.runtime import KVPoll, Layout
from kvpoll.runtime.pools.published import Published

FULL, WINDOW = replace(LAYOUT, name="full"), replace(LAYOUT, layers=(2,), name="window")


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_the_default_row_holds_a_payload(transport: str) -> None:
    with Stage(transport=transport) as stage:
        source, target = stage.ready()
        source.send([0, 1], last=True, payload=bytes(range(256)))
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and target.aux().payload == bytes(
            range(256)
        )
        over(source, target)


def test_default_rows_get_room_for_a_payload_and_a_peer_may_write_only_its_own() -> None:
    wide = LAYOUT.with_payload_room()
    assert Layout.from_bytes(wide.to_bytes()) == wide
    assert wide.aux_bytes == 8 * (64 + 256)
    allows = Published(wide, [0], 3)
    size = np.array([wide.row_bytes])
    assert [row for row in range(8) if allows(np.array([wide.row_offset(row)]), size)] == [3]
    assert replace(LAYOUT, row_bytes=96).with_payload_room().row_bytes == 96


@pytest.mark.parametrize(
    ("transport", "prefill", "decode"),
    [
        ("shm", LAYOUT, LAYOUT),
        ("tcp", LAYOUT, LAYOUT),
        ("shm", replace(LAYOUT, rows=0), replace(LAYOUT, rows=0)),
        ("tcp", replace(LAYOUT, rows=0), replace(LAYOUT, rows=0)),
        ("tcp", replace(FULL, more=(WINDOW,)), replace(WINDOW, more=(FULL,))),
    ],
)
def test_a_fully_cached_prompt_gets_its_first_token_and_no_kv(
    transport: str, prefill: Layout, decode: Layout
) -> None:
    with Stage(
        transport=transport, monitored=True, prefill={"layout": prefill}, decode={"layout": decode}
    ) as stage:
        fill(stage.prefill, (0,), 1)
        requests = [stage.ready(pages=()) for _ in range(2)]
        for source, target in requests:
            assert source.wanted == 0 and source.send(
                [], last=True, first_token=5 if decode.rows else None
            )
            assert (
                target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
            ), target.failure
            assert target.pages_held() == 0 and (not decode.rows or target.aux().first_token == 5)
            target.commit()
            over(source, target)
        assert not any(
            stage.decode.pool.get(*plane, page).any()
            for plane in LAYOUT.planes
            for page in range(64)
        )
        assert stage.prefill.violations == stage.decode.violations == []


def test_pages_that_decode_did_not_ask_for_fail_the_transfer() -> None:
    with Stage() as stage:
        source, target = stage.ready(pages=())
        source.send([1], last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and target.failure.startswith(
            "page_count_mismatch"
        )
        over(source, target)
