"""vLLM's engine core in this process: a real scheduler, cache and KV connector, but no model.

A forward pass fills each block that it computes with bytes that depend on the layer, the prompt and
the rank's share. Decode records what its caches hold before its first pass, so any connector can be
compared with those bytes.
"""

from __future__ import annotations

import inspect
import math
import os
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import torch
from support.waiting import until
from vllm import SamplingParams
from vllm.config import KVTransferConfig, set_current_vllm_config
from vllm.distributed import parallel_state
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.engine.arg_utils import EngineArgs
from vllm.model_executor.layers.mamba import mamba_utils
from vllm.platforms import current_platform
from vllm.utils.torch_utils import set_default_torch_dtype
from vllm.v1.attention.backends.utils import get_supported_kv_cache_layouts
from vllm.v1.engine import core
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.request import Request
from vllm.v1.worker.gpu import kv_connector
from vllm.v1.worker.utils import allocate_kv_cache

from kvpoll.harness.servers.server import Tokens
from kvpoll.harness.workers.ports import free_port

CACHE_BYTES = 48 << 20
UNWRITTEN = 0xA5
LIMIT_S = 30.0
EXTRA = "kv_connector_extra_config"

CONNECTORS = {
    "kvpoll": {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
    },
    "nixl": {"kv_connector": "NixlConnector", "kv_buffer_device": "cpu"},
}

torch.set_num_threads(1)

Pieces = dict[tuple[int, str, int], bytes]
"""The contents of a request's blocks, by TP rank, layer and position. A state has position -1."""


class Block(NamedTuple):
    """One layer's block on one rank: its key in ``Pieces``, its memory, and what belongs there."""

    key: tuple[int, str, int]
    page: torch.Tensor
    content: torch.Tensor


class Rank:
    """A worker. The executor calls its methods by name; those that it lacks do nothing."""

    def __init__(self, config: Any, rank: int, broadcast: dict[str, Any]) -> None:
        self.config = config
        self.rank = rank
        self.size = config.parallel_config.tensor_parallel_size
        self.layers = config.compilation_config.static_forward_context
        self.group = SimpleNamespace(
            rank_in_group=rank,
            world_size=self.size,
            broadcast_object=lambda first: broadcast.setdefault("", first),
        )

    @contextmanager
    def is_current(self) -> Iterator[None]:
        """Make vLLM's global parallel state and configuration those of this rank."""
        alone = SimpleNamespace(rank_in_group=0, world_size=1, broadcast_object=lambda first: first)
        with (
            mock.patch.multiple(parallel_state, _TP=self.group, _PP=alone),
            set_current_vllm_config(self.config),
        ):
            yield

    def get_kv_cache_spec(self) -> dict[str, Any]:
        return {name: layer.get_kv_cache_spec(self.config) for name, layer in self.layers.items()}

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        return {name: layer.get_kv_cache_config(self.config) for name, layer in self.layers.items()}

    def get_supported_kv_cache_layouts(self) -> list[str]:
        backends = {each.get_attn_backend() for each in self.layers.values()}
        return [each.name for each in get_supported_kv_cache_layouts(sorted(backends, key=str))]

    def determine_available_memory(self) -> int:
        return CACHE_BYTES

    def allocate(self, caches: Any, layout: Any) -> dict[str, torch.Tensor]:
        """Set ``tensors``, and return the caches for the connector."""
        self.tensors = allocate_kv_cache(caches, torch.device("cpu"), layout)
        return self.tensors

    def compute(self, page: torch.Tensor, content: torch.Tensor) -> None:
        """Write a block, as the forward pass would."""
        page.copy_(content)

    def sampled(self, output: ModelRunnerOutput) -> ModelRunnerOutput:
        """A subclass with a model runner passes each output through it."""
        return output

    def initialize_from_config(self, configs: list[Any]) -> None:
        caches = configs[self.rank]
        layout = self.config.cache_config.get_resolved_kv_cache_layout()
        tensors = self.allocate(caches, layout)
        for each in self.tensors.values():
            each.view(torch.uint8).fill_(UNWRITTEN)
        self.connector = KVConnectorFactory.create_connector(
            self.config, KVConnectorRole.WORKER, caches
        )
        with mock.patch.object(kv_connector, "get_kv_transfer_group", lambda: self.connector):
            parameters = inspect.signature(kv_connector.ActiveKVConnector).parameters
            takes_config = "kv_cache_config" in parameters  # from 0.36 on
            arguments = (caches, tensors, None) if takes_config else (tensors,)
            self.hooks = kv_connector.ActiveKVConnector(self.config, *arguments)

    def get_kv_connector_handshake_metadata(self) -> dict[tuple[int, int], Any] | None:
        metadata = self.connector.get_handshake_metadata()
        return metadata and {(0, self.rank): metadata}

    def shutdown(self) -> None:
        self.connector.shutdown()

    def content(self, name: str, tokens: Tokens) -> torch.Tensor:
        """Return what this rank keeps of a layer's block after these tokens.

        That is its share of bytes that are the same on every engine, whatever its TP size.
        """
        layer = self.layers[name]
        page = self.tensors[name][0].view(torch.uint8)
        draw = torch.Generator().manual_seed(zlib.crc32(f"{name}{tokens}".encode()))

        def share(parts: int, *shape: int) -> torch.Tensor:
            whole = torch.randint(256, shape, dtype=torch.uint8, generator=draw)
            # With fewer parts than ranks, neighbouring ranks hold the same one.
            chunk_count = min(parts, self.size)
            return whole.chunk(chunk_count)[self.rank * chunk_count // self.size]

        if hasattr(layer, "projections"):
            conv = torch.cat([share(width, width, 3, 2) for width in layer.projections])
            conv = conv if mamba_utils.is_conv_state_dim_first() else conv.transpose(0, 1)
            recurrent = share(self.size, (page.numel() - conv.numel()) * self.size)
            return torch.cat([conv.flatten(), recurrent]).view(page.shape)
        if hasattr(layer, "halves"):
            heads = layer.heads_of_model
            width = page[0].numel() // layer.halves
            halves = [share(heads, heads, width) for _ in range(layer.halves)]
            return torch.cat(halves).view(page.shape)
        if hasattr(layer, "heads_of_model"):
            return share(layer.heads_of_model, layer.heads_of_model, *page.shape[1:])
        shards = self.config.parallel_config.decode_context_parallel_size
        by_shard = torch.randint(256, (shards, *page.shape), dtype=torch.uint8, generator=draw)
        return by_shard[self.rank % shards]


class Ranks(Executor):
    """All workers of an engine, in this thread. forward: runs between the connector's hooks."""

    forward: Callable[[Any], dict[str, list[int]]]

    def _init_executor(self) -> None:
        broadcast: dict[str, Any] = {}
        self.ranks = [
            Rank(self.vllm_config, at, broadcast)
            for at in range(self.parallel_config.tensor_parallel_size)
        ]

    def collective_rpc(
        self, method: Any, timeout: Any = None, args: Any = (), *rest: Any, **more: Any
    ) -> list[Any]:
        results = []
        for rank in self.ranks:
            with rank.is_current():
                if hasattr(rank, str(method)):
                    results.append(getattr(rank, method)(*args))
        return results

    def execute_model(self, scheduler_output: Any, non_block: bool = False) -> Any:
        for rank in self.ranks:
            with rank.is_current():
                rank.hooks.pre_forward(scheduler_output)
        sampled = self.forward(scheduler_output)
        outputs = []
        for rank in self.ranks:
            with rank.is_current():
                output = _runner_output(sampled)
                # vLLM has this from 0.36 on.
                take_results = getattr(rank.hooks, "transfer_results_taker", lambda: None)()
                connector_output = rank.hooks.post_forward(scheduler_output.finished_req_ids)
                output = replace(output, kv_connector_output=connector_output)
                if take_results is not None:
                    take_results(output)
                outputs.append(rank.sampled(output))
        future = Future()
        future.set_result(self.kv_output_aggregator.aggregate(outputs))
        return future

    def check_health(self) -> None:
        """They cannot fail."""


def _runner_output(sampled: dict[str, list[int]]) -> ModelRunnerOutput:
    """Return a model runner's output with these tokens, by request."""
    fields: dict[str, Any] = {"sampled_token_ids": list(sampled.values())}
    # Newer releases derive the index.
    if "req_id_to_index" in inspect.signature(ModelRunnerOutput).parameters:
        fields["req_id_to_index"] = {rid: index for index, rid in enumerate(sampled)}
    return ModelRunnerOutput(list(sampled), **fields)


def _nixl_without_threads() -> Any:
    """Turn off NIXL's progress threads, which spin and outlive their connector.

    The steps of the engines make progress without them.
    """
    from vllm.distributed.kv_transfer.kv_connector.v1.nixl import base_worker

    quiet = partial(base_worker.nixl_agent_config, enable_prog_thread=False)
    return mock.patch.object(base_worker, "nixl_agent_config", quiet)


class Engine:
    """One engine core, which a test steps.

    caches: a function of ``cache_sets``.
    options: the connector's options.
    arguments: those of ``EngineArgs``. In addition, ``policy`` is the failure policy, and
        ``partner`` a connector beside this one in a MultiConnector.
    loaded, computed: by request, what decode's blocks held before its first pass, and what they
        should have held.
    """

    def __init__(
        self,
        model: Path,
        caches: Callable[[Any], None],
        connector: str,
        role: str,
        options: Any,
        **arguments: Any,
    ) -> None:
        self.loaded: dict[str, Pieces] = {}
        self.computed: dict[str, Pieces] = {}
        self.ended: dict[str, Any] = {}
        self.tokens: dict[str, Tokens] = defaultdict(list)
        if connector == "kvpoll":
            extra = {"bootstrap": f"127.0.0.1:{free_port()}", "model": "tiny"}  # It has no weights.
        else:
            extra = {"num_threads": 0}
        own = {**CONNECTORS[connector], "kv_role": role, EXTRA: extra | options}
        if partner := arguments.pop("partner", None):
            own = {
                "kv_connector": "MultiConnector",
                "kv_role": role,
                EXTRA: {"connectors": [own, partner]},
            }
        transfer = KVTransferConfig(**own, kv_load_failure_policy=arguments.pop("policy", "fail"))
        with (
            mock.patch.dict(os.environ, VLLM_NIXL_SIDE_CHANNEL_PORT=str(free_port())),
            mock.patch.multiple(core, freeze_gc_heap=mock.DEFAULT, enable_envs_cache=mock.DEFAULT),
            mock.patch.object(type(current_platform), "discover_numa_topology", list),
            _nixl_without_threads() if connector == "nixl" else nullcontext(),
        ):
            config = EngineArgs(
                str(model),
                dtype="bfloat16",
                max_model_len=arguments.pop("max_model_len", 2048),
                max_num_seqs=4,
                enforce_eager=True,
                skip_tokenizer_init=True,
                kv_transfer_config=transfer,
                **arguments,
            ).create_engine_config()
            config.cache_config.enable_prefix_caching = True
            config.scheduler_config.enable_chunked_prefill = True
            config.scheduler_config.max_num_batched_tokens = 512
            config.scheduler_config.max_num_scheduled_tokens = 512
            with set_current_vllm_config(config), set_default_torch_dtype(torch.bfloat16):
                caches(config)
            self.core = core.EngineCore(config, Ranks, False)
        self.scheduler = self.core.scheduler
        self.ranks = self.core.model_executor.ranks
        self.pool = self.scheduler.kv_cache_manager.block_pool
        self.core.model_executor.forward = self._forward

    def add(self, rid: str, prompt: Tokens, params: dict[str, Any], **more: Any) -> None:
        """Start a request with these ``kv_transfer_params``.

        more: ``max_tokens`` (by default 1), ``prompt_logprobs``, other sampling parameters under
            ``sampling``, and arguments of vLLM's ``Request``.
        """
        fields = {
            "max_tokens": more.pop("max_tokens", 1),
            "prompt_logprobs": more.pop("prompt_logprobs", None),
            **(more.pop("sampling", None) or {}),
        }
        extra = fields.pop("extra_args", {}) | {"kv_transfer_params": dict(params)}
        sampling = SamplingParams(**fields, extra_args=extra)
        hasher = self.core.request_block_hasher
        request = Request(rid, [*prompt], sampling, None, block_hasher=hasher, **more)
        message = SimpleNamespace(
            mm_features=None, block_hashes=None, sampling_params=sampling, current_wave=0
        )
        with mock.patch.object(
            Request, "from_engine_core_request", lambda *given, **named: request
        ):
            self.core.preprocess_add_request(message)
        self.scheduler.add_request(request)

    def step(self) -> None:
        """One step of the scheduler and the workers, if there is work."""
        outputs_by_client, *_ = self.core.step()
        for outputs in (outputs_by_client or {}).values():
            self.ended |= {each.request_id: each for each in outputs.outputs if each.finished}
            for output in outputs.outputs:
                self.tokens[output.request_id] += output.new_token_ids

    @property
    def held(self) -> int:
        """How many blocks are in use."""
        return len(self.pool.blocks) - 1 - self.pool.get_num_free_blocks()

    def close(self) -> None:
        self.core.model_executor.collective_rpc("shutdown")
        self.scheduler.shutdown()

    def _forward(self, step: Any) -> dict[str, list[int]]:
        """Fill the blocks of the scheduled tokens, and return the sampled tokens by request."""
        sampled = {}
        for rid, count in step.num_scheduled_tokens.items():
            request = self.scheduler.requests[rid]
            end = min(request.num_computed_tokens, request.num_prompt_tokens)
            begin = request.num_computed_tokens - count
            if not request.kv_transfer_params.get("do_remote_decode") and rid not in self.loaded:
                blocks = list(self._blocks(request, 0, begin))
                self.loaded[rid] = {block.key: block.page.numpy().tobytes() for block in blocks}
                self.computed[rid] = {
                    block.key: block.content.numpy().tobytes() for block in blocks
                }
            for (rank, _, _), page, content in self._blocks(request, begin, end):
                self.ranks[rank].compute(page, content)
            sampled[rid] = [7] if end == request.num_prompt_tokens else []
        return sampled

    def _blocks(self, request: Any, begin: int, end: int) -> Iterator[Block]:
        """Yield each block with any of these tokens, for every rank and layer."""
        managers = self.scheduler.kv_cache_manager.coordinator.single_type_managers
        groups = self.scheduler.kv_cache_config.kv_cache_groups
        for group, manager in zip(groups, managers, strict=True):
            for position, block, token_count in _used_blocks(manager, request, begin, end):
                if block.is_null:
                    continue
                tokens = request.prompt_token_ids[:token_count]
                for rank, name in product(self.ranks, group.layer_names):
                    page = rank.tensors[name][block.block_id].view(torch.uint8)
                    yield Block((rank.rank, name, position), page, rank.content(name, tokens))


def _used_blocks(manager: Any, request: Any, begin: int, end: int) -> list[tuple[int, Any, int]]:
    """Return a manager's blocks with any of these tokens.

    Each comes after its position, and before the number of tokens that decide its content.
    """
    blocks = manager.req_to_blocks[request.request_id]
    size = manager.block_size
    kind = type(manager).__name__
    if kind == "MambaManager":
        return [(-1, blocks[(end - 1) // size], end)]
    if kind == "CircularBufferManager":
        return [(-1, blocks[0], end)]
    positions = range(begin // size, math.ceil(end / size))
    return [(position, blocks[position], position * size + 1) for position in positions]


class Pair:
    """Prefill and decode, which step in turn. proxy: turns prefill's parameters into decode's."""

    def __init__(self, prefill: Engine, decode: Engine) -> None:
        self.prefill = prefill
        self.decode = decode
        self.proxy: Callable[[dict[str, Any]], dict[str, Any]] = dict

    def run(self, is_done: Callable[[], Any]) -> None:
        """Step both until this holds."""

        def step(_pause_s: float) -> None:
            self.prefill.step()
            self.decode.step()
            time.sleep(0.001)

        until(is_done, limit_s=LIMIT_S, pause=step)

    def begin(self, rid: str, prompt: Tokens) -> None:
        """Compute a prompt on prefill, and give it to decode."""
        self.prefill.add(rid, prompt, {"do_remote_decode": True})
        self.run(lambda: rid in self.prefill.ended)
        self.decode.add(rid, prompt, self.proxy(self.prefill.ended[rid].kv_transfer_params))

    def hand_over(self, rid: str, prompt: Tokens) -> Pieces | None:
        """Serve a request, and wait until no block is held.

        Returns what decode has loaded, or None if it has failed the request.
        """
        self.begin(rid, prompt)
        self.run(
            lambda: rid in self.decode.ended and not self.prefill.held and not self.decode.held
        )
        return self.decode.loaded.get(rid)

    def close(self) -> None:
        self.decode.close()
        self.prefill.close()
