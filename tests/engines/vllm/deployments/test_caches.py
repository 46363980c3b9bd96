"""Caches of models that cannot run on a CPU, in vLLM's real scheduler and cache classes, compared
by bytes.

The comparison with NixlConnector needs NIXL and a network namespace: ``make test-deployments``.
"""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest
import torch
from engines.vllm.injected import moved_internals
from engines.vllm.injected.unsent_layers import leaving_out
from engines.vllm.support import cache_sets as sets
from engines.vllm.support import models as vllm_models
from engines.vllm.support.without_model import UNWRITTEN, Engine, Pair
from support.markers import in_ci
from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.v1 import kv_cache_interface
from vllm.v1.request import RequestStatus

from kvpoll.engines.vllm import internals, releases
from kvpoll.harness.servers.server import prompt
from kvpoll.runtime import Layout
from kvpoll.runtime.operations.metrics_export import Exporter
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.spec.source import BadInput

TURN = prompt(769, "turn")
PROMPTS = {
    "short": prompt(6),
    "long": prompt(843),
    "first turn": TURN,
    "next turn": prompt(333, "next", TURN),
}
"""Less than any window; two chunks; and a conversation, whose first turn fills its blocks and stays
in decode's cache.
"""


class Case(NamedTuple):
    """A deployment.

    model: whose configuration it borrows.
    tp, drafts: of prefill and of decode.
    overrides: fields that it changes in that configuration.
    """

    caches: Callable[[Any], None]
    model: str
    tp: tuple[int, int] = (1, 1)
    drafts: tuple[str, str] = ("", "")
    dcp: int = 1
    overrides: dict[str, int] | None = None


CASES = {
    "dsa": Case(sets.dsa, "mla-mtp"),
    "dsa-mtp-tp2-to-tp1": Case(sets.dsa, "mla-mtp", (2, 1), ("mtp", "mtp")),
    "dsa-mtp-on-decode-tp1-to-tp2": Case(sets.dsa, "mla-mtp", (1, 2), ("", "mtp")),
    "deepseek-v4-tp1-to-tp2": Case(sets.deepseek_v4, "mla-mtp", (1, 2)),
    "deepseek-v4-mtp-tp2-to-tp1": Case(sets.deepseek_v4, "mla-mtp", (2, 1), ("mtp", "mtp")),
    "deepseek-v4.1": Case(sets.deepseek_v41, "mla-mtp"),
    "minimax-m3-eagle-tp2-to-tp1": Case(sets.minimax_m3, "llama", (2, 1), ("eagle", "eagle")),
    "minimax-m3-eagle-on-decode-tp1-to-tp4": Case(sets.minimax_m3, "llama", (1, 4), ("", "eagle")),
    "kimi-k2-eagle-on-decode-tp2-to-tp1": Case(sets.kimi_k2, "mla-mtp", (2, 1), ("", "eagle")),
    "kimi-k2-eagle-tp2-to-tp1": Case(sets.kimi_k2, "mla-mtp", (2, 1), ("eagle", "eagle")),
    "kimi-k3-tp2-to-tp1": Case(sets.kimi_k3, "mla-mtp", (2, 1)),
    "kimi-k3-dcp2": Case(sets.kimi_k3, "mla-mtp", (2, 2), dcp=2),
    "qwen3.5-tp1-to-tp2": Case(sets.qwen3_5, "llama", (1, 2)),
    "mamba2-tp2-to-tp1": Case(sets.mamba2, "llama", (2, 1)),
}
if not hasattr(kv_cache_interface, "FullAttentionSpec"):
    CASES["kimi-k3-index-and-dflash"] = Case(
        sets.index_and_draft_window, "mla-mtp", (2, 1), ("eagle", "eagle")
    )
if hasattr(kv_cache_interface.KVCacheSpec, "slice_for_tp_transfer"):
    CASES["described-state-tp2-to-tp1"] = Case(sets.described_state, "llama", (2, 1))
    CASES["described-kv-tp1-to-tp2"] = Case(sets.described_kv, "llama", (1, 2))

MTP = ("mtp", "mtp")
EAGLE = ("eagle", "eagle")
MODELS = {
    "gpt-oss": Case(sets.gpt_oss, "llama", drafts=EAGLE),
    "qwen3": Case(sets.qwen3, "llama", drafts=EAGLE),
    # Before 0.35, vLLM turns its hybrid cache manager off if it sees this field and an EAGLE draft.
    "llama4": Case(sets.llama4, "llama", drafts=EAGLE, overrides={"attention_chunk_size": 256}),
    "minimax-m3": Case(sets.minimax_m3, "llama", drafts=EAGLE),
    "dsa": Case(sets.dsa, "mla-mtp", drafts=MTP),
    "deepseek-v4": Case(sets.deepseek_v4, "mla-mtp", drafts=MTP),
    "kimi-k2": Case(sets.kimi_k2, "mla-mtp", drafts=EAGLE),
    "kimi-k3": Case(sets.kimi_k3, "mla-mtp", drafts=MTP),
    "qwen3.5": Case(sets.qwen3_5, "llama", drafts=EAGLE),
}
"""The models of ``docs/engines.md``, each with a draft on both sides."""

NIXL_CANNOT = {name for name, case in CASES.items() if case.drafts[0] != case.drafts[1]} | {
    "kimi-k2-eagle-tp2-to-tp1",
    "kimi-k3-index-and-dflash",
}
"""NixlConnector needs the same draft model on both sides, and does not split a draft's heads beside
latent caches.
"""

needs_nixl = pytest.mark.skipif(
    find_spec("nixl") is None or len(socket.if_nameindex()) > 1,
    reason="needs NIXL, in a network namespace",
)

Start = Callable[..., Pair]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    found = tmp_path_factory.mktemp("models")
    for name in ("llama", "mla-mtp"):
        vllm_models.build(found / name, name)
    return found


@pytest.fixture
def start(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts a pair. conv: the order of Mamba's state."""
    engines: list[Engine] = []

    def engine(case: Case, side: int, connector: str, options: dict[str, str]) -> Engine:
        flags = {
            "": [],
            "mtp": vllm_models.speculation("mtp"),
            "eagle": vllm_models.eagle(folder / "eagle"),
        }
        speculation = next(map(json.loads, flags[case.drafts[side]][1:]), None)
        engines.append(
            Engine(
                folder / case.model,
                case.caches,
                connector,
                ("kv_producer", "kv_consumer")[side],
                options,
                tensor_parallel_size=case.tp[side],
                decode_context_parallel_size=case.dcp,
                speculative_config=speculation,
                hf_overrides=case.overrides or {},
            )
        )
        return engines[-1]

    def pair(case: Case, connector: str = "kvpoll", conv: str = "SD", **options: str) -> Pair:
        if case.caches is sets.deepseek_v41 and not hasattr(
            KVConnectorBase_V1, "get_loaded_kv_cache_group_ids"
        ):
            with pytest.raises(
                BadInput, match=r"CircularBufferSpec without a prefix cache before vLLM 0\.32"
            ):
                engine(case, 0, connector, options)
            pytest.skip("this release is refused")
        monkeypatch.setattr(mamba_utils, "get_conv_state_layout", lambda: conv)
        return Pair(*(engine(case, side, connector, options) for side in (0, 1)))

    yield pair
    for each in reversed(engines):
        each.close()


def wrong_layers(pair: Pair, rid: str) -> set[str]:
    """The layers in which decode has not loaded the right bytes. Those that prefill lacks must be
    zero.
    """
    loaded, computed, sent = (
        pair.decode.loaded[rid],
        pair.decode.computed[rid],
        pair.prefill.ranks[0].layers,
    )
    assert {name for _, name, _ in loaded} == set(pair.decode.ranks[0].layers)
    return {
        key[1]
        for key, got in loaded.items()
        if got != computed[key] and (key[1] in sent or any(got))
    }


def groups_of(engine: Engine) -> list[tuple[tuple[int, ...], set[str]]]:
    """The layer ids and the layer names of each group of an engine's layout."""
    rank = engine.ranks[0]
    pool, groups = rank.connector.workers[0].endpoint.pool, rank.connector.groups
    parts = rank.connector.workers[0].caches._parts
    addresses = [
        {pool.tensors()[plane].data_ptr() for plane in part.layout.planes} for part in parts
    ]
    return [
        (
            part.layout.layers,
            {name for name in groups[part.group].specs if rank.tensors[name].data_ptr() in own},
        )
        for part, own in zip(parts, addresses, strict=True)
    ]


@pytest.mark.ci_newest
@pytest.mark.ci
@pytest.mark.parametrize("name", in_ci(CASES, "deepseek-v4-tp1-to-tp2", "deepseek-v4.1"))
def test_every_group_arrives_and_one_that_is_not_sent_is_seen(start: Start, name: str) -> None:
    pair = start(CASES[name])
    connector = pair.decode.scheduler.connector
    with mock.patch.object(
        connector, "get_num_new_matched_tokens", wraps=connector.get_num_new_matched_tokens
    ) as asked:
        for rid, tokens in PROMPTS.items():
            assert pair.hand_over(rid, tokens) and not wrong_layers(pair, rid)
    # Without hash lookahead, a hit with MTP needs an earlier window than the one that was loaded.
    has_lookahead = getattr(pair.decode.core.vllm_config, "num_hash_lookahead_tokens", 0) > 0
    is_cached = has_lookahead or name != "deepseek-v4-mtp-tp2-to-tp1"
    assert [call.args[1] > 0 for call in asked.call_args_list] == [False, False, False, is_cached]
    for at, (layers, names) in enumerate(groups_of(pair.prefill)):
        with mock.patch.object(Copier, "plan", leaving_out(lambda layers=layers: layers)):
            pair.hand_over(f"control-{at}", prompt(70, at))
        assert wrong_layers(pair, f"control-{at}") == names


@needs_nixl
@pytest.mark.parametrize("name", [name for name in CASES if name not in NIXL_CANNOT])
def test_the_bytes_are_those_that_nixl_connector_moves(start: Start, name: str) -> None:
    """NixlConnector needs Mamba's state in the order DS. It loads DeepSeek-V4's last token too, so
    its blocks of a layer can begin and end one later.
    """
    ours, theirs = (start(CASES[name], connector, "DS") for connector in ("kvpoll", "nixl"))
    for rid, tokens in PROMPTS.items():
        loaded, by_nixl = ours.hand_over(rid, tokens), theirs.hand_over(rid, tokens)
        assert loaded and by_nixl and not wrong_layers(ours, rid)
        keys = loaded.keys() & by_nixl.keys()
        assert [key for key in keys if loaded[key] != by_nixl[key]] == []
        ends = {key[:2]: key[2] for key in sorted(loaded)}
        assert all(key[2] == ends[key[:2]] + 1 for key in by_nixl.keys() - keys)
        assert {key[:2] for key in keys} == ends.keys() and len(loaded) - len(keys) <= len(ends)


@pytest.mark.parametrize("can_fence", [True, False])
@pytest.mark.parametrize("name", ["deepseek-v4-mtp-tp2-to-tp1", "qwen3.5-tp1-to-tp2"])
def test_an_abort_between_two_groups_leaves_no_block_held_or_overwritten(
    start: Start, name: str, can_fence: bool
) -> None:
    """Prefill has written one group, and goes on only after decode has given its free blocks to
    others.
    """
    pair, posted, may_go_on = start(CASES[name]), [], threading.Event()
    transport = pair.prefill.ranks[0].connector.sender.endpoint.transport
    post = transport.post

    def post_late(*write: Any) -> Any:
        posted.append(write)
        assert len(posted) == 1 or may_go_on.wait(60)
        return post(*write)

    transport.post = post_late
    for rank in () if can_fence else pair.decode.ranks:
        rank.connector.receiver.endpoint.host.refuse = lambda *room: False
    pair.begin("aborted", PROMPTS["long"])
    pair.run(lambda: len(posted) == 2)
    pair.decode.scheduler.finish_requests("aborted", RequestStatus.FINISHED_ABORTED)
    pair.run(
        lambda: (
            "aborted" not in pair.decode.scheduler.requests and not (can_fence and pair.decode.held)
        )
    )
    assert bool(pair.decode.held) != can_fence and pair.prefill.held
    free = [
        block.block_id
        for block in pair.decode.pool.blocks
        if not block.ref_cnt and not block.is_null
    ]
    caches = [
        each.view(torch.uint8) for rank in pair.decode.ranks for each in rank.tensors.values()
    ]
    for each in caches:
        each[free] = UNWRITTEN
    may_go_on.set()
    pair.run(lambda: not pair.prefill.held and not pair.decode.held)
    assert all((each[free] == UNWRITTEN).all() for each in caches)
    assert pair.hand_over("next", PROMPTS["long"]) and not wrong_layers(pair, "next")


@pytest.mark.parametrize(
    ("case", "conv", "reason"),
    [
        (
            Case(sets.qwen3_5, "llama"),
            "DS",
            "VLLM_SSM_CONV_STATE_LAYOUT) differs: prefill has SD, decode has DS",
        ),
        (Case(sets.qwen3_5, "llama", drafts=("", "eagle")), "SD", "--speculative-config"),
    ],
    ids=["order", "speculation"],
)
def test_states_that_do_not_fit_are_named(start: Start, case: Case, conv: str, reason: str) -> None:
    prefill, decode = start(case).prefill, start(case._replace(tp=(1, 2)), conv=conv).decode
    assert reason in mismatch(layout_of(prefill), layout_of(decode))


def test_an_fp4_index_on_one_side_is_named(start: Start) -> None:
    def caches(config: Any) -> None:
        is_fp4 = config.kv_transfer_config.kv_role == "kv_producer"
        sets.deepseek_v4(config, index_bytes=68 if is_fp4 else 132)

    pair = start(Case(caches, "mla-mtp"))
    assert "indexer_kv_dtype" in mismatch(layout_of(pair.prefill), layout_of(pair.decode))


@pytest.mark.parametrize("tp", [(2, 2), (1, 2), (2, 1)], ids=str)
@pytest.mark.parametrize("has_draft", [False, True], ids=["plain", "draft"])
@pytest.mark.parametrize("name", MODELS)
def test_each_model_of_the_support_table(
    start: Start, name: str, has_draft: bool, tp: tuple[int, int]
) -> None:
    case = MODELS[name]._replace(tp=tp)
    pair = start(case if has_draft else case._replace(drafts=("", "")))
    assert pair.hand_over("request", prompt(300))
    assert not wrong_layers(pair, "request")


@pytest.mark.ci_newest
@pytest.mark.ci
@pytest.mark.parametrize(
    ("feature", "name"),
    [
        (releases.STATES, "mamba2-tp2-to-tp1"),
        (releases.SHORTENING, "deepseek-v4-tp1-to-tp2"),
        (releases.SPECULATION, "dsa-mtp-tp2-to-tp1"),
        (releases.TENSOR_PARALLEL, "kimi-k3-tp2-to-tp1"),
        (releases.CONTEXT_PARALLEL, "kimi-k3-dcp2"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_moved_internal_refuses_only_the_servers_that_need_it(
    start: Start, feature: Any, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved_internals.move([feature], monkeypatch)
    monkeypatch.setattr(releases, "INTERNALS", replace(releases.INTERNALS))
    with pytest.raises(
        BadInput,
        match=rf"with {feature.name}, because vllm.* is missing \({feature.remedy}\); install",
    ):
        start(CASES[name])
    pair = start(CASES["dsa"])
    assert pair.hand_over("plain", PROMPTS["long"]) and not wrong_layers(pair, "plain")


def layout_of(engine: Engine) -> Layout:
    return engine.ranks[0].connector.workers[0].endpoint.pool.layout


@pytest.mark.parametrize("transport", ["tcp", pytest.param("nixl", marks=needs_nixl)])
def test_a_transport_that_registers_memory_is_opened_again_after_sleep(
    start: Start, transport: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hooks are called as vLLM's GPU worker calls them. tcp stands in for such a transport
    where NIXL is missing.
    """
    monkeypatch.setattr(internals, "registers_memory", lambda transport: True)
    pair, counter = start(CASES["dsa-mtp-tp2-to-tp1"], transport=transport), mock.MagicMock()
    exporter = Exporter()
    monkeypatch.setattr(exporter, "_create", lambda *about: counter)

    def observe(stats: Any) -> Any:
        samples = stats.data["samples"] if stats else []
        exporter.apply(
            [each for each in samples if each[1] == "kvpoll_transfers" and "ok" in each[3].values()]
        )
        return stats

    connector = pair.decode.ranks[0].connector
    report = connector.get_kv_connector_stats
    monkeypatch.setattr(connector, "get_kv_connector_stats", lambda: observe(report()))
    assert pair.hand_over("before", PROMPTS["short"])
    for at, engine in enumerate((pair.decode, pair.prefill)):
        before = [rank.connector.workers[0].endpoint for rank in engine.ranks]
        for hook in (
            "unregister_kv_caches",
            "unregister_kv_caches",
            "restore_kv_caches",
            "restore_kv_caches",
        ):
            for rank in engine.ranks:
                getattr(rank.connector, hook)()
        after = [rank.connector.workers[0].endpoint for rank in engine.ranks]
        assert all(each.is_closed for each in before) and {each.epoch for each in after} == {
            before[0].epoch + 1
        }
        assert pair.hand_over(f"after-{at}", prompt(100, at)) and not wrong_layers(
            pair, f"after-{at}"
        )
    connector._is_snapshot_due = True
    connector.get_kv_connector_stats()
    assert sum(call.args[0] for call in counter.labels().inc.call_args_list) == 3
