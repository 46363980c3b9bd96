"""Real vLLM servers whose weights change in each of vLLM's ways. With the policy "fail", a refusal
is an error.
"""

from __future__ import annotations

import asyncio
import json
import shutil
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
from engines.support.asking import alone, answered, is_free
from engines.support.repackaging import repackaged
from engines.support.writer import have_written
from engines.vllm.support import models as vllm_models
from safetensors.torch import load_file, save_file
from support.waiting import until

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import Refused, Server, Tokens, prompt, running
from kvpoll.harness.servers.vllm import VLLMPair

COUNT = 8
FLAGS = [
    "--worker-extension-cls",
    "engines.vllm.injected.updating_connector.Extension",
    "--weight-transfer-config",
    '{"backend": "nccl"}',
]
EXTENDED = {"skip_checks": ["extensions"]}


@pytest.fixture(scope="module")
def newer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    make(folder := tmp_path_factory.mktemp("newer"), seed=2)
    return folder


@pytest.fixture(scope="module")
def servers(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[VLLMPair]:
    flags = {"prefill": [*FLAGS, "--enable-sleep-mode"], "decode": FLAGS}
    folder = tmp_path_factory.mktemp("pair")
    with running(
        VLLMPair(
            model,
            folder,
            "engines.vllm.injected.updating_connector:KvpollConnector",
            EXTENDED,
            "fail",
            flags,
        )
    ) as found:
        yield found


@pytest.fixture
def pair(servers: VLLMPair, model: Path) -> VLLMPair:
    """Both servers have the weights that they started with."""
    for each in servers.servers:
        reload(each, model)
    return servers


def post(server: Server, route: str, **body: Any) -> None:
    requests.post(f"{server.url}/{route}", json=body, timeout=120).raise_for_status()


def rpc(server: Server, method: str, **kwargs: Any) -> None:
    post(server, "collective_rpc", method=method, kwargs=kwargs)


def reload(server: Server, folder: Path) -> None:
    rpc(server, "reload_weights", weights_path=str(folder))


def transfer(server: Server, folder: Path, halves: tuple[int, ...] = (0, 1)) -> None:
    post(server, "start_weight_update")
    for half in halves:
        post(server, "update_weights", update_info={"folder": str(folder), "half": half})
    post(server, "finish_weight_update")


def load_tensors(server: Server, folder: Path) -> None:
    rpc(server, "load_tensors", folder=str(folder))


def fresh() -> Tokens:
    """A prompt that is in no prefix cache."""
    return prompt(70, time.monotonic_ns())


def is_served(pair: VLLMPair) -> bool:
    return answered(pair, asked := fresh(), COUNT) == alone(pair, asked, COUNT)


def refusal(pair: VLLMPair, asked: Tokens | None = None, told: Any = None) -> str:
    """The cause with which decode fails a request."""
    asked, before = asked or fresh(), len(pair.decode.log.read_text())
    with pytest.raises(Refused):
        asyncio.run(pair.decode.complete(asked, COUNT, told or asyncio.run(pair.first(asked))))
    assert is_free(pair.decode) and is_free(pair.prefill)
    return (
        pair.decode.log.read_text()[before:]
        .partition("its KV did not arrive: ")[2]
        .partition("\n")[0]
    )


@pytest.mark.ci
@pytest.mark.parametrize(
    ("first", "update"), [("prefill", reload), ("decode", transfer), ("prefill", load_tensors)]
)
def test_servers_match_when_both_have_the_new_weights_in_whatever_way(
    pair: VLLMPair, newer: Path, first: str, update: Callable[..., None]
) -> None:
    one, other = pair.servers if first == "prefill" else pair.servers[::-1]
    old = alone(pair, asked := fresh(), COUNT)
    update(one, newer)
    assert refusal(pair).endswith("load the same weights on both servers")
    (transfer if update is reload else reload)(other, newer)
    assert is_served(pair) and alone(pair, asked, COUNT) != old


def test_half_of_an_update_does_not_match_the_whole(pair: VLLMPair, newer: Path) -> None:
    transfer(pair.prefill, newer)
    transfer(pair.decode, newer, (1,))
    assert "weights of the model differs" in refusal(pair)
    transfer(pair.decode, newer, (0,))
    assert is_served(pair)


@pytest.mark.ci
def test_kv_of_the_old_weights_is_refused_after_both_were_updated(
    pair: VLLMPair, newer: Path
) -> None:
    told = asyncio.run(pair.first(asked := fresh()))
    for each in pair.servers:
        reload(each, newer)
    assert "weights of the model differs" in refusal(pair, asked, told)


@pytest.mark.parametrize(
    ("name", "part"),
    [("embed_tokens", "embeddings"), ("layers.1.self_attn.k_proj", "attention")],
)
def test_a_fine_tune_of_one_value_is_noticed(
    pair: VLLMPair, model: Path, tmp_path: Path, name: str, part: str
) -> None:
    tuned = shutil.copytree(model, tmp_path / "tuned")
    tensors = load_file(model / "model.safetensors")
    values = tensors[f"model.{name}.weight"].view(-1)
    values[len(values) // 6] += 1
    save_file(tensors, tuned / "model.safetensors")
    reload(pair.prefill, tuned)
    assert f"they differ in: {part};" in refusal(pair)
    reload(pair.decode, tuned)
    assert is_served(pair)


def test_no_kv_is_used_during_an_update(pair: VLLMPair) -> None:
    post(pair.decode, "start_weight_update")
    assert "decode updated them during this request" in refusal(pair)
    post(pair.decode, "finish_weight_update")


@pytest.mark.parametrize("way", ["an RPC", "a backend that hides the tensors"])
def test_weights_that_were_written_unseen_are_left_to_the_version(
    pair: VLLMPair, newer: Path, way: str
) -> None:
    for each in pair.servers:
        if way == "an RPC":
            rpc(each, "change_one_value")
        else:
            rpc(each, "use_backend", name="sparse_nccl")
            transfer(each, newer)
            rpc(each, "use_backend", name="nccl")
        if each is pair.prefill:
            assert "prefill has replaced the weights that the other server still has" in refusal(
                pair
            )
    assert "kvpoll cannot compare: " in refusal(pair)
    until(
        lambda: (
            "kvpoll_uncompared_weights_total{"
            in requests.get(f"{pair.decode.url}/metrics", timeout=60).text
        )
    )
    post(pair.prefill, "update_weight_version", new_version="v2")
    assert "give both servers the same weight version" in refusal(pair)
    post(pair.decode, "update_weight_version", new_version="v2")
    assert is_served(pair)
    rpc(pair.decode, "change_one_value")
    assert "prefill has unknown weights (version v2), decode has unknown weights;" in refusal(pair)


@pytest.mark.ci
def test_a_direct_write_is_noticed_beside_a_load_and_from_a_thread(
    pair: VLLMPair, model: Path, tmp_path: Path
) -> None:
    rpc(pair.prefill, "load_and_change", folder=str(model))
    assert "prefill has unknown weights" in refusal(pair)
    reload(pair.prefill, model)

    for each in pair.servers:
        rpc(each, "start_writer", signal=str(tmp_path / each.name))
    assert is_served(pair)
    have_written(tmp_path / "decode")
    assert "decode has unknown weights" in refusal(pair)
    have_written(tmp_path / "prefill")
    for each in pair.servers:
        post(each, "update_weight_version", new_version="v3")
    assert is_served(pair)


@pytest.mark.ci
def test_one_row_that_a_thread_writes_is_noticed(pair: VLLMPair, tmp_path: Path) -> None:
    rpc(pair.prefill, "start_writer", signal=str(tmp_path / "row"))
    assert all(is_served(pair) for _ in range(COUNT))
    have_written(tmp_path / "row")
    answers = (answered(pair, fresh(), COUNT) for _ in range(50))
    assert any(isinstance(answer, str) for answer in answers)
    assert "prefill has unknown weights" in refusal(pair)


@pytest.mark.parametrize("route", ["reset_prefix_cache", "resume"])
def test_a_row_of_the_first_stage_is_noticed_before_the_next_request(
    model: Path, tmp_path: Path, route: str
) -> None:
    flags = {"prefill": [*FLAGS, "--pipeline-parallel-size", "2"], "decode": FLAGS}
    connector = "engines.vllm.injected.updating_connector:KvpollConnector"
    with running(VLLMPair(model, tmp_path, connector, EXTENDED, "fail", flags)) as pair:
        rpc(pair.prefill, "start_writer", signal=str(tmp_path / "row"))
        post(pair.prefill, route)
        assert is_served(pair)
        if route == "resume":
            post(pair.prefill, "pause?clear_cache=false")
        have_written(tmp_path / "row")
        post(pair.prefill, route)
        assert "written without load_weights" in refusal(pair)
        reload(pair.prefill, model)
        assert is_served(pair)


def test_an_rpc_that_changes_nothing_and_sleep_at_level_1_keep_the_match(pair: VLLMPair) -> None:
    rpc(pair.prefill, "get_model_inspection")
    post(pair.prefill, "sleep?level=1")
    assert pair.prefill.is_ready()
    post(pair.prefill, "wake_up")
    assert is_served(pair)


def test_sleep_at_level_2_discards_the_weights_until_they_are_loaded(
    pair: VLLMPair, model: Path
) -> None:
    post(pair.prefill, "sleep?level=2")
    post(pair.prefill, "wake_up")
    assert "prefill has unknown weights" in refusal(pair)
    reload(pair.prefill, model)
    assert is_served(pair)


def test_a_restarted_prefill_matches_only_with_the_new_checkpoint(
    pair: VLLMPair, newer: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert is_served(pair)
    reload(pair.decode, newer)
    monkeypatch.setattr(pair, "model", newer)
    monkeypatch.setattr(pair, "bootstrap", "127.0.0.1:0")
    pair.prefill.close()
    pair.prefill = pair.start("prefill")
    pair.prefill.wait_ready()
    assert is_served(pair)


def test_a_replica_from_the_trainers_checkpoint_is_served_whatever_its_packaging(
    tmp_path: Path,
) -> None:
    """The published checkpoint has an MTP tensor and a tied head, and the trainer saves neither.
    Prefill is a pipeline.
    """
    for name, seed in (("first", 1), ("next", 2)):
        make(tmp_path / name, seed, "qwen2", tie_word_embeddings=True)
        config = tmp_path / name / "config.json"
        config.write_text(
            json.dumps(json.loads(config.read_text()) | {"architectures": ["MiMoForCausalLM"]})
        )
    published = repackaged(
        tmp_path / "first", tmp_path / "published", "shards", "model.mtp_layers.0.norm.weight"
    )
    flags = {"prefill": ["--pipeline-parallel-size", "2"], "decode": FLAGS}
    made = VLLMPair(
        published,
        tmp_path,
        "engines.vllm.injected.updating_connector:KvpollConnector",
        EXTENDED,
        "fail",
        flags,
    )
    with running(made) as pair:
        assert is_served(pair)
        reload(pair.decode, tmp_path / "next")
        assert "they differ in: embeddings, attention, other layers;" in refusal(pair)
        pair.prefill.close()
        pair.model, pair.arguments = repackaged(tmp_path / "next", tmp_path / "saved", "bin"), {}
        pair.bootstrap = "127.0.0.1:0"
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
        # On a CPU, vLLM's reload keeps the packed copy of a tied head, so the two servers sample
        # different tokens. Prefill samples the first, and decode the others.
        asked = fresh()
        first = pair.tokens(asyncio.run(pair.prefill.complete(asked, 1, cache_salt="alone")))
        continuation = pair.decode.complete(asked + first, COUNT - 1, cache_salt="alone")
        others = pair.tokens(asyncio.run(continuation))
        assert answered(pair, asked, COUNT) == first + others


def test_a_server_has_the_weights_that_it_loaded_whatever_its_link_names_afterwards(
    model: Path, newer: Path, tmp_path: Path
) -> None:
    (tmp_path / "latest").symlink_to(model)
    (tmp_path / "next").symlink_to(newer)
    flags = {"prefill": ["--model", str(tmp_path / "latest")]}
    with running(
        VLLMPair(
            newer,
            tmp_path,
            "engines.vllm.injected.updating_connector:Overtaken",
            None,
            "fail",
            flags,
        )
    ) as pair:
        assert (tmp_path / "latest").resolve() == newer and "they differ in" in refusal(pair)
        reload(pair.decode, model)
        assert is_served(pair)


def test_a_direct_write_on_one_rank_counts_for_the_whole_server(
    model: Path, tmp_path: Path
) -> None:
    connector = "engines.vllm.injected.updating_connector:KvpollConnector"
    flags = {"prefill": [*FLAGS, "--tensor-parallel-size", "2"]}
    with running(VLLMPair(model, tmp_path, connector, EXTENDED, "fail", flags)) as pair:
        rpc(pair.prefill, "get_model_inspection")
        assert is_served(pair)
        rpc(pair.prefill, "change_one_value")
        assert "prefill has unknown weights" in refusal(pair)


def test_ranks_that_read_only_their_own_experts_match_a_server_that_has_all(tmp_path: Path) -> None:
    model = vllm_models.build(tmp_path / "model", "moe")
    tuned = shutil.copytree(model, tmp_path / "tuned")
    tensors = load_file(model / "model.safetensors")
    tensors["model.layers.1.mlp.experts.3.up_proj.weight"] *= 2
    save_file(tensors, tuned / "model.safetensors")
    flags = {
        "prefill": [
            "--data-parallel-size",
            "2",
            "--enable-expert-parallel",
            "--enable-ep-weight-filter",
        ]
    }
    with running(
        VLLMPair(
            model,
            tmp_path,
            "engines.vllm.injected.updating_connector:KvpollConnector",
            None,
            "fail",
            flags,
            "kv_both",
        )
    ) as pair:
        assert is_served(pair)
        reload(pair.decode, tuned)
        assert "they differ in: experts;" in refusal(pair)
