"""Drafts, windows and recurrent state on real vLLM servers, with a single server's tokens and every
layer's bytes.

A lost draft cache changes no token, so each test also leaves out every layer in turn, which the
bytes must show.
"""

from __future__ import annotations

import asyncio
import re
import signal
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import requests
import torch
from engines.support.asking import alone, answered, counting, is_free, metric
from engines.support.deployments import COUNT, PROMPTS, ROOMS, served
from engines.support.page_probe import recorded
from engines.vllm.support import models as vllm_models
from engines.vllm.support.models import eagle, speculation
from support.waiting import until

from kvpoll.harness.servers.model import ROUNDING, shortfall
from kvpoll.harness.servers.server import Refused, prompt, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair

TP2 = ["--tensor-parallel-size", "2"]
UNCACHED = ["--no-enable-prefix-caching"]
BFLOAT16 = ["--dtype", "bfloat16"]
BFLOAT16_TIE = 0.15
"""In bfloat16 a single server's own tokens are up to 0.05 below the best logit."""


def deployed(
    name: str,
    folder: Path,
    prefill: Sequence[str],
    decode: Sequence[str],
    pair: Any = VLLMPair,
    **more: Any,
) -> Any:
    """With the policy "fail", decode cannot hide a failed transfer by computing the prompt."""
    model, arguments = (
        vllm_models.build(folder / "model", name),
        {"prefill": prefill, "decode": decode},
    )
    return running(
        pair(
            model,
            folder,
            "engines.vllm.injected.controlled_connector:KvpollConnector",
            policy="fail",
            arguments=arguments,
            **more,
        )
    )


def layers_of(pieces: Any) -> set[int]:
    return {int(piece.partition("/")[0]) for piece in pieces}


def assert_every_layer_is_compared(pair: Any, count: int) -> None:
    """So many layers are transferred, and exactly the one that prefill leaves out differs."""
    answered(pair, prompt(70, "all layers"), 1, room=(room := next(ROOMS)))
    layers = layers_of(recorded(pair.folder, room)[1])
    assert len(layers) == count
    for layer in layers:
        (pair.folder / "unsent").write_text(str(layer))
        answered(pair, prompt(70, f"without {layer}"), 1, room=(room := next(ROOMS)))
        (pair.folder / "unsent").unlink()
        sent, received = recorded(pair.folder, room)
        assert received.keys() == sent.keys() and layers_of(
            key for key in sent if sent[key] != received[key]
        ) == {layer}


def assert_serves(pair: Any, layers: int) -> None:
    wanted = [alone(pair, each, COUNT) for each in PROMPTS]
    assert all(len(set(each)) > 2 for each in wanted), "a model that repeats itself proves nothing"
    assert served(pair) == wanted
    assert_every_layer_is_compared(pair, layers)


class WithFaults:
    """Tests a ``pair`` with several groups and TP 2 on decode. The last test kills prefill."""

    def test_serving(self, pair: Any) -> None:
        self.assert_serves(pair)

    def between_two_groups(self, pair: Any, tokens: list[int], fault: Callable[[Any], Any]) -> Any:
        """What a request gets, or raises, if the fault comes when prefill has written one group of
        one rank.
        """

        async def interrupted() -> Any:
            request = asyncio.create_task(pair.answer(tokens, COUNT))
            await asyncio.to_thread(until, (pair.folder / "held").exists, limit_s=60)
            await asyncio.to_thread(until, pair.decode.held, limit_s=60)
            fault(request)
            return (await asyncio.gather(request, return_exceptions=True))[0]

        (pair.folder / "held").unlink(missing_ok=True)
        (pair.folder / "hold").touch()
        return asyncio.run(interrupted())

    def memory(self, pair: Any, name: str) -> list[str]:
        (pair.folder / f"digest.{name}").touch()
        answers = [pair.folder / f"{name}.tp{rank}" for rank in range(2)]
        until(lambda: all(each.exists() for each in answers), limit_s=60)
        return [each.read_text() for each in answers]

    def test_an_abort_leaves_no_block_held_or_overwritten(self, pair: Any) -> None:
        asked = prompt(300, "aborted")
        self.between_two_groups(pair, asked, lambda request: request.cancel())
        assert is_free(pair.decode, 20) and pair.prefill.held()
        before = self.memory(pair, "before")
        (pair.folder / "hold").unlink()
        assert is_free(pair.prefill) and self.memory(pair, "after") == before
        assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)
        assert self.memory(pair, "used") != before

    def test_a_killed_prefill_leaves_no_block_held_or_cached(self, pair: Any) -> None:
        asked = prompt(300, "killed")
        wanted = alone(pair, asked, COUNT)
        got = self.between_two_groups(
            pair, asked, lambda request: pair.prefill.signal(signal.SIGKILL)
        )
        assert isinstance(got, Refused) and is_free(pair.decode)
        assert pair.tokens(asyncio.run(pair.decode.complete(asked, COUNT))) == wanted


class TestGptOssFromTp1ToTp2WithEagleOnDecode(WithFaults):
    @pytest.fixture(scope="class")
    @classmethod
    def pair(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
        folder = tmp_path_factory.mktemp("gpt-oss")
        decode = [*TP2, *eagle(folder / "eagle"), "--num-gpu-blocks-override", "400"]
        with deployed("gpt-oss", folder, [], decode) as pair:
            asyncio.run(pair.decode.complete(prompt(5, "compiles kernels in its first pass"), 2))
            yield pair

    def assert_serves(self, pair: Any) -> None:
        assert_serves(pair, 6)
        assert metric(pair.decode, "spec_decode_num_drafts")
        assert metric(pair.decode, "prefix_cache_hits")


def assert_same_tokens(pair: Any, decode_ranks: int = 1) -> None:
    """Compare tokens only, with cold and warm caches. Unequal pages have no common digest."""
    wanted = [alone(pair, tokens, COUNT) for tokens in PROMPTS]
    with counting(pair.decode, {"ok": 2 * len(PROMPTS) * decode_ranks}):
        for _ in range(2):
            assert [answered(pair, tokens, COUNT) for tokens in PROMPTS] == wanted
    control = prompt(200, "control")
    (pair.folder / "unsent").write_text("1")
    got = answered(pair, control, COUNT)
    (pair.folder / "unsent").unlink()
    assert isinstance(got, list) and got != alone(pair, control, COUNT)


class TestWindowsWithLargerBlocksOnDecode(WithFaults):
    @pytest.fixture(scope="class")
    @classmethod
    def pair(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
        folder = tmp_path_factory.mktemp("larger-blocks")
        decode = [*TP2, "--block-size", "128", "--num-gpu-blocks-override", "100"]
        with deployed("some-windows", folder, [], decode) as pair:
            yield pair

    def assert_serves(self, pair: Any) -> None:
        assert_same_tokens(pair, decode_ranks=2)


def test_mamba2_with_larger_blocks_on_decode(tmp_path: Path) -> None:
    prefill = [*UNCACHED, "--block-size", "128"]
    decode = [*UNCACHED, "--block-size", "384"]
    with deployed("granite", tmp_path, prefill, decode) as pair:
        assert_same_tokens(pair)


def test_eagle_on_both_sides_from_tp2_to_tp1(tmp_path: Path) -> None:
    draft = eagle(tmp_path / "eagle")
    with deployed("llama", tmp_path, [*TP2, *draft], draft) as pair:
        assert_serves(pair, 5)
        assert metric(pair.decode, "spec_decode_num_drafts") and metric(
            pair.decode, "prefix_cache_hits"
        )


def test_mtp_on_both_sides_and_then_on_decode_only(tmp_path: Path) -> None:
    """DeepSeek-V3's architecture, which is Kimi-K2's too. Decode keeps running while prefill is
    replaced.
    """
    with deployed("mla-mtp", tmp_path, speculation("mtp"), speculation("mtp")) as pair:
        assert_serves(pair, 5)
        pair.prefill.close()
        pair.arguments = {}
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
        until(lambda: isinstance(answered(pair, PROMPTS[0], 1), list), limit_s=60)
        assert_serves(pair, 4)
        assert metric(pair.decode, "spec_decode_num_drafts")


def assert_qwen_serves(pair: Any, prompts: list[list[int]], layers: int) -> None:
    """Its kernels need bfloat16, in which TP sizes and chunks break ties differently, so float64
    decides.
    """
    for each in prompts:
        got = answered(pair, each, COUNT, room=(room := next(ROOMS)))
        sent, received = recorded(pair.folder, room)
        assert received and sent == received and shortfall(pair.model, each, got) < BFLOAT16_TIE
    assert is_free(pair.prefill) and is_free(pair.decode)
    assert_every_layer_is_compared(pair, layers)


def test_qwen3_5_with_prefix_caching_from_tp1_to_tp2(tmp_path: Path) -> None:
    """The first turn of a conversation fills its blocks, so both servers cache its state for the
    next ones.
    """
    flags, turn = [*BFLOAT16, "--block-size", "128"], prompt(257, "turn")
    with deployed("qwen3.5", tmp_path, flags, [*flags, *TP2]) as pair:
        assert_qwen_serves(
            pair, [PROMPTS[0], turn, prompt(40, "next", turn), prompt(300, "longer", turn)], 4
        )
        assert (
            metric(pair.prefill, "prefix_cache_hits")
            and metric(pair.decode, "prefix_cache_hits") == 2 * 256
        )
        (tmp_path / "unsent").write_text("0")
        assert shortfall(pair.model, PROMPTS[1], answered(pair, PROMPTS[1], COUNT)) > BFLOAT16_TIE


def test_qwen3_5_with_mtp_from_tp2_to_tp1(tmp_path: Path) -> None:
    """On a CPU, vLLM cannot combine speculation with a prefix cache of recurrent state."""
    flags = [*BFLOAT16, *UNCACHED, "--block-size", "128", *speculation("mtp")]
    with deployed("qwen3.5", tmp_path, [*flags, *TP2], flags) as pair:
        assert_qwen_serves(pair, PROMPTS[:3], 5)
        assert metric(pair.decode, "spec_decode_num_drafts")


def test_mamba2_from_tp2_to_tp1(tmp_path: Path) -> None:
    with deployed("granite", tmp_path, [*UNCACHED, *TP2], UNCACHED) as pair:
        assert_serves(pair, 4)


def test_a_pipeline_whose_stages_have_different_kinds_of_layer_and_eagle_on_decode(
    tmp_path: Path,
) -> None:
    with deployed(
        "windows-first", tmp_path, ["--pipeline-parallel-size", "2"], eagle(tmp_path / "eagle")
    ) as pair:
        assert_serves(pair, 6)


def assert_tokens_depend_on_the_transfer(pair: Any) -> None:
    """Decode does not compute the prompt itself: without the KV of one layer, it
    answers otherwise.
    """
    asked = prompt(301, "control")
    (pair.folder / "unsent").write_text("0")
    got = answered(pair, asked, COUNT)
    (pair.folder / "unsent").unlink()
    assert isinstance(got, list) and got != alone(pair, asked, COUNT)


def test_moe_with_data_and_expert_parallelism_on_both_sides(tmp_path: Path) -> None:
    """Each DP rank has half of the experts, so all step together. float64 is the reference that has
    no ranks.
    """
    flags = ["--data-parallel-size", "2", "--enable-expert-parallel"]
    with deployed("moe", tmp_path, flags, flags, role="kv_both") as pair:
        for each, got in zip(PROMPTS, served(pair), strict=True):
            assert len(set(got)) > 2 and shortfall(pair.model, each, got) < ROUNDING
        for server in (pair.prefill, pair.decode):
            text = requests.get(f"{server.url}/metrics", timeout=30).text
            served_by = re.findall(
                r'^vllm:request_success_total\{engine="(\d)".* [1-9]\S*$', text, re.MULTILINE
            )
            assert set(served_by) == {"0", "1"}
        assert_every_layer_is_compared(pair, 4)
        assert_tokens_depend_on_the_transfer(pair)


@pytest.mark.skipif(
    not torch.cpu._is_avx512_supported(), reason="vLLM has an FP8 cache only on a CPU with AVX-512"
)
def test_an_fp8_kv_cache(tmp_path: Path) -> None:
    flags = [*BFLOAT16, "--kv-cache-dtype", "fp8"]
    with deployed("llama", tmp_path, flags, flags) as pair:
        assert 'cache_dtype="fp8"' in requests.get(f"{pair.decode.url}/metrics", timeout=30).text
        assert_serves(pair, 4)
        assert_tokens_depend_on_the_transfer(pair)


class InMultiConnector(VLLMPair):
    """kvpoll before vLLM's ExampleConnector, which stores prompts in files."""

    def transfer_config(self, name: str) -> dict[str, Any]:
        store = {"shared_storage_path": str(self.folder / f"{name}-store")}
        other = {
            "kv_connector": "ExampleConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": store,
        }
        return {
            "kv_connector": "MultiConnector",
            "kv_role": "kv_both",
            "kv_load_failure_policy": self.policy,
            "kv_connector_extra_config": {"connectors": [super().transfer_config(name), other]},
        }


def sleep_and_wake(server: VLLM) -> None:
    for route, is_sleeping in (("sleep", True), ("wake_up", False)):
        requests.post(f"{server.url}/{route}", timeout=120).raise_for_status()
        assert requests.get(f"{server.url}/is_sleeping", timeout=30).json() == {
            "is_sleeping": is_sleeping
        }


def test_multi_connector_with_asynchronous_scheduling_and_sleep(tmp_path: Path) -> None:
    """Prefill is told to sleep while it holds a prompt, and must not before decode has fetched
    that.
    """
    flags = ["--async-scheduling", "--enable-sleep-mode"]
    with deployed("llama", tmp_path, flags, flags, InMultiConnector) as pair:
        assert all("scheduled by AsyncScheduler" in each.log.read_text() for each in pair.servers)
        assert_serves(pair, 4)
        assert list((tmp_path / "prefill-store").iterdir()), (
            "the other connector has stored nothing"
        )
        asked = prompt(200, "before sleep")
        wanted, told = alone(pair, asked, COUNT), asyncio.run(pair.first(asked))

        async def fetch_late() -> Any:
            sleep = asyncio.create_task(asyncio.to_thread(sleep_and_wake, pair.prefill))
            await asyncio.sleep(2)
            assert not sleep.done()
            return (await asyncio.gather(pair.decode.complete(asked, COUNT, told), sleep))[0]

        with counting(pair.decode, {"ok": 2}):
            assert pair.tokens(asyncio.run(fetch_late())) == wanted
            sleep_and_wake(pair.decode)
            room = next(ROOMS)
            assert answered(pair, asked, COUNT, room=room) == wanted
        sent, received = recorded(tmp_path, room)
        assert sent == received and len(received) == 4 * 2 * 7, "sleep has emptied the prefix cache"
