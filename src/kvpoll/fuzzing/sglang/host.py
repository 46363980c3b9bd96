"""Fits SGLang into a virtual process on a CPU.

No code of a scheduler, queue, allocator or backend is replaced. Releases are told apart by their
features, not by their version numbers. Importing this module imports SGLang.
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
from typing import TYPE_CHECKING, Any, Final, TypeVar
from unittest import mock

import kvpoll.harness.servers.sglang  # noqa: F401  # sets the environment in which SGLang is imported

# isort: split
import msgspec
import torch

from kvpoll.engines.sglang import hooks
from kvpoll.fuzzing.sglang import collectives, options
from kvpoll.fuzzing.system.rebinding import around, rebind
from kvpoll.fuzzing.virtual import private
from kvpoll.fuzzing.virtual.kernel import running
from kvpoll.harness.servers import cpu_kernels

if TYPE_CHECKING:
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.runtime_context import ParallelContext
    from transformers import PretrainedConfig

ResultT = TypeVar("ResultT")

Hook = Callable[..., object]

PRELOADED: Final = (
    "managers.scheduler",
    "managers.tp_worker",
    "managers.disagg_service",
    "model_executor.model_runner",
    "layers.attention.torch_native_backend",
    "disaggregation.mooncake.conn",
    "disaggregation.nixl.conn",
)
"""The modules that are imported before anything is patched, and before any fork."""

PRIVATE: Final = (
    "server_args",
    "distributed.parallel_state",
    "distributed.bootstrap",
    "layers.dp_attention",
    "distributed.device_communicators.mooncake_transfer_engine",
    "eplb.expert_location",
    "eplb.expert_distribution",
    "disaggregation.common.conn",
    "disaggregation.mooncake.conn",
    "disaggregation.nixl.conn",
)
"""The modules whose globals differ between processes."""

FIXED_RESULTS: Final[dict[str, object]] = {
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
    # The stub tracks states as a GPU's kernels do, but on a CPU 1.0.2 selects kernels that do not.
    "arg_groups.overrides:supports_mamba_cache_extra_buffer": True,
}
"""Functions that concern the real machine or process, and what they return here."""


def modules(*names: str) -> Iterator[ModuleType]:
    """Import and yield those of these modules of ``sglang.srt`` that this release has."""
    for name in names:
        try:
            yield import_module(f"sglang.srt.{name}")
        except ModuleNotFoundError as error:
            if not str(error.name).startswith("sglang."):
                raise


def find(path: str) -> Any:
    """Return the object at "module:name" in ``sglang.srt``, or None if this release lacks it."""
    module_name, _, name = path.partition(":")
    module = next(modules(module_name), None)
    return getattr(module, name, None)


def call_with(function: Callable[..., ResultT], **arguments: object) -> ResultT:
    """Call a function with the arguments that this release knows. Other required ones get None."""
    parameters = parameters_of(function)
    known = {name: value for name, value in arguments.items() if name in parameters}
    required = [name for name, spec in parameters.items() if spec.default is spec.empty]
    return function(**(dict.fromkeys(required) | known))


@functools.cache
def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function or class."""
    return inspect.signature(function).parameters


def install(model_class: type) -> None:
    """Import and adapt SGLang. It will load ``model_class`` for every architecture."""
    os.environ["SGLANG_USE_MESSAGE_QUEUE_BROADCASTER"] = "false"
    logging.basicConfig(format="[%(asctime)s] %(message)s", force=True)
    _import_without_models()
    _adapt_torch()
    _give_stub_models_windows()
    rebind([*_replacements(model_class), *collectives.install()])
    _skip_slow_work()
    _begin_three_pools_with_attention()
    _ignore_the_machine()
    for context in modules("runtime_context"):
        _separate_context(context)
    for module in modules(*PRIVATE):
        private.module(module)


def _import_without_models() -> None:
    # SGLang's registry would import every model that it has, which takes many seconds.
    with mock.patch("pkgutil.iter_modules", return_value=()):
        import_module("sglang.srt.models.registry")
    list(modules(*PRELOADED))
    for plugins in modules("plugins"):
        plugins.load_plugins()


def _adapt_torch() -> None:
    cpu_kernels.install_scheduling()
    cpu_kernels.ignore_pinning()
    torch.set_num_threads(1)  # A fork would wait for the threads of OpenMP.
    torch.set_grad_enabled(False)  # All virtual threads share this setting.
    vars(torch.cuda).update(
        current_stream=torch.cpu.current_stream, synchronize=torch.cpu.synchronize
    )


def _replacements(model_class: type) -> list[tuple[object, object]]:
    """Return those functions to replace that this release has, each with its replacement."""

    def get_model_architecture(config: ModelConfig) -> tuple[type, str]:
        return model_class, config.hf_config.architectures[0]

    by_path: dict[str, Hook] = {path: _returning(value) for path, value in FIXED_RESULTS.items()}
    by_path |= {
        "model_loader.utils:get_model_architecture": get_model_architecture,
        "layers.attention.attention_registry:attn_backend_wrapper": lambda runner, backend: backend,
        "configs.update_config:adjust_config_with_unaligned_cpu_tp": lambda config, *_: config,
    }
    pairs = [(find(path), replacement) for path, replacement in by_path.items()]
    return [(original, replacement) for original, replacement in pairs if original]


def _returning(value: object) -> Hook:
    return lambda *args, **kwargs: value


def _ignore_the_machine() -> None:
    """Keep SGLang from renaming the process, pinning memory and binding threads to cores."""
    vars(find("managers.scheduler:setproctitle"))["setproctitle"] = _returning(None)
    # Mooncake would copy page numbers through pinned memory, which only a machine with a GPU has.
    find("disaggregation.mooncake.conn:MooncakeKVSender").supports_host_tensor_indices = False
    for module in modules("distributed.bootstrap", "model_executor.model_runner"):
        vars(module).update(_is_cpu_amx_available=False, _is_cpu_arm64=False)


def _skip_slow_work() -> None:
    """Skip or cache what slows down a start or an HTTP request, and has no effect on a case."""

    def collect_outside_cases(collect: Callable[..., int], *args: object) -> int:
        return 0 if running.task else collect(*args)

    around(gc, "collect", collect_outside_cases)
    vars(import_module("requests.sessions")).update(
        get_environ_proxies=lambda *args, **kwargs: {}, get_netrc_auth=lambda url: None
    )
    fields_of_class = functools.cache(msgspec.structs.fields)

    def fields(struct: object) -> object:
        return fields_of_class(struct if isinstance(struct, type) else type(struct))

    vars(msgspec.structs)["fields"] = fields


def _give_stub_models_windows() -> None:
    """SGLang knows by an architecture's name which pools it needs, so introduce our stubs."""
    model_config = next(modules("configs.model_config"))
    for name in ("is_hybrid_swa_model", "get_hybrid_layer_ids"):
        around(model_config, name, _as_gpt_oss)
    for overrides in modules("arg_groups.overrides"):
        for name in ("_MAMBA_RADIX_CACHE_ARCHS", "_MAMBA_EXTRA_BUFFER_ARCHS"):
            if name in vars(overrides):
                vars(overrides)[name] |= {options.THREE_POOLS}


def _as_gpt_oss(original: Hook, architectures: list[str], *configs: PretrainedConfig) -> object:
    if configs and hasattr(configs[0], "kinds"):
        # The configuration of a Mamba model has its own ``layer_types``, so ours are in ``kinds``.
        layers = configs[0].num_hidden_layers
        layer_types = configs[0].kinds[:layers]
        configs = (SimpleNamespace(layer_types=layer_types, num_hidden_layers=layers),)
    if options.has_windows(architectures):
        architectures = ["GptOssForCausalLM"]
    return original(architectures, *configs)


def _begin_three_pools_with_attention() -> None:
    """Make that model's layers follow its ``kinds``. Qwen3-Next's begin with a Mamba layer."""
    config_class = find("configs.qwen3_next:Qwen3NextConfig")
    usual_layers = config_class.layers_block_type.fget

    def layers(config: PretrainedConfig) -> list[str]:
        usual: list[str] = usual_layers(config)
        return usual[::-1] if hasattr(config, "kinds") else usual

    config_class.layers_block_type = property(layers)


def _separate_context(module: ModuleType) -> None:
    """Give each process its own runtime context, which refers to its own parallel context."""
    # A process makes its values in the order of their declaration, so the first waits here.
    unclaimed: list[ParallelContext] = []

    def new_parallel(template: ParallelContext) -> ParallelContext:
        parallel = type(template)()
        unclaimed.append(parallel)
        return parallel

    private.variable(module, "_PARALLEL", new_parallel)
    private.variable(module, "_CONTEXT", lambda template: type(template)(unclaimed.pop()))


def adapt_kvpoll() -> None:
    """Give each process its own hooks of kvpoll's backend.

    SGLang's classes are shared, so each is hooked once, with a dispatcher.
    """
    this_process = SimpleNamespace(hooks={})
    private.variable(this_process, "hooks")
    installed: set[str] = set()

    def dispatcher(name: str) -> Hook:
        def dispatch(*args: Any, **kwargs: object) -> object:
            # A hook's first argument is the original, which a process without the hook calls.
            hook = this_process.hooks.get(name, operator.call)
            return hook(*args, **kwargs)

        return dispatch

    def install_here(original: Hook, new_hooks: Mapping[str, Hook]) -> None:
        this_process.hooks.update(new_hooks)
        original({name: dispatcher(name) for name in new_hooks if name not in installed})
        installed.update(new_hooks)

    around(hooks, "install", install_here)
    # Surplus ranks then hold copies of a KV head, as on a GPU.
    vars(import_module("kvpoll.engines.sglang.caches"))["PADDING_DEVICES"] = ()
