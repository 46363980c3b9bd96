"""The features of docs/engines.md that ``combinations`` lacks, on real SGLang servers:
``make test-deployments``.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import requests
from engines.support.asking import answered
from engines.support.deployments import COUNT, PROMPTS, Models, served
from support.waiting import until

from kvpoll.harness.engine_run import serving, stage
from kvpoll.harness.incident_result import Result
from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLang, SGLangPair
from kvpoll.sim.campaigns.plan import Plan, prepare

TP2, PP2, DP2 = (["--" + name + "-size", "2"] for name in ("tp", "pp", "dp"))
NODES = [*TP2, "--nnodes", "2"]
IS_0_5_21 = version("sglang") == "0.5.21"
ATTENTION_RANKS = [*DP2, "--enable-dp-attention"] if IS_0_5_21 else ["--attn-dp-size", "2"]
DP_ATTENTION = [*TP2, *ATTENTION_RANKS, "--no-enable-tp-lm-head-all-to-all"]
FLAGS = {"lfm2": ["--disable-radix-cache"]}


def balanced(method: str) -> list[str]:
    return [*DP2, "--load-balance-method", method]


TABLE = {
    "prefill-on-two-nodes+decode-dp": ("llama", NODES, DP2),
    "prefill-dp-round-robin+decode-on-two-nodes": ("llama", balanced("round_robin"), NODES),
    "dp-total-requests": ("llama", balanced("total_requests"), []),
    "dp-total-tokens": ("llama", balanced("total_tokens"), []),
    "dp-attention": ("qwen3", DP_ATTENTION, DP_ATTENTION),
    "prefill-pp": ("llama", PP2, TP2),
    "mla-tp2-to-tp1": ("mla", TP2, []),
    "mla-tp1-to-tp2": ("mla", [], TP2),
    "mamba": ("lfm2", [], []),
}


@pytest.fixture(scope="module")
def models(tmp_path_factory: pytest.TempPathFactory) -> Models:
    folder = tmp_path_factory.mktemp("models")
    return Models(
        folder,
        lambda model, name: SGLang("single", model, folder, FLAGS.get(name, []), {}),
        lambda answer: answer["output_ids"],
    )


def deployed(
    models: Models, name: str, folder: Path, prefill: list[str], decode: list[str], **more: Any
) -> Any:
    if IS_0_5_21 and "--pp-size" in prefill + decode:
        pytest.skip("refused on this release: see test_releases.py")
    arguments = {"prefill": prefill + FLAGS.get(name, []), "decode": decode + FLAGS.get(name, [])}
    more = {
        "mistake": "engines.sglang.injected.probed_sender",
        "arguments": arguments,
        "has_single": False,
        **more,
    }
    return running(SGLangPair(models.path(name), folder, **more))


@pytest.mark.parametrize("row", TABLE)
def test_a_deployment_gives_the_tokens_of_one_server(
    models: Models, tmp_path: Path, row: str
) -> None:
    name, prefill, decode = TABLE[row]
    wanted = models.answers(name)
    with deployed(models, name, tmp_path, prefill, decode) as pair:
        assert served(pair) == wanted


@pytest.mark.parametrize("sides", [(TP2, []), ([], TP2)], ids=["prefill", "decode"])
def test_more_ranks_than_heads(
    models: Models, tmp_path: Path, sides: tuple[list[str], list[str]]
) -> None:
    wanted = models.answers("one-kv-head")
    with deployed(
        models, "one-kv-head", tmp_path, *sides, mistake="engines.sglang.injected.replicated_heads"
    ) as pair:
        assert served(pair) == wanted


def test_the_empty_heads_that_a_cpu_adds_are_not_taken_for_copies(
    models: Models, tmp_path: Path
) -> None:
    """Half of each page came from the empty head: wrong tokens with HTTP 200."""
    with deployed(models, "one-kv-head", tmp_path, TP2, []) as pair:
        assert "number of KV heads differs: prefill has 2, decode has 1" in answered(
            pair, PROMPTS[1], COUNT
        )


def test_dp_follows_the_room_or_the_rank_that_the_router_names(
    models: Models, tmp_path: Path
) -> None:
    wanted = models.answers("llama")
    with deployed(models, "llama", tmp_path, balanced("follow_bootstrap_room"), []) as pair:
        assert served(pair) == wanted
        assert served(pair, routed_dp_rank=1, disagg_prefill_dp_rank=1) == wanted
        assert "dp_conflict" in answered(pair, PROMPTS[1], COUNT, room=502, routed_dp_rank=1)


def test_pipelines_on_both_sides_survive_a_late_stage_a_failing_stage_and_aborts(
    models: Models, tmp_path: Path
) -> None:
    wanted = models.answers("llama")
    with deployed(
        models, "llama", tmp_path, PP2, PP2, mistake="engines.sglang.injected.late_stage"
    ) as pair:
        assert served(pair) == wanted
        assert answered(pair, PROMPTS[2], COUNT, room=7000) == wanted[2]
        assert "another pipeline stage" in answered(pair, PROMPTS[1], COUNT, room=7100), (
            "though stage 0 has succeeded"
        )

        async def leave(after_s: float) -> None:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(pair.answer(prompt(600, str(after_s)), COUNT), after_s)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda step: asyncio.run(leave(0.15 * step)), range(1, 17)))
        assert served(pair) == wanted
        # only when it is idle
        until(lambda: requests.post(f"{pair.prefill.url}/flush_cache", timeout=30).ok)
        log = pair.decode.log.read_text()
        dropped = [
            sorted(re.findall(rf"PP{at}\b.*transfer failed .*?rid='(\w+)'", log)) for at in range(2)
        ]
        assert dropped[0] == dropped[1] != [], "a stage that keeps a failed request keeps its pages"


RACES = {
    "sglang-26912": None, "sglang-24772": "setup_failed", "sglang-22901": "dp_conflict",
    "sglang-25125": "registration_retried", "sglang-21299": "dp_rank_queried",
}  # fmt: skip


@pytest.mark.parametrize("race", RACES)
def test_an_original_race_fires_and_does_no_harm(race: str, tmp_path: Path) -> None:
    prepared, result = prepare(Plan(race)), Result(race, "sglang", "kvpoll")
    with serving("sglang", "kvpoll", tmp_path, lambda text: None, prepared.scenario.topology) as (
        pair,
        inside,
    ):
        stage(pair, prepared, 0, result, inside)
    print(result)
    assert result.problems == [] and result.fired and RACES[race] in (None, *result.marks)
