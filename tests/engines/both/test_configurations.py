"""Flags that recipes vary between prefill and decode leave the compared configuration equal.

Both engines write such flags into the model's configuration, so this uses their real objects.
"""

import json
from importlib.util import find_spec

import pytest

if not (IS_VLLM := bool(find_spec("vllm"))) and not find_spec("sglang"):
    pytest.skip("needs an engine: make test-adapter ENGINE=vllm", allow_module_level=True)

from transformers import AutoConfig

pytestmark = pytest.mark.ci

MODELS = {
    "llama": "LlamaForCausalLM",
    "qwen3_moe": "Qwen3MoeForCausalLM",
    "deepseek_v3": "DeepseekV3ForCausalLM",
}
if IS_VLLM:  # Most of its models with images need torchvision.
    MULTIMODAL = {"blip-2": "Blip2ForConditionalGeneration"}
else:
    MULTIMODAL = {
        "qwen3_5": "Qwen3_5ForConditionalGeneration",
        "qwen3_vl": "Qwen3VLForConditionalGeneration",
    }
MODELS |= MULTIMODAL
MTP = {"deepseek_v3": "num_nextn_predict_layers", "qwen3_5": "mtp_num_hidden_layers"}


def of_vllm(folder, **flags):
    from vllm.engine.arg_utils import EngineArgs

    from kvpoll.engines.vllm import model_identity

    flags = {"max_model_len": 2048, "skip_tokenizer_init": True, "enforce_eager": True} | flags
    config = EngineArgs(str(folder), **flags).create_engine_config()
    return model_identity._identify_model({}, config.model_config)


def of_sglang(folder, **flags):
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.server_args import ServerArgs

    from kvpoll.engines.sglang import caches

    arguments = ServerArgs(model_path=str(folder), device="cpu", **flags)
    return caches._identity({}, ModelConfig.from_server_args(arguments))


def variations(kind):
    """Return the flags that one side alone may have."""
    found = [{"quantization": "fp8"}, {"dtype": "float16"}]
    if IS_VLLM:
        found += [{"max_model_len": 1024}, {"tensor_parallel_size": 2}]
        speculation = {"speculative_config": {"method": "mtp", "num_speculative_tokens": 1}}
        text_only = [{"language_model_only": True}]
    else:
        found += [{"context_length": 1024}, {"tp_size": 2}]
        speculation = {"speculative_algorithm": "EAGLE"}
        text_only = [{"language_only": True}, {"language_model_only": True}]
    return found + [speculation] * (kind in MTP) + text_only * (kind in MULTIMODAL)


@pytest.mark.parametrize("kind", MODELS)
def test_only_a_flag_that_changes_the_kv_changes_the_traits(kind, tmp_path):
    config = AutoConfig.for_model(kind, architectures=[MODELS[kind]], dtype="bfloat16")
    if kind in MTP:
        setattr(config.get_text_config(), MTP[kind], 1)
    if kind == "deepseek_v3":  # It is published quantized.
        config.quantization_config = {
            "quant_method": "fp8",
            "weight_block_size": [128, 128],
            "activation_scheme": "dynamic",
        }
    config.save_pretrained(tmp_path)
    described = of_vllm if IS_VLLM else of_sglang
    plain = described(tmp_path)
    assert ("quant_method" in str(plain)) == (kind == "deepseek_v3")
    for flags in variations(kind):
        # A trait counts only if both servers have it.
        assert set(described(tmp_path, **flags)) >= set(plain), flags

    changed = {"norm_topk_prob": not getattr(config, "norm_topk_prob", False)}
    if IS_VLLM:
        overridden = described(tmp_path, hf_overrides=changed)
    else:
        overridden = described(tmp_path, json_model_override_args=json.dumps(changed))
    assert "norm_topk_prob" in str(set(overridden) - set(plain))
