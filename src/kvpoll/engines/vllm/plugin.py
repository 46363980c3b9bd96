"""Refuses a worker's extensions before vLLM loads the weights, and samples those while it does.

Both are before vLLM creates the connector.

vLLM calls ``register`` in each of its processes, whatever the connector. So this module imports
little, and changes the loader only in the workers of a server that uses kvpoll.
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Final

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases, transfer_config
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.engines.watch import VARIABLE as WATCH_VARIABLE
from kvpoll.engines.weights import extensions, plugins, ranks
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    import torch
    from vllm.config import KVTransferConfig, ModelConfig, VllmConfig
    from vllm.v1.worker.gpu_worker import Worker
    from vllm.v1.worker.worker_base import WorkerWrapperBase

    from kvpoll.engines.weights.tensors import Loaded

_created_models: Final = itertools.count()


@functools.cache
def register() -> None:
    """Patch the start of vLLM's workers. This is the entry point in ``vllm.general_plugins``."""
    with logged("preparing to watch the weights"):
        wrapper = import_module("vllm.v1.worker.worker_base").WorkerWrapperBase
        PATCHES.around(wrapper, "WorkerWrapperBase.init_device", _init_device)
    if os.environ.get(WATCH_VARIABLE):
        with logged("starting the watcher"):
            from kvpoll.engines.watch.recorder import vllm as watcher

            watcher.install()


def register_in_every_process() -> None:
    """Register here, and in the processes that this one starts, whatever ``VLLM_PLUGINS`` lists.

    vLLM imports the connector when it checks its configuration, before it starts any worker. A
    worker that is spawned, or started by Ray, inherits only the environment.
    """
    register()
    loader = plugins.of_vllm()
    if loader.listed is not None and "kvpoll" not in loader.listed:
        os.environ[loader.variable] = ",".join(filter(None, [*loader.listed, "kvpoll"]))


def _init_device(
    call: Callable[..., object], wrapper: WorkerWrapperBase, *args: object, **kwargs: object
) -> object:
    is_used = False
    with logged("preparing the transfer library"):
        transfer = wrapper.vllm_config.kv_transfer_config
        is_used = bool(transfer) and (
            "kvpoll" in repr(transfer).lower() or f"{__package__}.connector" in sys.modules
        )
        _prepare_library(transfer)
    if is_used:
        _refuse_extensions(wrapper)
    result = call(wrapper, *args, **kwargs)
    if is_used:
        with logged("preparing to watch the weights"):
            _watch_new_models()
    return result


def _refuse_extensions(wrapper: WorkerWrapperBase) -> None:
    """Raise BadInput now, since a load can take many minutes. The connector checks again."""
    from kvpoll.engines import recipes

    found, members = [], []
    with logged("looking for extensions"):
        config = wrapper.vllm_config
        found = extensions_of(wrapper.worker, config)
        members = transfer_config.own_members(vars(config.kv_transfer_config)) if found else []
    for member in members:
        extensions.check(recipes.of_vllm(transfer_config.options_of(member)).options, found)


def extensions_of(worker: Worker, config: VllmConfig) -> list[extensions.Extension]:
    """Return the operator's code that a worker has from its start."""
    flags = {"--load-format": str(config.load_config.load_format)}
    found = extensions.of_plugins(plugins.of_vllm(), flags)
    if not is_of_vllm(type(worker)):
        found.append(extensions.Extension(f"--worker-cls {type(worker).__name__}"))
    if name := config.parallel_config.worker_extension_cls:
        found.append(extensions.Extension(f"--worker-extension-cls {name}"))
    return found


def is_of_vllm(code: object) -> bool:
    """Return whether vLLM defines this class or function."""
    return str(getattr(code, "__module__", "")).startswith("vllm.")


def _prepare_library(transfer: KVTransferConfig) -> None:
    """Configure the transfer library. Bad options are left for the connector to report.

    A MultiConnector is left alone, because its other members may need UCX's cache.
    """
    if getattr(transfer, "kv_connector", None) == "KvpollConnector":
        from kvpoll.engines import library_settings, recipes

        with suppress(BadInput):
            library_settings.before_model_loads(
                recipes.of_vllm(transfer.kv_connector_extra_config).options
            )


@functools.cache
def _watch_new_models() -> None:
    loader = import_module("vllm.model_executor.model_loader.base_loader")
    PATCHES.around(loader, "base_loader.initialize_model", _create)
    PATCHES.around(loader, "base_loader.process_weights_after_loading", _process)


def _create(
    call: Callable[..., torch.nn.Module], vllm_config: VllmConfig, *args: object, **kwargs: object
) -> torch.nn.Module:
    model = call(vllm_config, *args, **kwargs)
    with logged("watching the weights"):
        model_config = kwargs.get("model_config") or vllm_config.model_config
        watch(model, model_config, _share_of_next_model(vllm_config))
    return model


def _share_of_next_model(config: VllmConfig) -> ranks.Share | None:
    """Return the tensors that this rank sums, which is none for a draft model."""
    is_first = next(_created_models) == 0
    if config.speculative_config is not None and not is_first:
        return None
    if getattr(config.parallel_config, "enable_ep_weight_filter", False):
        return ranks.EVERYTHING  # The other ranks never see this one's experts.
    groups = import_module("vllm.distributed.parallel_state")
    return ranks.Share.of(groups.get_tp_group(), groups.get_pp_group())


def _process(
    call: Callable[..., object],
    model: torch.nn.Module,
    model_config: ModelConfig,
    *args: object,
    **kwargs: object,
) -> object:
    """Sample the parameters first, because some kernels take the matrices out of the model."""
    sample_parameters(model, model_config)
    return call(model, model_config, *args, **kwargs)


def sample_parameters(model: torch.nn.Module, model_config: ModelConfig) -> None:
    """Sample what the loader has left in a model. Only the first call counts."""
    with logged("sampling the model's parameters"):
        stages = import_module("vllm.distributed.parallel_state").get_pp_group()
        is_last_stage = stages.rank_in_group == stages.world_size - 1
        watch(model, model_config).sample_parameters(model, is_last_stage)


def watch(
    model: torch.nn.Module | None,
    model_config: ModelConfig,
    share: ranks.Share | None = ranks.EVERYTHING,
) -> Loaded:
    """Return the record of what a model has loaded since the first call."""
    from kvpoll.engines.weights.tensors import Loaded

    return Loaded.of(model, model_config.dtype, releases.layer_count(model_config), share)
