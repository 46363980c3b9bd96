"""docs/dynamo.md as written, with the engine that is installed. Needs ``make test-dynamo``."""

from __future__ import annotations

import re
import shutil
import signal
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

if find_spec("dynamo") is None:
    pytest.skip("needs Dynamo: make test-dynamo", allow_module_level=True)

from engines.sglang.support.legs import metric, traced
from engines.support.asking import counting, first_tokens
from engines.support.dynamo_cluster import IS_VLLM, Frontend, Worker, single_answers, words
from support.waiting import until

from kvpoll.harness.servers.server import ServerGroup, prompt, running

SERVED = [prompt(length) for length in (5, 33, 64, 127, 200, 301)]
INTERRUPTED, LATER = prompt(120, "interrupted"), prompt(150, "later")
GMS_LOADED = "the stand-in for gms-v1 is loaded"
LOST_S = 20.0
"""Far below every timeout, with room for a busy machine."""


@pytest.fixture(scope="module")
def cluster(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    assert [name for _, name in socket.if_nameindex()] == ["lo"], (
        "run this in a network namespace: make test-dynamo"
    )
    folder = tmp_path_factory.mktemp("dynamo")
    chat_model = shutil.copytree(model, folder / "model")
    (chat_model / "chat_template.jinja").write_text(
        "{% for each in messages %}{{ each['content'] }}{% endfor %}"
    )
    prompts = [*SERVED, INTERRUPTED, LATER]
    wanted = dict(
        zip(map(tuple, prompts), map(words, single_answers(model, folder, prompts)), strict=True)
    )
    prefill = Worker("prefill", chat_model, folder)
    decode = Worker("decode", chat_model, folder)
    frontend = Frontend(chat_model, folder)
    with running(ServerGroup(frontend, prefill, decode)):
        found = SimpleNamespace(
            frontend=frontend,
            prefill=prefill,
            decode=decode,
            folder=folder,
            model=chat_model,
            wanted=wanted,
        )
        wait_until_routed(found)
        yield found


def wait_until_routed(cluster: Any) -> None:
    """The frontend learns of a worker a moment after that is ready."""
    lengths = iter(range(40, 2000))
    until(
        lambda: (
            cluster.frontend.streamed(prompt(next(lengths), "probe"))
            and cluster.prefill.ended_with("ok")
        ),
        limit_s=90,
    )


def test_the_workers_have_loaded_the_plugins_of_dynamos_image(cluster: Any) -> None:
    log = cluster.decode.log.read_text()
    assert "Failed to load plugin" not in log
    if IS_VLLM:
        installed = entry_points(group="vllm.general_plugins").names
        assert installed >= {"dynamo_nixl_telemetry", "modelexpress", "vllm_omni_register_models"}
    else:
        assert "smg-zmq" in entry_points(group="sglang.srt.plugins").names
        assert GMS_LOADED in log


def test_streamed_responses_are_those_of_a_single_server_and_each_has_a_transfer(
    cluster: Any,
) -> None:
    workers = cluster.prefill, cluster.decode
    before = [each.ended_with("ok") for each in workers]
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(cluster.frontend.streamed, SERVED)) == [
            cluster.wanted[tuple(each)] for each in SERVED
        ]
    until(
        lambda: (
            [each.ended_with("ok") for each in workers] == [each + len(SERVED) for each in before]
        )
    )


@pytest.mark.skipif(not IS_VLLM, reason="SGLang always hands over the first token")
def test_decode_emits_prefills_token_although_dynamo_masks_stop_tokens(cluster: Any) -> None:
    asked = SERVED[1]
    wanted = cluster.wanted[tuple(asked)]
    stops = {"stop_token_ids": [int(wanted[0].removeprefix("w"))], "ignore_eos": False}
    with counting(cluster.decode, {"ok": 2, "min_tokens": 1}, read=first_tokens):
        assert cluster.frontend.streamed(asked, temperature=1, top_k=1) == wanted
        assert cluster.frontend.streamed(asked, **stops) in ([], wanted[:1])
        assert cluster.frontend.streamed(asked, min_tokens=2) == wanted


def test_prefill_is_killed_during_a_transfer_and_replaced(cluster: Any) -> None:
    decode, gate = cluster.decode, cluster.folder / "gate"
    written, succeeded = (
        len(traced(cluster.folder, "prefill", "WriteSettled")),
        decode.ended_with("ok"),
    )
    gate.touch()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(cluster.frontend.streamed, INTERRUPTED)
        until(lambda: len(traced(cluster.folder, "prefill", "WriteSettled")) > written)
        assert traced(cluster.folder, "prefill", "WriteSettled")[-1]["ok"], (
            "half of the pages have arrived"
        )
        assert metric(decode.kvpoll_url, "kvpoll_transfers_live") == 1 and not answer.done()
        cluster.prefill.signal(signal.SIGKILL)
        got = answer.result(LOST_S)
    gate.unlink()
    # vLLM recomputes
    assert got == cluster.wanted[tuple(INTERRUPTED)] if IS_VLLM else isinstance(got, str), got
    # With SGLang the frontend still has a stream from prefill. It may see that break first, and
    # abort the request.
    causes = ["prefill_lost"] if IS_VLLM else ["prefill_lost", "aborted"]
    until(lambda: sum(map(decode.ended_with, causes)) == 1)
    assert decode.ended_with("ok") == succeeded
    assert re.search(rf"room=\d+ .*cause=\W?({'|'.join(causes)})", decode.log.read_text())
    for name in ("kvpoll_transfers_live", "kvpoll_pages_quarantined"):
        until(lambda name=name: metric(decode.kvpoll_url, name) == 0)
    until(lambda: decode.cache_usage() == 0, limit_s=60)

    with running(Worker("prefill", cluster.model, cluster.folder)) as cluster.prefill:
        wait_until_routed(cluster)
        before = [each.ended_with("ok") for each in (cluster.prefill, decode)]
        assert cluster.frontend.streamed(LATER) == cluster.wanted[tuple(LATER)]
        until(
            lambda: (
                [each.ended_with("ok") for each in (cluster.prefill, decode)]
                == [each + 1 for each in before]
            )
        )
