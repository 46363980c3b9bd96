"""One failure stays one failure, on real SGLang servers: two prefills and two decodes, whose pools
are nearly full.

NIXL and Mooncake listen on all interfaces, so they run only in a network namespace that has nothing
but loopback.
"""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from typing import Any

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.legs import has_traced, leg, listening, metric
from engines.support.asking import is_free
from support.waiting import until

from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import prompt
from kvpoll.harness.servers.sglang import SGLangPair
from kvpoll.statemachine.prefill.backlog import UNOPENED_MAX

COUNT = 4
SEEDS = count()
POOL_TOKENS, LONG = 512, 384
"""A long prompt takes three quarters of a pool."""

SMALL = [
    "--max-total-tokens",
    str(POOL_TOKENS),
    "--num-reserved-decode-tokens",
    "8",
    "--enable-metrics",
]
DATA_PORTS = range(4000, 6000)
VARIABLES = {
    "UCX_TCP_PORT_RANGE": f"{DATA_PORTS[0]}-{DATA_PORTS[-1]}",
    "MC_MIN_RPC_PORT": str(DATA_PORTS[0]),
    "MC_MAX_RPC_PORT": str(DATA_PORTS[-1]),
}


class Fleet:
    """Two pairs, whose servers are combined freely. ``sick`` has the prefill that can be gated, and
    the faults.
    """

    def __init__(
        self, model: Path, healthy: SGLangPair, sick: SGLangPair, pool: ThreadPoolExecutor
    ) -> None:
        self.model, self.healthy, self.sick, self.pool = model, healthy, sick, pool

    def send(
        self, source: SGLangPair, target: SGLangPair, length: int, **more: Any
    ) -> list[Future[Any]]:
        """The legs of a request to the prefill of one pair and the decode of the other."""
        asked, more = prompt(length, next(SEEDS)), source.meeting() | more
        tokens = more.pop("tokens", COUNT)
        return [
            self.pool.submit(leg, source, each, asked, tokens, **more)
            for each in (source.prefill, target.decode)
        ]

    def serves(self, source: SGLangPair, target: SGLangPair, length: int = 40) -> None:
        """Assert that three requests get the right tokens, and that both servers call themselves
        healthy.
        """
        for _ in range(3):
            asked, meeting = prompt(length, next(SEEDS)), source.meeting()
            self.pool.submit(leg, source, source.prefill, asked, COUNT, **meeting)
            got = leg(source, target.decode, asked, COUNT, **meeting)
            assert not isinstance(got, str) and shortfall(self.model, asked, got) < ROUNDING, got
        assert source.prefill.is_ready() and target.decode.is_ready()

    @contextmanager
    def halfway(self, source: SGLangPair, target: SGLangPair) -> Iterator[list[Future[Any]]]:
        """A long request whose last pages are not written during the block. Later requests are not
        held.
        """
        held = source.folder / "held"
        held.unlink(missing_ok=True)
        meeting = source.meeting()
        (gate := source.folder / f"gate.{meeting['bootstrap_room']}").touch()
        try:
            legs = self.send(source, target, LONG, **meeting)
            until(held.exists, limit_s=60)
            assert min(source.prefill.held() or 0, target.decode.held() or 0) >= LONG
            yield legs
        finally:
            gate.unlink()

    def restart(self, name: str) -> None:
        getattr(self.sick, name).close()
        setattr(self.sick, name, self.sick.start(name))
        getattr(self.sick, name).wait_ready()


@contextmanager
def started(model: Path, folder: Path, transport: str) -> Iterator[Fleet]:
    if transport != "tcp" and [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.skip("needs a network namespace that has only loopback: see ALONE in the Makefile")
    with ExitStack() as stack:
        pairs = []
        pool = stack.enter_context(ThreadPoolExecutor(16))
        for name in ("healthy", "sick"):
            (folder / name).mkdir()
            more = {
                "arguments": {"prefill": SMALL, "decode": SMALL},
                "variables": VARIABLES,
                "has_single": False,
            }
            options = {"transport": transport, "name": name}
            pairs.append(
                SGLangPair(
                    model,
                    folder / name,
                    options=options,
                    mistake="engines.sglang.injected.gated_with_metrics",
                    **more,
                )
            )
            stack.callback(pairs[-1].close)
        for each in pairs:
            each.wait_ready()
        yield Fleet(model, *pairs, pool)


@pytest.fixture(scope="module", params=["tcp", "nixl", "mooncake"])
def fleet(
    request: pytest.FixtureRequest, model: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Fleet]:
    with started(model, tmp_path_factory.mktemp("fleet"), request.param) as found:
        yield found


def test_nixl_and_mooncake_listen_in_the_range_of_their_variables(fleet: Fleet) -> None:
    wanted = {"tcp": 0, "nixl": 1, "mooncake": 3}[fleet.healthy.options["transport"]]
    assert len(listening(fleet.healthy.decode) & set(DATA_PORTS)) == wanted


def test_a_prefill_that_stops_and_dies_in_mid_transfer_does_not_hold_up_another(
    fleet: Fleet,
) -> None:
    healthy, sick = fleet.healthy, fleet.sick
    with fleet.halfway(sick, healthy) as (_, answer):
        sick.prefill.signal(signal.SIGSTOP)
        fleet.serves(healthy, healthy)
        sick.prefill.close()
        assert "prefill_lost" in answer.result()
        fleet.serves(healthy, healthy)
    fleet.serves(healthy, healthy, LONG)  # it needs the pages of the lost request
    fleet.restart("prefill")
    fleet.serves(sick, healthy)


def test_a_decode_that_stops_and_dies_in_mid_transfer_does_not_hold_up_another(
    fleet: Fleet,
) -> None:
    healthy, sick = fleet.healthy, fleet.sick
    with fleet.halfway(healthy, sick) as (on_prefill, _):
        sick.decode.signal(signal.SIGSTOP)
    fleet.serves(healthy, healthy)  # while prefill writes to a process that does not answer
    sick.decode.close()
    assert isinstance(on_prefill.result(), str)
    fleet.serves(healthy, healthy, LONG)
    assert is_free(healthy.prefill)
    fleet.restart("decode")
    fleet.serves(healthy, sick)


def test_an_abort_on_prefill_ends_a_request_that_waits_for_decodes_memory(fleet: Fleet) -> None:
    """Decode's memory stays full until the request has ended, and decode's timeout is longer than
    the client's.
    """
    healthy, sick = fleet.healthy, fleet.sick
    with fleet.halfway(sick, healthy) as (_, occupant):
        meeting = healthy.meeting()
        _, answer = fleet.send(healthy, healthy, LONG, rid="waits", **meeting)
        for side in ("prefill", "decode"):
            until(lambda side=side: has_traced(healthy.folder, side, meeting["bootstrap_room"]))
        asyncio.run(healthy.abort("prefill", "waits"))
        assert "aborted" in answer.result() and not occupant.done()
        fleet.serves(healthy, healthy)
    assert len(occupant.result()) == COUNT


def test_an_abort_on_decode_is_no_server_error_on_prefill(fleet: Fleet) -> None:
    pair = fleet.healthy
    meeting, before = pair.meeting(), metric(pair.prefill.url, "sglang:num_transfer_failed")
    (gate := pair.folder / f"gate.{meeting['bootstrap_room']}").touch()
    (pair.folder / "held").unlink(missing_ok=True)
    on_prefill = fleet.pool.submit(
        asyncio.run, pair.prefill.complete(prompt(100), COUNT, **meeting)
    )
    fleet.pool.submit(leg, pair, pair.decode, prompt(100), COUNT, rid="leaves", **meeting)
    until((pair.folder / "held").exists)
    asyncio.run(pair.abort("decode", "leaves"))
    assert on_prefill.result()["meta_info"]["finish_reason"]["type"] == "abort"
    gate.unlink()
    if not version("sglang").startswith("0."):  # earlier releases count it with every backend
        assert metric(pair.prefill.url, "sglang:num_transfer_failed") == before


def test_a_burst_of_aborts_that_prefill_never_saw_fails_no_later_request(fleet: Fleet) -> None:
    """Decode announces more rooms than prefill keeps for it, and then a request whose prefill leg
    comes late.
    """
    pair, size = fleet.healthy, 300
    if pair.options["transport"] != "tcp":
        pytest.skip("no byte of these requests reaches a transport")

    def waiting() -> int:
        return int(metric(pair.decode.url, "kvpoll_transfers_live"))

    for _ in range(UNOPENED_MAX // size + 1):
        rooms = [pair.meeting()["bootstrap_room"] for _ in range(size)]
        body = {"input_ids": [[5]] * size, "sampling_params": {"max_new_tokens": 1}}
        body |= pair.meeting() | {"bootstrap_room": rooms}
        burst = fleet.pool.submit(
            requests.post, f"{pair.decode.url}/generate", json=body, timeout=120
        )
        until(lambda burst=burst: burst.done() or waiting() == size, limit_s=60)
        assert not burst.done(), burst.result().text[:500]
        asyncio.run(pair.decode.post("/abort_request", {"abort_all": True}))
        burst.result()
        until(lambda: waiting() == 0, limit_s=60)
    asked, meeting = prompt(40, "late"), pair.meeting()
    answer = fleet.pool.submit(leg, pair, pair.decode, asked, COUNT, **meeting)
    until(
        lambda: answer.done() or has_traced(pair.folder, "prefill", meeting["bootstrap_room"]),
        limit_s=60,
    )
    assert not answer.done(), answer.result()
    leg(pair, pair.prefill, asked, COUNT, **meeting)
    assert shortfall(fleet.model, asked, answer.result()) < ROUNDING
    fleet.serves(pair, fleet.sick)
