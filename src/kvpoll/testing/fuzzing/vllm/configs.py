"""Makes vLLM's configuration of an engine, as ``vllm serve`` does from its flags."""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from vllm import ModelRegistry
from vllm.config import KVTransferConfig
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.models.llama import LlamaForCausalLM

from kvpoll.spec.source import BadInput, nearest
from kvpoll.testing.fuzzing.case import CHUNK_TOKENS, PAGE_TOKENS, Case
from kvpoll.testing.fuzzing.checks import tags
from kvpoll.testing.fuzzing.vllm.connectors import MODULE, NAME, Config, kv_heads
from kvpoll.testing.fuzzing.vllm.layers import HEAD_SIZE, HEADS

DRAFTS: Final = 2


def connector_class(config: Config) -> type:
    """Import a connector. Raises BadInput."""
    keys, name = [each.name for each in dataclasses.fields(KVTransferConfig)], config[NAME]
    for key in config.keys() - keys:
        raise BadInput(f"this vLLM's --kv-transfer-config has no key {key!r}{nearest(str(key), keys)}")
    known = [*KVConnectorFactory._registry, "KvpollConnector"]
    if name not in known and not config.get(MODULE):
        raise BadInput(f"vLLM has no connector {name!r}, and no {MODULE} is given{nearest(name, known)}")
    sys.path.append(str(Path.cwd()))
    try:
        return KVConnectorFactory.get_connector_class(KVTransferConfig(**config))  # type: ignore[no-any-return]
    except (ValueError, AttributeError, ModuleNotFoundError) as error:
        problem = " ".join(str(error).partition("[type=")[0].split())
        remedy = "install it, or run this in its folder" if isinstance(error, ImportError) else "correct that"
        raise BadInput(f"vLLM cannot load {name}: {problem}; {remedy}") from None


@functools.cache
def _model() -> Any:
    folder = tempfile.mkdtemp()
    sizes = {"hidden_size": HEADS * HEAD_SIZE, "num_attention_heads": HEADS, "vocab_size": tags.VOCABULARY}
    described = {"architectures": ["LlamaForCausalLM"], "model_type": "llama", "num_hidden_layers": 2, **sizes}
    Path(folder, "config.json").write_text(json.dumps(described))
    for name in ("LlamaForCausalLM", "EagleLlamaForCausalLM"):  # or vLLM inspects them in a subprocess
        ModelRegistry.register_model(name, LlamaForCausalLM)
    flags = {"dtype": "bfloat16", "max_model_len": tags.TOKENS_MAX, "enforce_eager": True, "skip_tokenizer_init": True}
    return EngineArgs(folder, **flags).create_model_config()


def _model_of(case: Case) -> Any:
    model, options = copy.deepcopy(_model()), case.setup.options
    text, shape = model.hf_text_config, model.model_arch_config
    text.num_key_value_heads = shape.total_num_kv_heads = kv_heads(options)
    text.num_hidden_layers = shape.total_num_hidden_layers = 2 * case.topology.prefill.pp
    shape.is_deepseek_mla = "mla" in options or "hybrid_mla" in options
    return model


def engine_config(case: Case, side: str, transfer: Config, executor: type) -> Any:
    """The ``VllmConfig`` of one side."""
    options, sizes, model = case.setup.options, case.topology.engine(side), _model_of(case)
    pages_per_block = 1 + ("kernel_blocks" in options or f"larger_{side}_blocks" in options)
    groups = 1 + ("window" in options or "mamba" in options)
    draft = {"method": "eagle", "model": model.model, "num_speculative_tokens": DRAFTS}
    arguments = EngineArgs(
        model.model,
        tensor_parallel_size=sizes.tp,
        pipeline_parallel_size=sizes.pp,
        distributed_executor_backend=executor,
        block_size=PAGE_TOKENS * pages_per_block,
        num_gpu_blocks_override=groups * (-(-case.setup.pages(side) // pages_per_block) + pages_per_block - 1) + 1,
        max_num_seqs=min(case.setup.slots, CHUNK_TOKENS),
        max_num_batched_tokens=CHUNK_TOKENS if "chunks" in options else 2 * tags.TOKENS_MAX,
        enable_chunked_prefill=True,
        enable_prefix_caching="prefix_cache" in options,
        async_scheduling="async_scheduling" in options,
        scheduling_policy="priority" if "priorities" in options else "fcfs",
        speculative_config=draft if "speculation" in options else None,
        kv_transfer_config=KVTransferConfig(**transfer),
    )
    arguments.create_model_config = lambda: model
    config = arguments.create_engine_config()
    if "mamba" in options:  # as vLLM does for a hybrid model
        cache = config.cache_config
        cache.mamba_page_size_padded = cache.block_size * model.get_num_kv_heads(config.parallel_config) * HEAD_SIZE * 4
        cache.mamba_block_size = cache.block_size if cache.enable_prefix_caching else model.max_model_len
        cache.mamba_cache_mode = "align" if cache.enable_prefix_caching else "none"
    return config
