"""Endpoints of engines with a DP rank that the router names, and with pipeline stages on decode."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, fill

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.statemachine.mapping import Sizes

READY = KVPoll.WaitingForInput


class Cluster(ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self.address = self.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address

    def start(self, side: type, sizes: Sizes, **place: int) -> Any:
        layout = replace(LAYOUT, layers=(place["pp"],)) if "pp" in place else LAYOUT
        named = {"bootstrap": self.address} if side is PrefillEndpoint else {"name": "D"}
        return self.enter_context(
            side(
                Settings(
                    layout,
                    sizes=sizes,
                    epoch=1,
                    transport="tcp",
                    skip_checks=["prompt"],
                    **named,
                    **place,
                )
            )
        )


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as found:
        yield found


def assert_moves(source: Any, target: Any) -> None:
    assert target.wait(READY, timeout_s=LIMIT_S) == READY, target.failure
    target.publish([3])
    assert source.wait(READY, timeout_s=LIMIT_S) == READY, source.failure
    fill(source.endpoint, (1,), source.endpoint.settings.pp)
    source.send([1], last=True, first_token=7)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success and target.aux().first_token == 7
    for plane in target.endpoint.pool.layout.planes:
        assert np.array_equal(
            target.endpoint.pool.get(*plane, 3), source.endpoint.pool.get(*plane, 1)
        )


def test_a_dp_rank_that_the_router_names_replaces_the_one_of_the_room(cluster: Cluster) -> None:
    prefill = [cluster.start(PrefillEndpoint, Sizes(dp=2), dp=dp) for dp in range(2)]
    decode = cluster.start(DecodeEndpoint, Sizes())
    assert_moves(
        prefill[1].admit(1002, prefill_dp=1), decode.admit(1002, cluster.address, prefill_dp=1)
    )
    for wrong in (
        prefill[0].admit(1004, prefill_dp=1),
        decode.admit(1006, cluster.address, prefill_dp=2),
    ):
        assert wrong.wait(timeout_s=LIMIT_S) == KVPoll.Failed and wrong.failure.startswith(
            "dp_conflict: "
        )


def test_each_decode_stage_receives_from_the_prefill_stage_of_its_number(cluster: Cluster) -> None:
    prefill, decode = (
        [cluster.start(side, Sizes(pp=2), pp=pp) for pp in range(2)]
        for side in (PrefillEndpoint, DecodeEndpoint)
    )
    for source, target in zip(prefill, decode, strict=True):
        assert_moves(source.admit(5), target.admit(5, cluster.address))


def test_a_decode_pipeline_of_another_depth_is_named(cluster: Cluster) -> None:
    cluster.start(PrefillEndpoint, Sizes())
    target = cluster.start(DecodeEndpoint, Sizes(pp=2), pp=0).admit(5, cluster.address)
    assert (
        target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        and "prefill PP 1 and decode PP 2" in target.failure
    )
