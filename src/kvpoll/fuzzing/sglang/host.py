"""Fits SGLang into a virtual process on a CPU. No code of a scheduler, queue, allocator or backend
is replaced.

Importing this module imports SGLang. Releases are told apart by their features, not by their
version numbers.
"""

from __future__ import annotations

import functools
import gc
import inspect
import logging
import operator
import os
from collections.abc import Callable, Iterator, Mapping
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Final
from unittest import mock

import kvpoll.harness.servers.sglang  # noqa: F401  # sets the environment in which SGLang is imported

# isort: split
import msgspec
import torch

from kvpoll.engines.sglang import hooks
from kvpoll.fuzzing.sglang import collectives, options
from kvpoll.fuzzing.system.rebinding import around as around
from kvpoll.fuzzing.system.rebinding import rebind
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import running
from kvpoll.harness.servers import cpu_kernels

PRELOADED: Final = (
    "managers.scheduler", "managers.tp_worker", "managers.disagg_service",
    "model_executor.model_runner", "layers.attention.torch_native_backend",
    "disaggregation.mooncake.conn", "disaggregation.nixl.conn",
)  # fmt: skip
PRIVATE: Final = (
    "server_args", "distributed.parallel_state", "distributed.bootstrap", "layers.dp_attention",
    "distributed.device_communicators.mooncake_transfer_engine", "eplb.expert_location",
    "eplb.expert_distribution", "disaggregation.common.conn", "disaggregation.mooncake.conn",
    "disaggregation.nixl.conn",
)  # fmt: skip
"""The modules whose globals differ between processes."""

CONSTANTS: Final[dict[str, Any]] = {
    "utils.common:kill_itself_when_parent_died": None,
    "utils.common:set_random_seed": None,
    "utils.common:configure_logger": None,
    "utils.common:suppress_other_loggers": None,
    "utils.common:get_available_gpu_memory": 16.0,
    "utils.common:get_cpu_memory_capacity": 16384,
    "utils.common:get_cpu_ids_by_node": ["0"] * 64,
    "utils.numa_utils:init_threads_binding": "0",
    "utils.numa_utils:get_numa_node_if_available": None,
    "managers.load_snapshot:create_load_snapshot_writer": None,
    "arg_groups.mamba_hook:_platform_supports_mamba_cache_extra_buffer": True,
}
"""Functions that concern the real machine or process, and what they return here."""


def modules(*names: str) -> Iterator[ModuleType]:
    """Those of these modules of ``sglang.srt`` that this release has."""
    for name in names:
        try:
            yield import_module(f"sglang.srt.{name}")
        except ModuleNotFoundError as error:
            if not str(error.name).startswith("sglang."):
                raise


def find(path: str) -> Any:
    """The object at "module:name" in ``sglang.srt``, or None."""
    module, _, name = path.partition(":")
    return getattr(next(modules(module), None), name, None)


def call_with(function: Callable[..., Any], **arguments: Any) -> Any:
    """Call a function with those of the arguments that this release knows, and with None for other
    required ones.
    """
    parameters = parameters_of(function)
    required = {name: None for name, each in parameters.items() if each.default is each.empty}
    return function(
        **required | {name: value for name, value in arguments.items() if name in parameters}
    )


@functools.cache
def parameters_of(function: Callable[..., Any]) -> Mapping[str, inspect.Parameter]:
    """The parameters of a function or class."""
    return inspect.signature(function).parameters


def install(model: type) -> None:
    """Import and adapt SGLang. model: the class that it loads for every architecture."""
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "false"
    logging.basicConfig(format="[%(asctime)s] %(message)s", force=True)
    _skip_models()
    list(modules(*PRELOADED))
    for plugins in modules("plugins"):
        plugins.load_plugins()
    cpu_kernels.install_scheduling()
    cpu_kernels.ignore_pinning()
    torch.set_num_threads(1)  # a fork would wait for the threads of OpenMP
    torch.set_grad_enabled(False)  # all virtual threads share this setting
    vars(torch.cuda).update(
        current_stream=torch.cpu.current_stream, synchronize=torch.cpu.synchronize
    )
    replaced = {
        path: lambda *_, value=value, **more: value for path, value in CONSTANTS.items()
    } | {
        "model_loader.utils:get_model_architecture": lambda config: (
            model,
            config.hf_config.architectures[0],
        ),
        "layers.attention.attention_registry:attn_backend_wrapper": lambda runner, backend: backend,
        "configs.update_config:adjust_config_with_unaligned_cpu_tp": lambda config, *_: config,
    }
    for name in ("is_hybrid_swa_model", "get_hybrid_layer_ids"):
        around(next(modules("configs.model_config")), name, _as_gpt_oss)
    for overrides in map(vars, modules("arg_groups.overrides")):
        for name in overrides.keys() & {"_MAMBA_RADIX_CACHE_ARCHS", "_MAMBA_EXTRA_BUFFER_ARCHS"}:
            overrides[name] |= {options.THREE_POOLS}
    pairs = [(found, each) for path, each in replaced.items() if (found := find(path))]
    rebind([*pairs, *collectives.install()])
    _skip_slow_work()
    _begin_three_pools_with_attention()
    vars(find("managers.scheduler:setproctitle"))["setproctitle"] = lambda _: None
    # Mooncake would copy page numbers through pinned memory, which only a machine with a GPU has.
    find("disaggregation.mooncake.conn:MooncakeKVSender").supports_host_tensor_indices = False
    for module in modules("distributed.bootstrap", "model_executor.model_runner"):
        # they would bind threads to cores
        vars(module).update(_is_cpu_amx_available=False, _is_cpu_arm64=False)
    for context in modules("runtime_context"):
        _separate_context(context)
    for module in modules(*PRIVATE):
        private.module(module)


def _skip_slow_work() -> None:
    """Leave out or cache what takes much of a start or of an HTTP request, and has no effect on a
    case.
    """
    around(gc, "collect", lambda collect, *given: 0 if running.task else collect(*given))
    vars(import_module("requests.sessions")).update(
        get_environ_proxies=lambda *_, **more: {}, get_netrc_auth=lambda _: None
    )
    fields = functools.cache(msgspec.structs.fields)
    vars(msgspec.structs)["fields"] = lambda given: fields(
        given if isinstance(given, type) else type(given)
    )


def _as_gpt_oss(original: Callable[..., Any], architectures: list[str], *rest: Any) -> Any:
    # the configuration of a Mamba model has its own layer_types
    if rest and hasattr(rest[0], "kinds"):
        count = rest[0].num_hidden_layers
        rest = (SimpleNamespace(layer_types=rest[0].kinds[:count], num_hidden_layers=count),)
    return original(
        ["GptOssForCausalLM"] if options.has_windows(architectures) else architectures, *rest
    )


def _begin_three_pools_with_attention() -> None:
    """Make that model's layers follow its ``kinds``. Qwen3-Next's begin with a Mamba layer."""
    config_class = find("configs.qwen3_next:Qwen3NextConfig")
    usual_layers = config_class.layers_block_type.fget

    def layers(config: Any) -> list[str]:
        usual: list[str] = usual_layers(config)
        return usual[::-1] if hasattr(config, "kinds") else usual

    config_class.layers_block_type = property(layers)


def _skip_models() -> None:
    """SGLang's registry imports every model that it has, which takes many seconds."""
    with mock.patch("pkgutil.iter_modules", return_value=()):
        import_module("sglang.srt.models.registry")


def _separate_context(context: Any) -> None:
    made: list[Any] = []

    def parallel(old: Any) -> Any:
        made.append(type(old)())
        return made[-1]

    private.variable(context, "_PARALLEL", parallel)
    private.variable(context, "_CONTEXT", lambda old: type(old)(made.pop()))


def adapt_kvpoll() -> None:
    """Give each process its own hooks of kvpoll's backend. Surplus ranks hold copies of a KV head,
    as on a GPU.
    """
    own, installed = SimpleNamespace(hooks={}), set[str]()
    private.variable(own, "hooks")

    def dispatcher(name: str) -> Callable[..., Any]:
        return lambda *arguments, **more: own.hooks.get(name, operator.call)(*arguments, **more)

    def install_own(original: Callable[..., None], given: Mapping[str, Callable[..., Any]]) -> None:
        own.hooks.update(given)
        original({name: dispatcher(name) for name in given if name not in installed})
        installed.update(given)

    around(hooks, "install", install_own)
    vars(import_module("kvpoll.engines.sglang.caches"))["PADDING_DEVICES"] = ()
