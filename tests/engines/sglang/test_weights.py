"""Weight updates on real SGLang servers. A request gets the tokens of the weights that both have,
or an error.

Prefill has one rank and decode two. The tokens are checked against the model in float64.
"""

from __future__ import annotations

import base64
import json
import pickle
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
import torch
from engines.sglang.support.legs import ADMIN_KEY, administer, leg, traced
from engines.sglang.support.models import eagle, lora
from engines.support.asking import answered, is_free
from engines.support.repackaging import repackaged
from engines.support.writer import have_written
from safetensors.torch import load_file
from support.waiting import until

from kvpoll.engines.weights.stamps import Weights
from kvpoll.engines.weights.tensors import Loaded
from kvpoll.harness.servers.model import ROUNDING, make, shortfall
from kvpoll.harness.servers.server import Server, prompt, running
from kvpoll.harness.servers.sglang import SGLangPair
from kvpoll.harness.workers.ports import free_port

COUNT = 6
SEEDS = count()
DIFFERS = "layout_mismatch: weights of the model differs"
EXTENDED = {"skip_checks": ["extensions"]}
LORA = [
    "--enable-lora", "--lora-backend", "torch_native", "--max-lora-rank", "8",
    "--lora-target-modules", "q_proj", "k_proj", "v_proj",
]  # fmt: skip


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    make(folder := tmp_path_factory.mktemp("new"), seed=12)
    return folder


def outcome(pair: SGLangPair, weights: Path, **more: Any) -> str:
    """The word "right" for the tokens of these weights, "wrong" for others, or the error."""
    asked = prompt(70, next(SEEDS))
    got = answered(pair, asked, COUNT, **more)
    return (
        got
        if isinstance(got, str)
        else "right"
        if shortfall(weights, asked, got) < ROUNDING
        else "wrong"
    )


def from_disk(server: Server, weights: Path, **more: Any) -> None:
    administer(
        server,
        "update_weights_from_disk",
        model_path=str(weights),
        **{"flush_cache": False, **more},
    )


def flush(server: Server) -> None:
    key = {"Authorization": f"Bearer {ADMIN_KEY[1]}"}
    until(lambda: requests.post(f"{server.url}/flush_cache", headers=key, timeout=30).ok)


def serialized(value: Any, ranks: int) -> list[str]:
    return [base64.b64encode(pickle.dumps(value)).decode()] * ranks


def from_tensors(server: Server, tensors: dict[str, torch.Tensor], **more: Any) -> None:
    """One session, in two buckets."""
    administer(server, "begin_weight_update", selector=more.get("selector", "all"))
    for part in (list(tensors.items())[::2], list(tensors.items())[1::2]):
        payload = serialized(part, 1 + (server.name == "decode"))
        administer(
            server,
            "update_weights_from_tensor",
            serialized_named_tensors=payload,
            flush_cache=False,
            **more,
        )
    administer(server, "end_weight_update")
    flush(server)


def from_trainer(server: Server, tensors: dict[str, torch.Tensor]) -> None:
    """This process broadcasts the tensors to a server with one rank."""
    from sglang.srt.utils import init_custom_process_group

    port = free_port()
    group = {"backend": "gloo", "world_size": 2, "group_name": f"trainer {port}"}
    described = {
        "names": [*tensors],
        "dtypes": ["float32"] * len(tensors),
        "shapes": [each.shape for each in tensors.values()],
    }
    with ThreadPoolExecutor(1) as pool:
        place = {"master_address": "127.0.0.1", "master_port": port, "rank_offset": 1}
        joined = pool.submit(administer, server, "init_weights_update_group", **place, **group)
        own = init_custom_process_group(init_method=f"tcp://127.0.0.1:{port}", rank=0, **group)
        joined.result()
        administer(server, "begin_weight_update")
        more = {"group_name": group["group_name"], "flush_cache": False}
        updated = pool.submit(
            administer, server, "update_weights_from_distributed", **described, **more
        )
        for each in tensors.values():
            own.broadcast(each, 0).wait()
        updated.result()
        administer(server, "end_weight_update")
    flush(server)


class TestUpdates:
    @pytest.fixture(scope="class")
    def servers(
        self, model: Path, tmp_path_factory: pytest.TempPathFactory
    ) -> Iterator[SGLangPair]:
        arguments = {
            "prefill": [*ADMIN_KEY, *LORA],
            "decode": [*ADMIN_KEY, *LORA, "--tp-size", "2"],
        }
        folder = tmp_path_factory.mktemp("pair")
        with running(
            SGLangPair(
                model,
                folder,
                mistake="engines.support.gated_send",
                arguments=arguments,
                has_single=False,
            )
        ) as found:
            yield found

    @pytest.fixture
    def pair(self, servers: SGLangPair, model: Path) -> Iterator[SGLangPair]:
        """Afterwards both servers load the first weights again, and must serve with them."""
        yield servers
        for each in servers.servers:
            assert is_free(each, 20)
            from_disk(each, model, weight_version="default")
            flush(each)
        assert outcome(servers, model) == "right"

    def test_weights_from_disk_and_a_restart(
        self, pair: SGLangPair, model: Path, new: Path
    ) -> None:
        from_disk(pair.decode, new)
        assert f"{DIFFERS}: prefill has" in outcome(pair, new)
        from_disk(pair.prefill, new)
        assert outcome(pair, new) == "right"
        for weights, says in ((model, DIFFERS), (new, "right")):
            pair.prefill.close()
            pair.prefill = pair.start("prefill", "--model-path", str(weights))
            pair.prefill.wait_ready()
            assert says in outcome(pair, new)

    @pytest.mark.ci
    def test_weights_from_tensors_and_from_a_trainer_match_their_checkpoint(
        self, pair: SGLangPair, new: Path
    ) -> None:
        tensors = load_file(new / "model.safetensors")
        from_tensors(pair.decode, tensors)
        assert DIFFERS in outcome(pair, new)
        from_trainer(pair.prefill, tensors)
        assert outcome(pair, new) == "right"
        name = "model.layers.1.mlp.down_proj.weight"
        from_tensors(
            pair.prefill,
            {name: tensors[name] * 2, "model.norm.weight": tensors["model.norm.weight"]},
        )
        assert DIFFERS in outcome(pair, new)
        from_disk(pair.prefill, new)
        assert outcome(pair, new) == "right"

    @pytest.mark.ci
    def test_weights_that_kvpoll_cannot_see_need_a_version(
        self, pair: SGLangPair, model: Path
    ) -> None:
        """A session without tensors is how SGLang takes weights that are written over RDMA."""
        for route in ("begin_weight_update", "end_weight_update"):
            administer(pair.prefill, route)
        assert "prefill has unknown weights" in outcome(pair, model)
        for each, name in ((pair.prefill, "2"), (pair.decode, "3")):
            administer(each, "update_weight_version", new_version=name)
        assert "(version 2), decode has" in outcome(pair, model)
        administer(pair.decode, "update_weight_version", new_version="2")
        assert outcome(pair, model) == "right"
        norm = load_file(model / "model.safetensors")["model.norm.weight"]
        from_tensors(pair.decode, {"model.norm.weight": norm * 2}, load_format="direct")
        assert "decode has unknown weights" in outcome(pair, model)

    @pytest.mark.ci
    def test_an_update_that_sglang_refuses_changes_nothing(
        self, pair: SGLangPair, model: Path
    ) -> None:
        with pytest.raises(requests.HTTPError, match="must run between"):
            administer(
                pair.prefill,
                "update_weights_from_tensor",
                serialized_named_tensors=serialized([], 1),
            )
        assert outcome(pair, model) == "right"

    @pytest.mark.ci
    @pytest.mark.parametrize("moment", ["in transfer", "computing"])
    def test_an_update_of_both_servers_fails_a_request_that_has_old_kv(
        self, pair: SGLangPair, new: Path, moment: str
    ) -> None:
        meeting, gate = pair.meeting(), pair.folder / "gate"
        asked = prompt(96 if moment == "in transfer" else 1000, next(SEEDS))

        def chunks() -> list[Any]:
            return [
                each
                for each in traced(pair.folder, "prefill", "Computed")
                if meeting["bootstrap_room"] in each["incarnation"]
            ]

        gate.touch()
        pair.prefill.slow_down(1.0 * (moment == "computing"))
        with ThreadPoolExecutor(2) as pool:
            _, answer = (
                pool.submit(leg, pair, each, asked, COUNT, **meeting) for each in pair.servers
            )
            until(chunks)
            for each in pair.servers:
                administer(each, "pause_generation", mode="in_place")
                from_disk(each, new)
            pair.prefill.slow_down(0)
            gate.unlink()
            for each in pair.servers:
                administer(each, "continue_generation")
            says = (
                "prefill has"
                if moment == "in transfer"
                else "prefill updated them during this request"
            )
            assert f"{DIFFERS}: {says}" in answer.result()
        assert outcome(pair, new) == "right"

    @pytest.mark.ci
    def test_lora_adapters_of_one_name_are_told_apart(
        self, pair: SGLangPair, tmp_path: Path
    ) -> None:
        for seed in (1, 2):
            lora(tmp_path / str(seed), seed)
        config = json.loads((tmp_path / "1" / "adapter_config.json").read_text())
        for name, seed, alpha in (("equal", 1, 8), ("other", 2, 8), ("scaled", 1, 16)):
            for ranks, server, its_seed, its_alpha in (
                (1, pair.prefill, 1, 8),
                (2, pair.decode, seed, alpha),
            ):
                tensors = serialized(
                    load_file(tmp_path / str(its_seed) / "adapter_model.safetensors"), ranks
                )
                more = {
                    "config_dict": config | {"lora_alpha": its_alpha},
                    "serialized_named_tensors": tensors,
                }
                administer(server, "load_lora_adapter_from_tensors", lora_name=name, **more)
            got = answered(pair, prompt(40), COUNT, lora_path=name)
            assert len(got) == COUNT if name == "equal" else "the LoRA adapter differs" in got

    @pytest.mark.ci
    def test_a_lora_adapter_is_what_was_loaded_whatever_its_files(
        self, pair: SGLangPair, tmp_path: Path
    ) -> None:
        lora(tmp_path / "one")
        folder = repackaged(tmp_path / "one", tmp_path / "bin", "bin")
        administer(pair.prefill, "load_lora_adapter", lora_name="mixed", lora_path=str(folder))
        config = json.loads((folder / "adapter_config.json").read_text())
        tensors = serialized(load_file(tmp_path / "one" / "adapter_model.safetensors"), 2)
        more = {"config_dict": config, "serialized_named_tensors": tensors}
        administer(pair.decode, "load_lora_adapter_from_tensors", lora_name="mixed", **more)
        shutil.rmtree(folder)
        got = answered(pair, prompt(40), COUNT, lora_path="mixed")
        assert len(got) == COUNT and got != answered(pair, prompt(40), COUNT)
        meeting = pair.meeting() | {"lora_path": "mixed"}
        with ThreadPoolExecutor(2) as pool:
            _, answer = (
                pool.submit(leg, pair, each, prompt(40, each.name), COUNT, **meeting)
                for each in pair.servers
            )
        assert "prefill has computed another prompt" in answer.result()


def test_an_update_of_the_draft_alone_is_followed(model: Path, tmp_path: Path) -> None:
    flags = (
        "--speculative-algorithm EAGLE --speculative-eagle-topk 1 --speculative-num-steps 2 "
        "--speculative-num-draft-tokens 3 --speculative-draft-attention-backend intel_amx --speculative-draft-model-path"
    )
    arguments = {}
    for seed, side in enumerate(("prefill", "decode")):
        eagle(tmp_path / side, seed)
        arguments[side] = [*ADMIN_KEY, *flags.split(), str(tmp_path / side)]
    with running(SGLangPair(model, tmp_path, arguments=arguments, has_single=False)) as pair:
        assert "cache group 'draft': weights of the model differs" in outcome(pair, model)
        tensors = load_file(tmp_path / "decode" / "model.safetensors")
        from_tensors(pair.prefill, tensors, selector="draft")
        assert outcome(pair, model) == "right"
        from_tensors(
            pair.prefill,
            {"fc.weight": tensors["fc.weight"] * 2, "fc.bias": tensors["fc.bias"]},
            selector="draft",
        )
        assert "cache group 'draft': weights of the model differs" in outcome(pair, model)


@pytest.mark.skipif(version("sglang") == "0.5.21", reason="it serves no pipelines")
def test_a_prefill_pipeline_is_updated_like_one_stage(
    model: Path, new: Path, tmp_path: Path
) -> None:
    arguments = {"prefill": [*ADMIN_KEY, "--pp-size", "2"], "decode": ADMIN_KEY}
    with running(SGLangPair(model, tmp_path, arguments=arguments, has_single=False)) as pair:
        from_disk(pair.prefill, new)
        assert DIFFERS in outcome(pair, new)
        from_disk(pair.decode, new)
        assert outcome(pair, new) == "right"


@pytest.mark.ci
def test_kv_that_has_arrived_fails_if_an_update_comes_before_the_scheduler_takes_it() -> None:
    """A paused decode pipeline polls, and takes nothing. The endpoint is a double."""
    from kvpoll.engines.sglang.backend import Receiver

    weights = Weights({"model": "a"}, Loaded())
    arrived = {
        "poll.return_value": 4,
        "stamp.return_value": weights.stamp().data,
        "aux.return_value.payload": b"",
    }
    manager = mock.Mock(weights=weights, **{"rows.problem.return_value": None})
    manager.endpoint.admit.side_effect = [
        mock.Mock(failure=None, is_released=each, **arrived) for each in (False, True)
    ]
    waiting, taken = Receiver(manager, "", 1), Receiver(manager, "", 2)
    assert (waiting.poll(), taken.poll()) == (4, 4)
    weights.overwritten()
    for each in (waiting, taken):
        each.compare_weights_again()
    assert (waiting.poll(), taken.poll()) == (0, 4) and DIFFERS in str(waiting.cause)


@pytest.mark.parametrize(("written", "requests_max"), [("all", 1), ("row", 50)])
def test_a_thread_that_a_custom_loader_has_left_cannot_write_unnoticed(
    model: Path, tmp_path: Path, written: str, requests_max: int
) -> None:
    loader = "engines.sglang.injected.late_writer.start"
    arguments = {"prefill": [*ADMIN_KEY, "--custom-weight-loader", loader]}
    signal = tmp_path / written
    more = {"options": EXTENDED, "arguments": arguments, "has_single": False}
    with running(SGLangPair(model, tmp_path, **more)) as pair:
        signals = dict.fromkeys([str(signal), str(tmp_path / "never")], torch.ones(1))
        from_tensors(pair.prefill, signals, load_format=loader)
        from_disk(pair.prefill, model)
        assert outcome(pair, model) == "right"
        have_written(signal)
        outcomes = (outcome(pair, model) for _ in range(requests_max))
        assert any("prefill has unknown weights" in each for each in outcomes)
        from_disk(pair.prefill, model)
        assert outcome(pair, model) == "right"


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_row_of_the_first_stage_is_noticed_before_the_next_request(
    model: Path, tmp_path: Path, is_paused: bool
) -> None:
    loader = "engines.sglang.injected.late_writer.start"
    arguments = {"prefill": [*ADMIN_KEY, "--custom-weight-loader", loader, "--pp-size", "2"]}
    more = {"options": EXTENDED, "arguments": arguments, "has_single": False}
    with running(SGLangPair(model, tmp_path, **more)) as pair:
        signals = dict.fromkeys([str(tmp_path / "row"), str(tmp_path / "never")], torch.ones(1))
        from_tensors(pair.prefill, signals, load_format=loader)
        from_disk(pair.prefill, model)
        flush(pair.prefill)
        assert outcome(pair, model) == "right"
        if is_paused:
            administer(pair.prefill, "pause_generation", mode="in_place")
        have_written(tmp_path / "row")
        if is_paused:
            administer(pair.prefill, "continue_generation")
        else:
            flush(pair.prefill)
        assert "written without load_weights" in outcome(pair, model)
        from_disk(pair.prefill, model)
        assert outcome(pair, model) == "right"


def test_weights_that_come_from_no_files_are_compared_too(
    model: Path, new: Path, tmp_path: Path
) -> None:
    more = {
        "mistake": "engines.sglang.injected.hidden_weights",
        "arguments": {"decode": ADMIN_KEY},
        "has_single": False,
    }
    with running(SGLangPair(model, tmp_path, **more)) as pair:
        assert outcome(pair, model) == "right"
        from_disk(pair.decode, new)
        assert "they differ in" in outcome(pair, new)


def test_a_replica_from_the_trainers_checkpoint_is_served_whatever_its_packaging(
    tmp_path: Path,
) -> None:
    """The published checkpoint has a tensor that SGLang ignores and a tied head, and the trainer
    saves neither.
    """
    for name, seed in (("first", 1), ("next", 2)):
        make(tmp_path / name, seed, tie_word_embeddings=True)
    published = repackaged(
        tmp_path / "first", tmp_path / "published", "shards", "model.layers.4.enorm.weight"
    )
    with running(
        SGLangPair(published, tmp_path, arguments={"decode": ADMIN_KEY}, has_single=False)
    ) as pair:
        from_disk(pair.decode, tmp_path / "next")
        assert "they differ in: embeddings, attention, other layers;" in outcome(
            pair, tmp_path / "next"
        )
        pair.prefill.close()
        saved = repackaged(tmp_path / "next", tmp_path / "saved", "bin")
        pair.prefill = pair.start("prefill", "--model-path", str(saved))
        pair.prefill.wait_ready()
        assert outcome(pair, tmp_path / "next") == "right"


@pytest.mark.ci
def test_images_without_hashes_are_refused_unless_that_check_is_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from kvpoll.engines.sglang import support
    from kvpoll.spec.source import BadInput

    def start(is_multimodal: bool, **given: Any) -> None:
        support.check_features(
            mock.MagicMock(), mock.Mock(), SimpleNamespace(is_multimodal=is_multimodal), given
        )

    monkeypatch.setattr(
        support, "get_parallel", lambda: SimpleNamespace(pp_size=1, dp_size=1, attn_dp_size=1)
    )
    monkeypatch.setattr(support, "get_disagg", mock.Mock())
    monkeypatch.setattr(support, "get_exec", mock.Mock())
    start(True)
    monkeypatch.setenv("SGLANG_MM_SKIP_COMPUTE_HASH", "1")
    with pytest.raises(BadInput, match=r'SGLANG_MM_SKIP_COMPUTE_HASH.*skip_checks to \["images"\]'):
        start(True)
    start(True, skip_checks=["images"])
    start(False)
