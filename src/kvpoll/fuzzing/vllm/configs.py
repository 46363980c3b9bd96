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

from kvpoll.fuzzing.architecture import LINEAR
from kvpoll.fuzzing.case import CHUNK_TOKENS, PAGE_TOKENS, SIDES, Case
from kvpoll.fuzzing.checks import tags
from kvpoll.fuzzing.vllm import flags, layers
from kvpoll.fuzzing.vllm.declaration import MODULE, NAME, Config, Site
from kvpoll.fuzzing.vllm.shapes import (
    HEAD_SIZE,
    HEADS,
    architecture,
    groups_max,
    head_copies,
    kv_heads,
    layer_count,
)
from kvpoll.spec.source import BadInput, nearest

DRAFTS: Final = 2


def connector_class(config: Config) -> type:
    """Import a connector. Raises BadInput."""
    keys, name = [each.name for each in dataclasses.fields(KVTransferConfig)], config[NAME]
    for key in config.keys() - keys:
        raise BadInput(
            f"this vLLM's --kv-transfer-config has no key {key!r}{nearest(str(key), keys)}"
        )
    known = [*KVConnectorFactory._registry, "KvpollConnector"]
    if name not in known and not config.get(MODULE):
        raise BadInput(
            f"vLLM has no connector {name!r}, and no {MODULE} is given{nearest(name, known)}"
        )
    sys.path.append(str(Path.cwd()))
    try:
        return KVConnectorFactory.get_connector_class(KVTransferConfig(**config))  # type: ignore[no-any-return]
    except (ValueError, AttributeError, ModuleNotFoundError) as error:
        problem = " ".join(str(error).partition("[type=")[0].split())
        remedy = (
            "install it, or run this in its folder"
            if isinstance(error, ImportError)
            else "correct that"
        )
        raise BadInput(f"vLLM cannot load {name}: {problem}; {remedy}") from None


@functools.cache
def _model_folder() -> str:
    folder = tempfile.mkdtemp()
    sizes = {
        "hidden_size": HEADS * HEAD_SIZE,
        "num_attention_heads": HEADS,
        "vocab_size": tags.VOCABULARY,
    }
    described = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "num_hidden_layers": 2,
        "torch_dtype": "bfloat16",
        **sizes,
    }
    Path(folder, "config.json").write_text(json.dumps(described))
    # or vLLM inspects them in a subprocess
    for name in ("LlamaForCausalLM", "EagleLlamaForCausalLM"):
        ModelRegistry.register_model(name, layers.Model)
    return folder


@functools.cache
def _model(words: tuple[str, ...]) -> Any:
    own = {
        "max_model_len": tags.TOKENS_MAX,
        "enforce_eager": True,
        "skip_tokenizer_init": True,
    }
    return EngineArgs(
        _model_folder(), **{"dtype": "bfloat16"} | flags.parse(words) | own | {"hf_overrides": {}}
    ).create_model_config()


def _model_of(case: Case, side: str) -> Any:
    model, options = copy.deepcopy(_model(case.given.words(side))), case.setup.options
    text, shape = model.hf_text_config, model.model_arch_config
    text.num_key_value_heads = shape.total_num_kv_heads = kv_heads(options)
    text.num_hidden_layers = shape.total_num_hidden_layers = layer_count(case)
    shape.is_deepseek_mla = "mla" in options or "hybrid_mla" in options
    # a latent vector takes the place of a key and a value
    shape.head_size *= 1 + shape.is_deepseek_mla
    text.stage = architecture(case)
    model._model_info = dataclasses.replace(
        model._model_info, is_hybrid=LINEAR in text.stage.layer_types
    )
    return model


def arguments(case: Case, site: Site) -> Config:
    """An engine's ``EngineArgs`` besides its model and connector. The user's flags replace
    generated ones.
    """
    options, pages, given = (
        site.options,
        case.setup.pages(site.side),
        flags.parse(case.given.words(site.side)),
    )
    is_doubled = "kernel_blocks" in options or f"larger_{site.side}_blocks" in options
    block_size = given.get("block_size") or PAGE_TOKENS * (1 + is_doubled)
    blocks = -(-pages * PAGE_TOKENS // block_size) + (block_size > PAGE_TOKENS)
    is_chunked = "chunks" in options and given.get("enable_chunked_prefill", True)
    batch = given.get("max_num_batched_tokens") or (
        CHUNK_TOKENS if is_chunked else 2 * tags.TOKENS_MAX
    )
    parallel: dict[str, int] = {}
    if (dp := case.topology.engine(site.side).dp) > 1:
        parallel["data_parallel_size"] = dp
    if "context_parallel" in options:
        parallel["decode_context_parallel_size"] = head_copies(site.tp, options)
    # A flag for one side only leaves the other without a draft model.
    is_given = any("speculative_config" in flags.parse(case.given.words(side)) for side in SIDES)
    drafts = given.get("speculative_config") if is_given else "speculation" in options
    return {
        **parallel,
        "tensor_parallel_size": site.tp,
        "pipeline_parallel_size": site.pp,
        "block_size": block_size,
        "num_gpu_blocks_override": groups_max(case) * blocks + 1,
        "max_num_seqs": min(case.setup.slots, CHUNK_TOKENS, batch),
        "max_num_batched_tokens": max(batch, given.get("max_num_seqs", 0)),
        "enable_chunked_prefill": True,
        "enable_prefix_caching": "prefix_cache" in options,
        "async_scheduling": "async_scheduling" in options,
        "scheduling_policy": "priority" if "priorities" in options else "fcfs",
        **copy.deepcopy(given),
        "speculative_config": _draft_config(given) if drafts else None,
        "max_model_len": min(
            given.get("max_model_len", tags.TOKENS_MAX), tags.TOKENS_MAX, (pages - 1) * PAGE_TOKENS
        ),
    }


def _draft_config(given: Config) -> Config:
    """Return the user's speculative configuration, with the stub as its draft model."""
    stub = {"method": "eagle", "model": _model_folder()}
    return {"num_speculative_tokens": DRAFTS, **given.get("speculative_config", {}), **stub}


def engine_config(case: Case, site: Site, transfer: Config, executor: type) -> Any:
    """The ``VllmConfig`` of one engine."""
    model = _model_of(case, site.side)
    own = {
        "distributed_executor_backend": executor,
        "kv_transfer_config": KVTransferConfig(**transfer),
    }
    engine = EngineArgs(model.model, **arguments(case, site), **own)
    model.max_model_len, engine.create_model_config = engine.max_model_len, lambda: model
    config = engine.create_engine_config()
    if config.speculative_config is not None:  # the stub drafts without layers, so it has no cache
        draft = config.speculative_config.draft_model_config
        draft.hf_text_config.num_hidden_layers = draft.model_arch_config.total_num_hidden_layers = 0
    parallel = config.parallel_config
    if parallel.data_parallel_size > 1:
        # As vLLM's run_engine_core does for a dense model, whose DP ranks step independently.
        parallel.data_parallel_index = parallel.data_parallel_rank_local = site.dp_rank
        parallel.data_parallel_size = parallel.data_parallel_size_local = 1
    return config
