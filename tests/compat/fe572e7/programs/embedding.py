"""The fragments of docs/embedding.md as one program: adopted memory, asyncio, group agreement, logs and metrics."""

import asyncio
import io
import json

import numpy as np
import requests
import torch

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, KVPool, Layout, PrefillEndpoint, Settings, logs
from kvpoll.spec.protocol import load
from kvpoll.statemachine.agreement import Report, decide_transfer, merge_by_request

layout = Layout(layers=(0,), pages=8, page_tokens=4, heads=2, head_dim=8, dtype="float16", rows=2, row_bytes=128)
keys, values = (torch.zeros((8, 4, 2, 8), dtype=torch.float16) for _ in range(2))
pool = KVPool.adopt(layout, {(0, "k"): keys, (0, "v"): values})
log = io.StringIO()
logs.to_json(log)


async def hand_over(prefill, decode, bootstrap):
    polls = []
    source = prefill.admit(7, attempt=1, rid="a")
    transfer = decode.admit(7, bootstrap, attempt=1, rid="a", on_poll=lambda transfer, poll: polls.append(poll))
    if await transfer.reached(KVPoll.WaitingForInput) == KVPoll.WaitingForInput:
        transfer.publish([5])
    await source.reached(KVPoll.WaitingForInput)
    assert source.wanted == 1
    prefill.pool.put(0, "k", 2, np.full(layout.page_bytes // 2, 3, np.float16).view(np.uint8))
    source.send([2], last=True, first_token=11, payload=b"hello")
    async with asyncio.timeout(60):
        assert await transfer.reached() == KVPoll.Success, transfer.failure
        await source.pages_returned()
    source.release()
    assert polls[0] == KVPoll.WaitingForInput
    return transfer


with (
    BootstrapServer(load(), load().profile("reference"), port=0, token="token") as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address, transport="tcp", secret=b"s", token="token")) as prefill,
    DecodeEndpoint(
        Settings(pool.layout, pool=pool, transport="tcp", secret=b"s", numbers={"waiting_timeout_s": 30}, monitored=True)
    ) as decode,
):
    prefill.wait_registered(timeout_s=60)
    decode.check(server.address)
    transfer = asyncio.run(hand_over(prefill, decode, server.address))
    assert (transfer.aux().first_token, transfer.aux().payload) == (11, b"hello")
    assert (keys[5] == 3).all() and not keys[4].any()

    mine = {"a": Report(int(transfer.poll()), transfer.failure)}
    assert decide_transfer("a", merge_by_request([mine, mine])["a"]).outcome == "conclude"
    transfer.commit()
    transfer.release()

    assert decode.health()["ok"] and decode.violations == []
    with requests.Session() as http:
        http.trust_env = False
        assert "kvpoll_transfers_total" in http.get(f"http://127.0.0.1:{decode.serve_metrics(0)}/metrics").text
    assert decode.drain(timeout_s=60) and prefill.drain(timeout_s=60)
assert [json.loads(line) for line in log.getvalue().splitlines()]
