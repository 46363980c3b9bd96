"""vLLM's scheduler and allocator with caches on emulated GPUs, in the layouts that it chooses for
GPU backends.

``test_gpu.py`` runs this file in a process of its own. Prefill has GPU 1 and decode GPU 2.
"""

import json
from contextlib import ExitStack
from functools import partial

import pytest
import torch
from engines.vllm.deployments.test_caches import CASES, Case, folder, layout_of, wrong_layers  # noqa: F401
from engines.vllm.support import cache_sets as sets
from engines.vllm.support import models as vllm_models
from engines.vllm.support import without_model as harness
from support.emulated_cuda.memory import backing, bus_address
from support.emulated_cuda.mutants import mutated
from support.emulated_cuda.streams import gpu_0_unused, model_running
from support.emulated_cuda.torch_api import install
from support.nixl_double import OPTIONS, Library
from vllm.model_executor.models import registry
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts

from kvpoll.engines.vllm.workers import PrefillWorker
from kvpoll.harness.servers.server import prompt
from kvpoll.runtime.pools.matching import mismatch

install()

EAGLE = ("eagle", "eagle")


class GpuRank(harness.Rank):
    """The connector gets tensors on a GPU. ``tensors`` shows the test their bytes."""

    def get_supported_kv_cache_layouts(self):
        """Only the CPU's backend insists on heads before tokens."""
        backends = {each.get_attn_backend() for each in self.layers.values()}
        on_gpu = sorted((each for each in backends if "CPU" not in each.__name__), key=str)
        return [each.name for each in get_supported_kv_cache_layouts(on_gpu)]

    def allocate(self, caches, layout):
        self.device = torch.device(
            "cuda", 1 if self.config.kv_transfer_config.kv_role == "kv_producer" else 2
        )
        found = harness.allocate_kv_cache(caches, self.device, layout)
        torch.cuda.synchronize(self.device)
        self.tensors = {name: backing(each) for name, each in found.items()}
        return found

    def compute(self, page, content):
        """The step's output is released before its kernels have run, as it is before a draft
        model's.
        """
        torch.cuda.current_stream(self.device).launch(partial(page.copy_, content))


def layers_with(*heads, known_to="config"):
    """Caches with these numbers of KV heads, where 0 is a latent one. The fifth is the draft's.

    known_to: what else has the numbers: the models' "config", or only each attention "module".
    """

    def add(config):
        config.cache_config.block_size = 64
        for layer, count in zip(sets._layers(config), heads, strict=False):
            name = f"{layer}.self_attn.attn"
            sets._attention(config, name, count) if count else sets._latent(
                config, name, sets.TritonMLABackend
            )
        if config.speculative_config is not None:
            config.speculative_config.draft_model_config.model_arch_config.total_num_kv_heads = (
                heads[4]
            )
        if known_to == "config" and len(set(heads[:4])) > 1:
            overrides = [{"total_num_kv_heads": count} for count in heads[:4]]
            config.model_config.model_arch_config.per_layer_overrides = overrides

    return add


@pytest.fixture
def start(folder, monkeypatch):  # noqa: F811
    monkeypatch.setattr(harness, "Rank", GpuRank)
    monkeypatch.setattr(harness, "CACHE_BYTES", 24 << 20)
    # saves an import of vLLM per model
    monkeypatch.setattr(registry, "_run_in_subprocess", lambda inspect: inspect())

    def engine(case, side, options):
        flags = {
            "": [],
            "mtp": vllm_models.speculation("mtp"),
            "eagle": vllm_models.eagle(folder / "eagle"),
        }
        speculation = next(map(json.loads, flags[case.drafts[side]][1:]), None)
        arguments = {"tensor_parallel_size": case.tp[side], "speculative_config": speculation}
        role = ("kv_producer", "kv_consumer")[side]
        made = harness.Engine(
            folder / case.model, case.caches, "kvpoll", role, options, **arguments
        )
        engines.callback(made.close)
        return made

    with gpu_0_unused(), torch.inference_mode(), ExitStack() as engines:
        yield lambda case, **options: harness.Pair(
            *(engine(case, side, options) for side in (0, 1))
        )


def wrong_after_a_request(pair):
    with model_running():
        assert pair.hand_over("r", prompt(300)), mismatch(
            layout_of(pair.prefill), layout_of(pair.decode)
        )
    return wrong_layers(pair, "r")


ON_GPU = {
    name: CASES[name]
    for name in ("dsa-mtp-tp2-to-tp1", "deepseek-v4-tp1-to-tp2", "qwen3.5-tp1-to-tp2")
} | {
    "draft-on-decode": Case(layers_with(2, 2, 2, 2, 2), "llama", (1, 2), ("", "eagle")),
    "one-draft-head-on-decode": Case(layers_with(0, 0, 0, 0, 2), "mla-mtp", (1, 2), EAGLE),
    "more-heads-in-the-draft": Case(layers_with(0, 0, 0, 0, 4), "mla-mtp", (4, 1), EAGLE),
}


@pytest.mark.parametrize("name", ON_GPU)
def test_every_layer_arrives_without_a_wait_for_the_model(start, name):
    assert not wrong_after_a_request(start(ON_GPU[name]))


@pytest.mark.parametrize("order", ["NHD", "HND"])
@pytest.mark.parametrize("name", ["qwen3.5-tp1-to-tp2", "mamba2-tp2-to-tp1"])
def test_hybrid_caches_in_either_order_are_read_over_nvlink(start, monkeypatch, name, order):
    monkeypatch.setenv("VLLM_KV_CACHE_LAYOUT", order)
    monkeypatch.delenv("UCX_TLS", raising=False)
    link = Library(monkeypatch, reach=bus_address)
    pair = start(CASES[name], transport="nixl", options=OPTIONS)
    groups = [each for side in (pair.prefill, pair.decode) for _, each in layout_of(side).groups]
    assert {each.order for each in groups if each.local_heads > 1} == {order}
    assert not wrong_after_a_request(pair) and link.operations == {"READ"}


@pytest.mark.parametrize("known_to", ["config", "module"])
def test_layers_that_differ_only_in_their_heads_are_resharded(start, known_to, monkeypatch):
    def get_model(rank):
        model = torch.nn.ModuleList(torch.nn.ModuleList([layer]) for layer in rank.layers.values())
        for module in model:
            module.total_num_kv_heads = module[0].heads_of_model
        return model

    if known_to == "module":
        monkeypatch.setattr(GpuRank, "get_model", get_model, raising=False)
        # these ranks share one thread
        monkeypatch.setattr("kvpoll.engines.weights.tensors.Loaded.join", lambda *_: None)
    case = Case(layers_with(2, 2, 2, 1, known_to=known_to), "llama", (1, 2))
    # With a model, the test's rank counts as a worker class of the operator's.
    pair = start(case, group_by_heads=True, skip_checks=["extensions"])
    assert not wrong_after_a_request(pair)


def test_without_the_option_such_layers_stay_in_one_group(start, caplog):
    pair = start(Case(layers_with(2, 2, 2, 1), "llama", (2, 2)))
    assert [(each.name, each.layers, each.heads) for _, each in layout_of(pair.decode).groups] == [
        ("", (0, 1, 2, 3), 2)
    ]
    assert '"group_by_heads": true' in caplog.text and not wrong_after_a_request(pair)


def test_without_the_event_the_draft_layer_is_sent_before_it_is_computed(start):
    pair = start(Case(layers_with(2, 2, 2, 2, 2), "llama", drafts=EAGLE))
    with mutated(PrefillWorker._submit, "after=event", "after=None"):
        assert "model.layers.4.self_attn.attn" in wrong_after_a_request(pair)
