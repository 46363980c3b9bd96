"""SGLang's real pools for models that do not run on a CPU: decode must hold the bytes that SGLang's
Mooncake backend moves.

Mooncake listens on all interfaces, so this needs a network namespace that has only loopback.
"""

from __future__ import annotations

import itertools
import socket
from contextlib import contextmanager
from functools import partial
from importlib.metadata import version
from importlib.util import find_spec

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make engines", allow_module_level=True)

from engines.sglang.pools import pools as models
from engines.sglang.pools.pools import describe, hybrid, linear_states
from engines.sglang.pools.ranks import LIMIT_S, Servers, add_windows
from sglang.srt.configs.model_config import ModelConfig
from sglang.srt.disaggregation import utils
from sglang.srt.disaggregation.base.conn import KVArgs, StateType

from kvpoll.engines.sglang import caches, support
from kvpoll.engines.sglang import groups as sglang_groups
from kvpoll.harness.servers import sglang_rank
from kvpoll.runtime.pools.matching import mismatch
from kvpoll.runtime.pools.plan import Copier
from kvpoll.testing.backend_cluster import Process, until

pytestmark = pytest.mark.engines

RELEASE = version("sglang")

GROUPS = {
    models.deepseek_v4: {"c128_state": "compressor", "swa": "draft window"},
    models.deepseek_v4_dspark: {"request_row": "request row"},
    models.qwen3_5: {"mamba": "mamba 1"},
    models.qwen3_8: {"qsa_pending": "pending keys", "qsa_compressed": "compressed keys"},
    models.glm_next: {"dsa": "index", "dsa_tail": "pooling tail"},
    models.minimax_m3: {"minimax_index_k": "index keys", "minimax_dense_kv": "dense layers"},
    models.minimax_nvfp4: {"kv": "kv value scales"},
    models.mxfp8_windows: {"block_scale": "full scales", "block_scale_swa": "window scales"},
    models.fp4: {"block_scale": "full scales"},
    models.dflash_mla: {"draft_ring": "draft ring", "corrector_ring": "corrector ring"},
    models.dflash_mha: {"draft_ring": "draft ring"},
}
"""For each model, the state types into which faults are injected, with one group of each."""

SINCE = {
    models.deepseek_v4_dspark: "0.5.23",
    models.minimax_nvfp4: "0.5.23",
    models.qwen3_8_mtp_on_decode: "1.0.1",
    models.fp4: "1.0.1",
    models.dflash_mla: "1.0.1",
    models.dflash_mha: "1.0.1",
}
NEED_EQUAL_TP = (models.mxfp8_windows, models.fp4, models.dflash_mha)
MODELS = (*GROUPS, models.deepseek_r1, models.deepseek_v3_2, models.gpt_oss)
BOTH = ("prefill", "decode")


@pytest.fixture
def servers(tmp_path):
    assert [name for _, name in socket.if_nameindex()] == ["lo"], "run this in a network namespace"

    def create(backend, model, tp_sizes=(1, 1), drafts=None):
        """drafts: the sides that have a draft model, in place of the model's default."""
        if SINCE.get(model, RELEASE) > RELEASE:
            pytest.skip(f"needs SGLang {SINCE[model]}")
        build = model if drafts is None else partial(models.with_draft_on, drafts, model)
        return Servers(backend, build, tmp_path, tp_sizes)

    return create


def test_every_state_type_of_cuda_has_a_row_and_a_test():
    tested = {name for groups in GROUPS.values() for name in groups} - {"kv"}
    assert tested == sglang_groups.STATES.keys()
    assert {kind.value for kind in StateType} - tested <= support.WORKAROUNDS.keys()


@pytest.mark.parametrize("model", GROUPS)
def test_decode_holds_what_mooncake_moves(servers, model):
    with servers("mooncake", model, (2, 2)) as built_in:
        wanted = built_in.transfer()
        with_empty_rings = built_in.transfer(tokens=768)
    assert all(wanted[0].values())
    with servers("kvpoll", model, (2, 2)) as ours:
        assert ours.transfer() == wanted
        assert ours.transfer(tokens=768) == with_empty_rings
        # The control leaves one group out, and exactly that state must differ.
        for state_type, group in GROUPS[model].items():
            ours.call("prefill", "lose", group)
            differing = ours.transfer()[0].items() - wanted[0].items()
            assert {key[0] for key, _ in differing} == {state_type}


def deployments():
    """Yield each model with and without its draft, at the TP sizes that it supports."""
    for model, drafts, tp_sizes in itertools.product(MODELS, (BOTH, ()), [(2, 2), (1, 2), (2, 1)]):
        if model in NEED_EQUAL_TP and tp_sizes != (2, 2):
            continue
        if model in (models.deepseek_v4_dspark, models.dflash_mla) and not drafts:
            continue  # Another model has the same target.
        name = f"{model.__name__}-{'draft' if drafts else 'plain'}-{tp_sizes[0]} to {tp_sizes[1]}"
        yield pytest.param(model, drafts, tp_sizes, id=name)


@pytest.mark.parametrize(("model", "drafts", "tp_sizes"), list(deployments()))
def test_decode_holds_the_same_in_each_deployment(servers, model, drafts, tp_sizes):
    if model is models.minimax_nvfp4 and RELEASE < "1" and tp_sizes != (2, 2):
        pytest.skip("Mooncake refuses this before SGLang 1.0, so there is nothing to compare with")
    built_in_sizes = tp_sizes
    if model in (models.minimax_m3, models.gpt_oss):
        # Mooncake cannot reshard this cache. Decode must get what a prefill of its own size sends.
        built_in_sizes = (tp_sizes[1], tp_sizes[1])
    with servers("mooncake", model, built_in_sizes, drafts) as built_in:
        wanted = built_in.transfer()
    assert all(wanted[0].values())
    with servers("kvpoll", model, tp_sizes, drafts) as ours:
        assert ours.transfer() == wanted


@pytest.mark.parametrize("model", [models.qwen3_5, models.glm_next, models.minimax_m3])
def test_a_draft_on_one_side_changes_no_byte_of_the_target(servers, model):
    def written(drafts):
        with servers("kvpoll", model, (2, 1), drafts) as ours:
            [contents] = ours.transfer()
        return {key: digest for key, digest in contents.items() if digest}

    assert written(["prefill"]) == written(["decode"]) == written([])


@pytest.mark.parametrize(
    ("model", "tp_sizes", "cause"),
    [
        *[(model, (1, 2), "TP size .* cannot be resharded") for model in NEED_EQUAL_TP],
        (models.deepseek_v4_mtp_on_decode, (1, 1), "enable MTP on prefill too"),
        (models.qwen3_8_mtp_on_decode, (1, 1), "set by --speculative-num-draft-tokens"),
        (models.mxfp8_hybrid, (1, 1), "SGLang lists no block scales"),
    ],
)
def test_what_cannot_be_transferred_is_refused_with_its_cause(servers, model, tp_sizes, cause):
    with pytest.raises(AssertionError, match=cause), servers("kvpoll", model, tp_sizes) as ours:
        ours.transfer()


@contextmanager
def write_in_flight(ours, group):
    """Begin a request, and hold the writes of one group back until the block ends."""
    hold = ours.folder / "hold"
    held = ours.folder / "held"
    held.unlink(missing_ok=True)
    hold.write_text(group)
    ours.begin()
    assert until(held.exists, LIMIT_S)
    assert not ours.polls("decode") & {"Success", "Failed"}
    yield
    hold.write_text("no group")


@pytest.mark.parametrize("model", GROUPS)
def test_an_abort_and_a_killed_prefill_during_the_write_of_each_state(servers, model):
    def pages_free():
        return ours.call("decode", "pages_free", ours.number) == [True]

    with servers("kvpoll", model) as ours:
        wanted = ours.transfer()
        for group in GROUPS[model].values():
            with write_in_flight(ours, group):
                ours.call("decode", "abort", ours.number)
                ours.wait("prefill", "Failed")
                assert not pages_free()
            assert until(pages_free, LIMIT_S)
            ours.call("prefill", "clear", ours.number)

            with write_in_flight(ours, group):
                ours.kill("prefill")
            ours.wait("decode", "Failed")
            assert "prefill_lost" in ours.call("decode", "cause", ours.number)[0]
            assert until(pages_free, LIMIT_S)

            ours.start("prefill")
            assert ours.transfer() == wanted


def test_the_state_of_a_cached_prefix_is_not_written(servers):
    """SGLang lists the whole prompt for this component, but other requests share the prefix."""
    with servers("kvpoll", models.minimax_m3) as ours:
        ours.transfer(cached=1)
        [sent] = ours.call("prefill", "prompt_pages", "minimax_dense_kv")
        [received] = ours.call("decode", "prompt_pages", "minimax_dense_kv")
    assert not any(received[0])
    assert received[1:] == sent[1:]


def test_mooncake_does_not_serve_deepseek_v4_with_mtp_on_decode_only(servers):
    def arrives(model):
        with servers("mooncake", model) as built_in:
            built_in.transfer()
            sent = built_in.call("prefill", "compressor_rows")
            return built_in.call("decode", "compressor_rows") == sent

    assert arrives(models.deepseek_v4)
    if RELEASE == "0.5.21":
        assert not arrives(models.deepseek_v4_mtp_on_decode)
    else:
        with pytest.raises(AssertionError, match=r"state entry mismatch|KVTransferError"):
            arrives(models.deepseek_v4_mtp_on_decode)


def stage_layout(rank, build, layers):
    """In a rank's process: return the layout of a pipeline stage with these layers."""
    add_windows()
    pp_size = len(models.LAYERS) // len(layers)
    pp_rank = layers[0] // len(layers)
    sglang_rank.CONTEXT.get_parallel().override_permanently(
        pp_size=pp_size,
        pp_rank=pp_rank,
        pp_group=sglang_rank._group(pp_rank, pp_size),
        world_group=sglang_rank._group(pp_rank, pp_size),
    )
    model = build(layers)
    args = describe(rank._kv_args(), *model)
    server_args = rank.manager
    is_mla = utils.is_mla_backend(model.pool) or args.is_hybrid_mla_backend
    pool, _ = caches.adopt(args, server_args, ModelConfig.from_server_args(server_args), {}, is_mla)
    return pool.layout


@pytest.mark.skipif(RELEASE < "1", reason="it lacks some of the pools, and MiniMax's layer ids")
@pytest.mark.parametrize(
    "model",
    [
        models.qwen3_8,
        models.glm_next,
        models.minimax_m3,
        models.minimax_nvfp4,
        models.mxfp8_windows,
        models.fp4,
        models.dflash_mla,
    ],
)
def test_two_prefill_stages_together_fill_every_buffer_of_decode(tmp_path, monkeypatch, model):
    monkeypatch.setattr(sglang_rank.Rank, "stage_layout", stage_layout, raising=False)
    process = Process(NoBackend(), "prefill", 0, tmp_path)
    try:
        first = process.call("stage_layout", model, range(2))
        second = process.call("stage_layout", model, range(2, 4))
        decode = process.call("stage_layout", model, range(4))
    finally:
        process.kill()
    assert mismatch(first, decode) is None
    assert mismatch(second, decode) is None
    assert {*first.all_layers, *second.all_layers} == set(decode.all_layers)
    # Every stage of Qwen3.8 has the same RoPE positions.
    shared = set(first.all_layers) & set(second.all_layers)
    assert len(shared) == (1 if model is models.qwen3_8 else 0)


def stated_layout(rank, stated):
    """In a rank's process: return the layout of DeepSeek-V3.2 with these fields of ``KVArgs``."""
    args = describe(rank._kv_args(), models.deepseek_v3_2().pool)
    vars(args).update(stated)
    model = ModelConfig.from_server_args(rank.manager)
    return caches.adopt(args, rank.manager, model, {}, True)[0].layout


@pytest.mark.parametrize(
    ("field", "values", "cause"),
    [
        ("watermark_policy", ("1f", None), "options) differs: prefill has 1f, decode has none"),
        ("watermark_policy", ("1f", "2e"), "options) differs: prefill has 1f, decode has 2e"),
        ("dsa_kv_format", ("fp8_ds_mla:32:16", "raw_fp8:32:16"), "encoding of the DSA cache"),
    ],
)
def test_what_sglang_states_about_a_server_must_agree(tmp_path, monkeypatch, field, values, cause):
    monkeypatch.setattr(sglang_rank.Rank, "stated_layout", stated_layout, raising=False)
    process = Process(NoBackend(), "prefill", 0, tmp_path)
    try:
        prefill, decode = (process.call("stated_layout", {field: each}) for each in values)
    finally:
        process.kill()
    assert cause in mismatch(prefill, decode)
    assert mismatch(prefill, prefill) is None and mismatch(decode, decode) is None


class NoBackend:
    """Runs in a rank's process, because SGLang's pools need its context."""

    limit_s = 120.0

    def classes(self):
        return None

    def make_manager(self, args, mode, server_args):
        models.select_kvpoll()
        return server_args


def slices(rank, sizes, blocks):
    """For each pair of ranks and each tensor: kvpoll's copies of slot 0, or its refusal, and the
    built-in backend's.
    """
    sides = [describe(KVArgs(), hybrid(linear_states(size, blocks), [1, 3])) for size in sizes]
    found = []
    for source, target in itertools.product(*map(range, sizes)):
        if source * sizes[1] // sizes[0] != target and target * sizes[0] // sizes[1] != source:
            continue
        ranks = zip(sides, (source, target), sizes, strict=True)
        groups = [
            [*sglang_groups.segmented("mamba", args, 0, (tp, size))] for args, tp, size in ranks
        ]
        for ours, theirs, entry in zip(*groups, (0, 2), strict=True):
            if problem := mismatch(ours.layout, theirs.layout):
                return problem
            copies = zip(*Copier(ours.layout, theirs.layout).copies([0], [0]), strict=True)
            built_in = utils.compute_mamba_state_slice_byte_blocks(
                src_item_len=sides[0].state_item_lens[0][entry],
                dst_item_len=sides[1].state_item_lens[0][entry],
                src_dim=sides[0].state_dim_per_tensor[0][entry],
                dst_dim=sides[1].state_dim_per_tensor[0][entry],
                outer_count=sides[0].state_slice_outer_counts[0][entry],
                src_attn_tp_size=sizes[0],
                dst_attn_tp_size=sizes[1],
                dst_tp_rank_in_group=target,
                local_tp_rank_in_group=source,
                conv_shard_groups=sides[0].state_conv_shard_groups[0][entry],
            )
            first_layer = [
                tuple(map(int, each)) for each in copies if each[0] < ours.layout.plane_bytes
            ]
            found.append((sorted(first_layer), built_in))
    return found


def test_a_linear_attention_is_resharded_as_by_the_built_in_backend_and_mamba_2_is_not(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(sglang_rank.Rank, "slices", slices, raising=False)
    process = Process(NoBackend(), "prefill", 0, tmp_path)
    try:
        for sizes in ((1, 2), (2, 1), (4, 2), (1, 4)):
            found = process.call("slices", sizes, (64, 64, 128))
            assert len(found) == 2 * max(sizes) and all(ours == theirs for ours, theirs in found)
        assert "this Mamba state cannot be resharded" in process.call("slices", (1, 2), None)
    finally:
        process.kill()
