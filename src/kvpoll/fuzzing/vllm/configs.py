"""Makes vLLM's configuration of an engine, as ``vllm serve`` does from its flags."""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
import math
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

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
    has_mla,
    head_copies,
    kv_heads,
    layer_count,
)
from kvpoll.spec.source import BadInput, nearest

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig

DRAFT_TOKENS: Final = 2


def connector_class(config: Config) -> type:
    """Import a connector. Raises BadInput."""
    name = config[NAME]
    keys = [field.name for field in dataclasses.fields(KVTransferConfig)]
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
        connector: type = KVConnectorFactory.get_connector_class(KVTransferConfig(**config))
    except (ValueError, AttributeError, ModuleNotFoundError) as error:
        # pydantic's message has several lines, and ends with details for programmers.
        problem = " ".join(str(error).partition("[type=")[0].split())
        is_missing = isinstance(error, ImportError)
        remedy = "install it, or run this in its folder" if is_missing else "correct that"
        raise BadInput(f"vLLM cannot load {name}: {problem}; {remedy}") from None
    return connector


# -- the model


@functools.cache
def _model_folder() -> str:
    folder = tempfile.mkdtemp()
    config = {
        "architectures": ["LlamaForCausalLM"],
        "model_type": "llama",
        "num_hidden_layers": 2,
        "torch_dtype": "bfloat16",
        "hidden_size": HEADS * HEAD_SIZE,
        "num_attention_heads": HEADS,
        "vocab_size": tags.VOCABULARY,
    }
    Path(folder, "config.json").write_text(json.dumps(config))
    # vLLM would inspect the classes that it has for these names in a subprocess.
    for name in ("LlamaForCausalLM", "EagleLlamaForCausalLM"):
        ModelRegistry.register_model(name, layers.Model)
    return folder


@functools.cache
def _base_model(words: tuple[str, ...]) -> ModelConfig:
    """Return the model's configuration for the user's flags. Each case changes a copy of it."""
    fixed = {
        "max_model_len": tags.TOKENS_MAX,
        "enforce_eager": True,
        "skip_tokenizer_init": True,
        "hf_overrides": {},
    }
    values = {"dtype": "bfloat16"} | flags.parse(words) | fixed
    return EngineArgs(_model_folder(), **values).create_model_config()


def _model_of(case: Case, side: str) -> ModelConfig:
    model = copy.deepcopy(_base_model(case.given.words(side)))
    options = case.setup.options
    # vLLM keeps the sizes in two places.
    text = model.hf_text_config
    shape = model.model_arch_config
    text.num_key_value_heads = shape.total_num_kv_heads = kv_heads(options)
    text.num_hidden_layers = shape.total_num_hidden_layers = layer_count(case)
    shape.is_deepseek_mla = has_mla(options)
    if shape.is_deepseek_mla:
        shape.head_size *= 2  # A latent vector takes the place of a key and a value.
    text.stage = architecture(case)  # For ``layers.build``.
    is_hybrid = LINEAR in text.stage.layer_types
    model._model_info = dataclasses.replace(model._model_info, is_hybrid=is_hybrid)
    return model


# -- the engine


def arguments(case: Case, site: Site) -> Config:
    """Return an engine's ``EngineArgs``, without its model and connector.

    The user's flags replace generated ones.
    """
    options = site.options
    given = flags.parse(case.given.words(site.side))
    block_size = given.get("block_size") or _block_size(site)
    is_chunked = "chunks" in options and given.get("enable_chunked_prefill", True)
    default_batch_tokens = CHUNK_TOKENS if is_chunked else 2 * tags.TOKENS_MAX
    batch_tokens = given.get("max_num_batched_tokens") or default_batch_tokens
    pages = case.setup.pages(site.side)
    tokens_max = min(tags.TOKENS_MAX, (pages - 1) * PAGE_TOKENS)
    return {
        **_parallel_sizes(case, site),
        "block_size": block_size,
        # vLLM keeps one more as its null block.
        "num_gpu_blocks_override": groups_max(case) * _blocks(pages, block_size) + 1,
        "max_num_seqs": min(case.setup.slots, CHUNK_TOKENS, batch_tokens),
        "max_num_batched_tokens": max(batch_tokens, given.get("max_num_seqs", 0)),
        "enable_chunked_prefill": True,
        "enable_prefix_caching": "prefix_cache" in options,
        "async_scheduling": "async_scheduling" in options,
        "scheduling_policy": "priority" if "priorities" in options else "fcfs",
        **copy.deepcopy(given),
        "speculative_config": _draft_config(given) if _has_drafter(case, site) else None,
        "max_model_len": min(given.get("max_model_len", tokens_max), tokens_max),
    }


def _block_size(site: Site) -> int:
    is_doubled = "kernel_blocks" in site.options or f"larger_{site.side}_blocks" in site.options
    return 2 * PAGE_TOKENS if is_doubled else PAGE_TOKENS


def _blocks(pages: int, block_size: int) -> int:
    """Return the blocks that hold so many pages, and a spare one if a block exceeds a page."""
    blocks = math.ceil(pages * PAGE_TOKENS / block_size)
    return blocks + 1 if block_size > PAGE_TOKENS else blocks


def _parallel_sizes(case: Case, site: Site) -> dict[str, int]:
    sizes: dict[str, int] = {}
    dp = case.topology.engine(site.side).dp
    if dp > 1:
        sizes["data_parallel_size"] = dp
    if "context_parallel" in site.options:
        sizes["decode_context_parallel_size"] = head_copies(site.tp, site.options)
    return sizes | {"tensor_parallel_size": site.tp, "pipeline_parallel_size": site.pp}


def _has_drafter(case: Case, site: Site) -> bool:
    """The user's flag for one side only leaves the other without a draft model."""
    given: dict[str, Config] = {side: flags.parse(case.given.words(side)) for side in SIDES}
    if any("speculative_config" in values for values in given.values()):
        return bool(given[site.side].get("speculative_config"))
    return "speculation" in site.options


def _draft_config(given: Config) -> Config:
    """Return the user's speculative configuration, with the stub as its draft model."""
    stub = {"method": "eagle", "model": _model_folder()}
    return {"num_speculative_tokens": DRAFT_TOKENS, **given.get("speculative_config", {}), **stub}


def engine_config(case: Case, site: Site, transfer: Config, executor: type) -> VllmConfig:
    """Return the whole configuration of one engine."""
    model = _model_of(case, site.side)
    engine_args = EngineArgs(
        model.model,
        **arguments(case, site),
        distributed_executor_backend=executor,
        kv_transfer_config=KVTransferConfig(**transfer),
    )
    model.max_model_len = engine_args.max_model_len
    engine_args.create_model_config = lambda: model
    config = engine_args.create_engine_config()
    if config.speculative_config is not None:
        # The stub drafts without layers, so it has no cache.
        draft = config.speculative_config.draft_model_config
        draft.hf_text_config.num_hidden_layers = 0
        draft.model_arch_config.total_num_hidden_layers = 0
    parallel = config.parallel_config
    if parallel.data_parallel_size > 1:
        # As vLLM's run_engine_core does for a dense model, whose DP ranks step independently.
        parallel.data_parallel_index = site.dp_rank
        parallel.data_parallel_rank_local = site.dp_rank
        parallel.data_parallel_size = 1
        parallel.data_parallel_size_local = 1
    return config
