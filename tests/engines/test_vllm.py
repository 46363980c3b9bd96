"""vLLM serves through kvpoll: real servers, real hand-overs, the tokens of a single server. Needs ``make test-vllm``."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from asking import alone, answered, is_free
from page_bytes import SEEN, compare_pages

from kvpoll.commands.engine import stage
from kvpoll.commands.plan import Plan, prepare
from kvpoll.spec.source import BadInput
from kvpoll.staging.incident import RIGHT, Result
from kvpoll.staging.servers.model import make
from kvpoll.staging.servers.server import prompt
from kvpoll.staging.servers.vllm import VLLMPair as Pair

COUNT = 16


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    found = Pair(model, tmp_path_factory.mktemp("pair"), options={"numbers": {"waiting_timeout_s": 30.0}})
    try:
        found.wait_ready()
        yield found
    finally:
        found.close()


def test_the_interface_is_as_the_connector_knows_it() -> None:
    """vLLM calls it experimental; here it says when it has moved. For a connector that knows of several groups of KV
    caches it makes some of models with sliding windows, which were refused on GPUs then.
    """
    from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, supports_hma

    from kvpoll.engines.vllm import KvpollConnector

    assert not supports_hma(KvpollConnector)
    more = {
        "get_block_ids_with_load_errors", "get_finished", "request_finished", "on_new_request", "get_transfer_results",
        "bind_gpu_block_pool", "build_connector_worker_meta", "update_connector_output", "has_pending_push_work",
    }  # fmt: skip
    for name in KVConnectorBase_V1.__abstractmethods__ | more:
        theirs, ours = (inspect.signature(getattr(each, name)) for each in (KVConnectorBase_V1, KvpollConnector))
        assert list(theirs.parameters) == list(ours.parameters), name


def test_kv_caches_as_gpus_have_them_fit_or_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """Attention on a GPU takes any layout, and vLLM's first choice is one whose pages are not in one piece; and some of
    it divides vLLM's blocks into smaller ones.
    """
    import torch
    from vllm.config import CacheConfig, KVTransferConfig
    from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts, resolve_kv_cache_layout

    from kvpoll.engines import vllm
    from kvpoll.runtime.pools.layout import mismatch

    monkeypatch.setattr(vllm, "get_tensor_model_parallel_rank", lambda: 0)
    monkeypatch.setattr(vllm, "get_tensor_model_parallel_world_size", lambda: 1)
    transfer = KVTransferConfig("KvpollConnector", kv_connector_module_path="kvpoll.engines.vllm", kv_role="kv_both")
    model = SimpleNamespace(get_total_num_hidden_layers=lambda: 1, get_total_num_kv_heads=lambda: 2)
    any_layout = [[layout.name for layout in get_supported_kv_cache_layouts([])]]

    def adopted(dtype: str, tokens: int = 16) -> Any:
        cache = CacheConfig(cache_dtype=dtype, block_size=tokens)
        config: Any = SimpleNamespace(cache_config=cache, kv_transfer_config=transfer, model_config=model)
        order = resolve_kv_cache_layout(config, any_layout).layer_view_order
        memory = torch.zeros([(8, 2, 16, 64)[axis] for axis in order], dtype=torch.uint8)
        return vllm._adopt(
            {"model.layers.0": memory.permute([order.index(axis) for axis in range(4)])}, config, ""
        ).layout

    assert mismatch(adopted("fp8"), adopted("fp8_e4m3")) is None
    assert "fp8_e5m2 KV" in str(mismatch(adopted("fp8"), adopted("fp8_e5m2")))
    with pytest.raises(BadInput, match=r"--block-size 32: .* give --block-size 16"):
        adopted("fp8", 32)


@pytest.mark.parametrize("length", [20, 32, 100, 333])
def test_the_tokens_are_those_of_a_single_server(pair: Pair, length: int) -> None:
    asked = prompt(length)
    wanted = alone(pair, asked, COUNT)
    assert answered(pair, asked, COUNT) == wanted
    assert answered(pair, asked, COUNT) == wanted, "and when decode has most of it in its cache"


def test_requests_at_once_share_the_beginning_of_their_prompts(pair: Pair) -> None:
    begin = prompt(160, 1)
    asked = [prompt(10 + 7 * number, number, begin) for number in range(12)]
    with ThreadPoolExecutor(6) as pool:
        got = list(pool.map(lambda each: answered(pair, each, 8), asked))
    assert got == [alone(pair, each, 8) for each in asked]
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_several_samples_of_one_prompt(pair: Pair) -> None:
    asked = prompt(90, 2)
    answer = asyncio.run(pair.answer(asked, 8, n=2, temperature=1, top_k=1))  # greedy has one only
    assert [choice["token_ids"] for choice in answer["choices"]] == [alone(pair, asked, 8)] * 2
    assert is_free(pair.prefill) and is_free(pair.decode)


HERE, THERE = {"do_remote_prefill": True}, {"do_remote_decode": True}
MEANINGLESS = [
    ("decode", HERE), ("decode", HERE | {"remote_engine_id": "x", "remote_block_ids": [1], "remote_host": "127.0.0.1"}),
    ("decode", HERE | {"room": 5, "bootstrap": 7}), ("decode", {"room": []}), ("decode", THERE),
    ("prefill", THERE | {"room": "abc"}), ("prefill", HERE | {"room": 5, "bootstrap": "127.0.0.1:1"}),
]  # fmt: skip


def test_what_clients_write_into_kv_transfer_params_costs_nobody_a_server(pair: Pair) -> None:
    """A request with parameters that mean nothing, or are for the other side, is served as if it had none."""
    asked = prompt(60, 8)
    wanted = alone(pair, asked, COUNT)
    for name, params in MEANINGLESS:
        got = asyncio.run(getattr(pair, name).complete(asked, COUNT, params))
        assert pair.tokens(got) == wanted, (name, params)
    assert is_free(pair.prefill) and is_free(pair.decode)
    assert answered(pair, asked, COUNT) == wanted


def test_a_hand_over_that_is_asked_for_again_is_computed_by_decode(pair: Pair) -> None:
    """Prefill has answered before decode is asked, so a room that it does not know any more is over at once."""
    asked = prompt(70, 9)
    told = asyncio.run(pair.first(asked))
    answers = [asyncio.run(pair.decode.complete(asked, COUNT, dict(told), cache_salt=salt)) for salt in ("a", "b")]
    assert [pair.tokens(each) for each in answers] == [alone(pair, asked, COUNT)] * 2
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_a_room_number_that_a_client_gives_twice_brings_nobody_the_kv_of_another(pair: Pair) -> None:
    """Both prompts have as many blocks, so that nothing else would tell them apart."""
    asked = [prompt(70, 12), prompt(70, 13)]
    told = [asyncio.run(pair.first(each, 777)) for each in asked]
    for each, params in zip(asked, told, strict=True):
        assert pair.tokens(asyncio.run(pair.decode.complete(each, COUNT, params))) == alone(pair, each, COUNT)


def test_kv_of_another_prompt_is_not_used(pair: Pair) -> None:
    """A router has mixed up the answers of prefill; both prompts have as many blocks. Decode computes by itself."""
    asked = prompt(70, 14)
    told = asyncio.run(pair.first(prompt(70, 15)))
    assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told))) == alone(pair, asked, COUNT)
    assert is_free(pair.prefill) and is_free(pair.decode)


def test_prefill_may_generate_more_than_the_first_token(pair: Pair) -> None:
    """Blocks of what it has generated are not part of the prompt."""
    asked = prompt(60, 10)
    told = asyncio.run(pair.prefill.complete(asked, 40, dict(THERE)))["kv_transfer_params"]
    assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT, told))) == alone(pair, asked, COUNT)


def test_decode_with_another_model_is_told_so_and_computes_by_itself(
    pair: Pair, other_decode: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its KV would have the right form, and mean something else."""
    make(tmp_path, seed=2)
    monkeypatch.setattr(pair, "model", tmp_path)
    other_decode()
    assert isinstance(answered(pair, prompt(60, 11), COUNT), list)
    assert "weights of the model differs: prefill has" in pair.decode.log.read_text(errors="replace")
    assert "event=failed" in pair.decode.log.read_text(errors="replace"), "what the runtime warns of is shown"


def test_decode_has_two_tensor_parallel_ranks_and_prefill_one(pair: Pair, other_decode: Any) -> None:
    """Each gets its heads of every block."""
    other_decode("--tensor-parallel-size", "2")
    asked = [prompt(length, 7) for length in (20, 100, 333)]
    assert [answered(pair, each, COUNT) for each in asked] == [alone(pair, each, COUNT) for each in asked]
    assert is_free(pair.decode) and is_free(pair.prefill)


def test_prefill_is_killed_while_decode_waits_and_comes_back(pair: Pair) -> None:
    result = Result("prefill-killed", "vllm", "kvpoll")
    stage(pair, prepare(Plan("prefill-killed")), 0, result)
    assert not result.problems and [answer.told for answer in result.answers] == [RIGHT]


def test_every_block_arrives_with_its_bytes_and_one_in_a_wrong_place_is_seen(model: Path, tmp_path: Path) -> None:
    """The controls: some mistakes change the tokens, and whole blocks that change places only the bytes. Over shm KV goes
    through a copy, and who reads the log is told.
    """
    spoiled = Pair(model, tmp_path, "spoiled_connector:SpoiledConnector", {"transport": "shm"})
    try:
        spoiled.wait_ready()
        assert compare_pages(spoiled) == SEEN
        assert "shm does not reach this host memory" in (tmp_path / "decode.log").read_text()
    finally:
        spoiled.close()
