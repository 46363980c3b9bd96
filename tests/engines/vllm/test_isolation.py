"""A nearly full decode server with a sick and a healthy prefill: other requests keep moving, and
the probes are true.

NIXL and Mooncake listen on all interfaces, so they run only in a network namespace that has nothing
but loopback.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
import requests
from engines.support.asking import alone, answered, is_free, settled_transfers
from engines.support.deployments import MODELS
from engines.vllm.test_timeouts import ask_decode, fault, paused
from support.waiting import until

from kvpoll.fuzzing.vllm.connectors import PARTNER
from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Server, Tokens, prompt, running
from kvpoll.harness.servers.vllm import EXTRA, VLLM, VLLMPair
from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime.operations.readiness import FATAL_S

COUNT = 8
NUMBERS = {"heartbeat_interval_s": 0.5, "heartbeat_max_silent": 12, "engine_stall_s": 4}
READY_PORT = free_port()


class Fleet(VLLMPair):
    """Decode has a partner in a MultiConnector, and a readiness port. healthy: a second prefill.

    The first prefill has the option that puts readiness on /health.
    """

    healthy: VLLM

    def transfer_config(self, name: str) -> dict[str, Any]:
        own = super().transfer_config(name)
        if name == "prefill":
            own[EXTRA]["health"] = "readiness"
            return own
        own[EXTRA]["ready_port"] = READY_PORT
        policy = {"kv_load_failure_policy": own.pop("kv_load_failure_policy")}
        both = {"connectors": [own, PARTNER]}
        return {"kv_connector": "MultiConnector", "kv_role": "kv_consumer", **policy, EXTRA: both}

    async def through_healthy(self, asked: Tokens) -> Tokens | str:
        told = (await self.healthy.complete(asked, 1, {"do_remote_decode": True}))[
            "kv_transfer_params"
        ]
        return await ask_decode(self, asked, told)


@pytest.fixture(scope="module", params=["tcp", "shm", "nixl", "mooncake"])
def fleet(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Fleet]:
    if request.param in ("nixl", "mooncake") and socket.if_nameindex() != [(1, "lo")]:
        pytest.skip("needs a network namespace: make test-isolation")
    options = {"numbers": NUMBERS, "transport": request.param}
    folder = tmp_path_factory.mktemp("fleet")
    make(folder / "model", **MODELS["some-windows"])
    flags = {"decode": ["--num-gpu-blocks-override", "150"]}
    found = Fleet(
        folder / "model",
        folder,
        "engines.vllm.injected.gated_connector:GatedConnector",
        options,
        arguments=flags,
    )
    config = found.transfer_config("prefill")
    config |= {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "engines.vllm.injected.updating_connector",
    }
    config[EXTRA] = {"bootstrap": "127.0.0.1:0", "skip_checks": ["extensions"], **options}
    extension = ["--worker-extension-cls", "engines.vllm.injected.updating_connector.Extension"]
    with (
        running(found),
        closing(VLLM("healthy", found.model, folder, config, extension)) as found.healthy,
    ):
        found.healthy.wait_ready()
        yield found


@pytest.fixture(autouse=True)
def connected(fleet: Fleet) -> None:
    """Decode knows the sick prefill, so it publishes its blocks at once."""
    before = settled_transfers(fleet.decode)["ok"]
    until(
        lambda: (
            answered(fleet, prompt(40, time.monotonic_ns()), 1)
            and fleet.decode.transfers()["ok"] > before
        ),
        limit_s=60,
    )
    assert is_free(fleet.decode)


def failed_loads(fleet: Fleet) -> int:
    return fleet.decode.log.read_text().count("its KV did not arrive")


def test_failed_loads_that_fill_the_pool_are_all_computed(fleet: Fleet) -> None:
    """vllm#57841: the longest needs more blocks to compute than to load, and the others
    hold those.
    """
    lost, other = [prompt(1900), *(prompt(300, at) for at in range(6))], prompt(100, "other")
    wanted, before = [alone(fleet, each, COUNT) for each in (*lost, other)], failed_loads(fleet)

    async def ask() -> list[Tokens | str]:
        told, asking = [await fleet.first(each) for each in lost], []
        with paused(fleet.prefill):
            for each in zip(lost, told, strict=True):
                asking.append(asyncio.create_task(ask_decode(fleet, *each)))
                await asyncio.sleep(0.1)
            return await asyncio.gather(*asking, fleet.through_healthy(other))

    assert asyncio.run(ask()) == wanted
    assert failed_loads(fleet) == before + len(lost) and is_free(fleet.decode)


def test_requests_pass_one_that_waits_for_its_pinned_blocks_and_decode_stays_ready(
    fleet: Fleet,
) -> None:
    if fleet.options["transport"] in ("nixl", "mooncake"):
        pytest.skip("their fence frees the blocks before the other requests are through")
    lost, others = prompt(1901), [prompt(200, f"passes {at}") for at in range(3)]
    wanted, before = [alone(fleet, each, COUNT) for each in (*others, lost)], failed_loads(fleet)

    async def ask() -> list[Tokens | str]:
        told = await fleet.first(lost)
        with fault(fleet, "unfenced.tp0"), paused(fleet.prefill):
            waiting = asyncio.create_task(ask_decode(fleet, lost, told))
            await asyncio.to_thread(until, lambda: failed_loads(fleet) > before)
            got = await asyncio.gather(*map(fleet.through_healthy, others))
            assert (
                not waiting.done()
                and fleet.decode.held() >= len(lost)
                and failed_loads(fleet) == before + 1
            )
            assert (
                fleet.decode.is_ready()
                and requests.get(f"http://127.0.0.1:{READY_PORT}/ready", timeout=30).ok
            )
        return [*got, await waiting]

    assert asyncio.run(ask()) == wanted
    assert is_free(fleet.decode)


def test_a_client_that_leaves_during_its_load_does_not_end_a_decode_with_a_partner(
    fleet: Fleet,
) -> None:
    """vllm#43226."""
    asked, other = prompt(1000), prompt(101, "other")

    async def leave() -> None:
        told = await fleet.first(asked)
        with paused(fleet.prefill):
            waiting = asyncio.create_task(ask_decode(fleet, asked, told))
            await asyncio.to_thread(until, fleet.decode.held)
            assert not waiting.done()
            waiting.cancel()
            assert await asyncio.to_thread(is_free, fleet.decode)

    asyncio.run(leave())
    assert asyncio.run(fleet.through_healthy(other)) == alone(fleet, other, COUNT)


def status(server: Server, route: str = "ready") -> int:
    return requests.get(f"{server.url}/{route}", timeout=30).status_code


def test_a_server_whose_step_hangs_with_a_transfer_open_is_not_ready(fleet: Fleet) -> None:
    async def hang() -> None:
        fleet.prefill.slow_down(12)
        first = asyncio.create_task(fleet.first(asked := prompt(50, "hang")))
        await asyncio.to_thread(until, lambda: status(fleet.prefill) == 503)
        fleet.prefill.slow_down(0)
        assert status(fleet.prefill, "health") == 503
        assert not first.done() and status(fleet.decode) == status(fleet.healthy) == 200
        await ask_decode(fleet, asked, await first)

    asyncio.run(hang())
    assert "kvpoll is not ready: rank 0: registered, stalled" in fleet.prefill.log.read_text()
    until(lambda: status(fleet.prefill) == 200, limit_s=60)


def test_a_prefill_that_no_decode_can_find_is_not_ready_and_later_not_live(fleet: Fleet) -> None:
    """sglang#25125. This test comes last."""
    requests.post(
        f"{fleet.healthy.url}/collective_rpc", json={"method": "close_bootstrap_server"}, timeout=60
    )
    until(lambda: status(fleet.healthy) == 503, limit_s=60)
    assert "bootstrap_down" in fleet.healthy.log.read_text() and status(fleet.decode) == 200
    assert [status(fleet.healthy, "health") for _ in range(5)] == [200] * 5
    time.sleep(FATAL_S)
    until(lambda: status(fleet.healthy, "health") == 503, limit_s=60)
    assert (
        "kvpoll needs a restart of this server: rank 0: the bootstrap server"
        in fleet.healthy.log.read_text()
    )
