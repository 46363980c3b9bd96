"""Every setting of vLLM that could affect the first token has been classified.

When a release adds one, read what it does. If it changes the distribution of a token, make sure
that ``token_settings`` compares it or makes it an obstacle. Then list it here, or there.
"""

import ast
import dataclasses
import itertools
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
from vllm import config, envs

from kvpoll.engines.vllm import token_settings

pytestmark = pytest.mark.ci

COMPARED = (
    "dtype quantization quantization_config model_class_overrides use_fp64_gumbel masked_token_ids"
)
"""The fields of ``ModelConfig`` that are compared on purpose."""

SECTIONS = (
    "model cache parallel scheduler device load offload attention aux_output engram mamba kernel "
    "lora speculative watermark diffusion structured_outputs observability logging quant "
    "compilation profiler kv_transfer kv_events ec_transfer ec_manager ec_events reasoning "
    "additional weight_transfer watchdog model_share instance_id optimization_level "
    "performance_mode shutdown_timeout num_hash_lookahead_tokens"
)
"""The fields of ``VllmConfig``, without the suffix "_config"."""

ABOUT_SAMPLING = re.compile(r"sampl|logit|lm.head|temperature|penalt", re.IGNORECASE)

OTHER_SETTINGS = {
    "compared": "enable_embedding_modules",
    "part of an obstacle": (
        "deduplicate_contexts logit_mean logit_sigma video_pruning_method audio sample_rate "
        "audio_resample_method min_energy_split_window_size VLLM_COMPUTE_NANS_IN_LOGITS "
        "VLLM_RAISE_ON_LOGIT_NANS"
    ),
    "another kernel for the same distribution": (
        "enable_batch_sharded_sampling VLLM_USE_FLASHINFER_SAMPLER VLLM_XPU_USE_SAMPLER_KERNEL"
    ),
    "about drafts, and the first token has none": (
        "draft_lm_head_quantization draft_sample_method draft_temperature_scale dspark_draft_topk "
        "rejection_sample_method synthetic_acceptance_length synthetic_acceptance_rates "
        "use_heterogeneous_vocab use_local_argmax_reduction xpress_topc"
    ),
    "about attention or monitoring": (
        "indexer_logits_dtype indexer_sparse_logits sparse_indexer_topk_backend kv_cache_metrics "
        "kv_cache_metrics_sample proton_mode VLLM_SPARSE_INDEXER_MAX_DECODE_LOGITS_MB "
        "VLLM_SPARSE_INDEXER_MAX_LOGITS_MB"
    ),
}
"""The fields of other sections, and the variables, whose name or help is ``ABOUT_SAMPLING``."""


def words(*texts):
    return set(" ".join(texts).split())


def field_names(section):
    return {field.name for field in dataclasses.fields(section)}


def fields_about_sampling(path):
    for node in ast.parse(path.read_text()).body:
        if not isinstance(node, ast.ClassDef) or node.name in ("ModelConfig", "VllmConfig"):
            continue
        for statement, following in itertools.pairwise([*node.body, None]):
            if isinstance(statement, ast.AnnAssign):
                help_text = ast.unparse(following) if isinstance(following, ast.Expr) else ""
                if ABOUT_SAMPLING.search(f"{statement.target.id} {help_text}"):
                    yield statement.target.id


def test_each_setting_of_the_model_is_classified():
    classified = words(COMPARED, *token_settings.NOT_COMPARED.values())
    assert field_names(config.ModelConfig) - classified == set()


def test_each_section_is_known():
    sections = {name.removesuffix("_config") for name in field_names(config.VllmConfig)}
    assert sections - words(SECTIONS) == set()


def test_each_other_setting_about_sampling_is_classified():
    found = set(filter(ABOUT_SAMPLING.search, envs.environment_variables))
    for path in Path(config.__file__).parent.glob("*.py"):
        found.update(fields_about_sampling(path))
    assert "enable_batch_sharded_sampling" in found
    assert found - words(*OTHER_SETTINGS.values()) == set()


def described(model_config, lora_config=None):
    sections = SimpleNamespace(model_config=model_config, lora_config=lora_config)
    return token_settings.describe(sections)


@pytest.mark.parametrize(
    ("settings", "may_differ"),
    [
        ({"seed": 1, "max_model_len": 64, "enforce_eager": True, "served_model_name": "a"}, True),
        ({"use_fp64_gumbel": True}, False),
        ({"hf_overrides": {"logit_scale": 2.0}}, False),
        ({"hf_overrides": {"final_logit_softcapping": 30.0}}, False),
    ],
    ids=str,
)
def test_which_settings_may_differ(model, settings, may_differ):
    plain = described(config.ModelConfig(str(model)))
    other = described(config.ModelConfig(str(model), **settings))
    assert (plain == other) == may_differ


def test_lora_counts_only_with_a_choice_of_modules(model):
    plain = config.ModelConfig(str(model))
    assert described(plain, config.LoRAConfig(max_loras=2)) == described(plain)
    assert described(plain, config.LoRAConfig(target_modules=["lm_head"])) != described(plain)


def test_a_setting_of_a_future_release_is_compared_once_it_is_set(model):
    @dataclasses.dataclass(init=False)
    class Future(config.ModelConfig):
        novelty: int = 1

    today = config.ModelConfig(str(model))
    future = object.__new__(Future)
    vars(future).update(vars(today), novelty=1)
    assert described(future) == described(today)
    vars(future).update(novelty=0)
    assert described(future) != described(today)
