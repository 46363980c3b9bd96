"""Follows every way in which SGLang loads or changes weights, for ``stamps.Weights``.

``plugin`` has each model watched from its creation on. Updates go through the methods of one class
in the scheduler: from disk, from tensors, from a process group, over IPC and from a platform's
plugin. They are found by their names, so one that a later release adds is followed too. LoRA
adapters are described by the tensors that SGLang takes in.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sglang.srt.managers.io_struct import ContinueGenerationReqInput, FlushCacheReqInput
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines import identity
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases
from kvpoll.engines.weights import direct_writes, extensions, plugins, ranks, stamps, tensors

if TYPE_CHECKING:
    import torch
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.lora.lora import LoRAAdapter
    from sglang.srt.lora.lora_manager import LoRAManager
    from sglang.srt.lora.lora_registry import LoRARef
    from sglang.srt.managers.io_struct import BaseReq
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.managers.scheduler_components.weight_updater import (
        SchedulerWeightUpdaterManager,
    )
    from sglang.srt.server_args import ServerArgs

    from kvpoll.engines.sglang.hooks import Hook


LOADS: Final = re.compile(r"update_weights_from_\w+|plugin_weight_update")
"""The updater's methods that load weights."""

REQUESTS: Final = re.compile(r"UpdateWeights?From|WeightUpdateReq")
"""The names of the scheduler's inputs that change weights."""

AFTER_WRITES: Final = (FlushCacheReqInput, ContinueGenerationReqInput)
"""The scheduler's inputs that an operator sends after writing the weights."""

OBSERVABLE_FORMATS: Final = (None, "flattened_bucket")
"""The formats of tensors that reach the model through ``load_weights`` alone."""

NO_VERSION: Final = "default"


class _CreatedModel(NamedTuple):
    """Holds a model of this process weakly, with the record of the tensors that it has loaded."""

    is_draft: bool
    reference: weakref.ref[torch.nn.Module]
    loaded: tensors.Loaded


_created: Final[list[_CreatedModel]] = []


def watch(model: torch.nn.Module, model_config: ModelConfig) -> None:
    """Start recording the tensors that a new model loads."""
    is_draft = bool(model_config.is_draft_model)
    share = None if is_draft else ranks.Share.of(get_parallel().world_group)
    loaded = tensors.Loaded.of(model, model_config.dtype, model_config.num_hidden_layers, share)
    _created.append(_CreatedModel(is_draft=is_draft, reference=weakref.ref(model), loaded=loaded))
    if len(_created) == 1:
        # The LoRA adapters of the command line are loaded before the backend exists.
        take_tensor = partial(_take_adapter_tensor, model_config.dtype)
        hooks.install({hooks.TAKE_ADAPTER_TENSOR: take_tensor})


def served(is_draft: bool) -> tuple[torch.nn.Module | None, tensors.Loaded]:
    """Return the served model, or None, and its record. The first draft stands for all."""
    for created in _created:
        model = created.reference()
        if created.is_draft != is_draft or model is None:
            continue
        # A loader may also create a model without memory, only to learn its shapes.
        if not all(parameter.is_meta for parameter in model.parameters()):
            return model, created.loaded
    return None, tensors.Loaded()


def was_watched() -> bool:
    """Return whether this process has created a model. The answer is the same on all ranks."""
    return bool(_created)


def _take_adapter_tensor(
    dtype: torch.dtype,
    take: Callable[..., object],
    adapter: LoRAAdapter,
    name: str,
    tensor: torch.Tensor,
    *args: object,
    **kwargs: object,
) -> object:
    """Keep a sample of each tensor on the LoRA adapter that loads it."""
    vars(adapter).setdefault("kvpoll_samples", {})[name] = tensors.sample(tensor, dtype)
    return take(adapter, name, tensor, *args, **kwargs)


def extensions_of(server_args: ServerArgs) -> list[extensions.Extension]:
    """Return the operator's code that runs in a scheduler."""
    found = extensions.of_plugins(plugins.of_sglang(), {})
    if server_args.custom_weight_loader:
        found.append(extensions.Extension("--custom-weight-loader"))
    if server_args.forward_hooks:
        found.append(extensions.Extension("--forward-hooks"))
    return found


def _moves_experts(server_args: ServerArgs) -> bool:
    """Return whether SGLang rewrites the experts' parameters while it serves."""
    is_paged = getattr(server_args, "enable_paged_experts", False)
    return bool(server_args.enable_eplb or is_paged or server_args.dwdp_size > 1)


class Updates:
    """Follows the weight updates of one scheduler.

    before, after: are called around everything that may change ``weights``.
    """

    def __init__(
        self, weights: stamps.Weights, before: Callable[[], None], after: Callable[[], None]
    ) -> None:
        self._weights = weights
        self._before = before
        self._after = after
        self._is_hooked = releases.has("updates")
        self._being_updated: list[stamps.Weights] = []
        self._has_loaded = False
        self._adapters: dict[str, stamps.Adapter] = {}

    def hooks(self, has_lora: bool) -> dict[str, Hook]:
        """Return the hooks, for ``hooks.install``."""
        found: dict[str, Hook] = {}
        if self._is_hooked:
            loads = filter(LOADS.fullmatch, dir(resolve_name(f"{hooks.PACKAGE}.{hooks.UPDATER}")))
            found |= {f"{hooks.UPDATER}.{name}": partial(self._load, name) for name in loads}
            found |= {
                hooks.BEGIN_UPDATE: self._begin,
                hooks.END_UPDATE: self._end,
                hooks.CHECK_WEIGHTS: self._check,
                hooks.RECORD_VERSION: self._record_version,
            }
        if has_lora:
            found |= dict.fromkeys((hooks.LOAD_LORA, hooks.LOAD_LORA_TENSORS), self._load_adapter)
        return found

    def follow_extensions(
        self, given: Mapping[str, Any], server_args: ServerArgs, is_resident: Callable[[], bool]
    ) -> None:
        """Look for direct writes if the scheduler has extensions. Raises BadInput by default."""
        found = extensions_of(server_args)
        model, loaded = served(is_draft=False)
        if model is not None and found:
            extensions.check(given, found)
            self._weights.probe = direct_writes.Probe(
                model, loaded, is_resident, moves_experts=_moves_experts(server_args)
            )

    def set_version(self, version: str | None) -> None:
        """Record SGLang's ``weight_version`` as the version of the current weights."""
        self._weights.named("" if version == NO_VERSION else version)

    def discarded(self, keeps_draft: bool) -> None:
        """Treat the weights as unknown until they are loaded again."""
        draft = None if keeps_draft else self._weights.draft
        self._mark_unknown(filter(None, [self._weights, draft]), is_discarded=True)

    def step(self, received: Collection[BaseReq]) -> None:
        """Follow the scheduler's inputs of one step."""
        has_probe = self._weights.probe is not None
        if has_probe and any(isinstance(each, AFTER_WRITES) for each in received):
            self._before()
            self._weights.look_for_writes()
            self._changed()
        if not self._is_hooked:
            self._follow_requests(received)

    def _follow_requests(self, received: Iterable[BaseReq]) -> None:
        """Treat the weights as unknown after each update, since the updater cannot be hooked."""
        for request in received:
            if REQUESTS.search(type(request).__name__):
                self._mark_unknown(filter(None, [self._weights, self._weights.draft]))
                self.set_version(getattr(request, "weight_version", None))
            elif type(request).__name__.startswith("UpdateWeightVersion"):
                self.set_version(request.new_version)

    # -- the model

    def _load(
        self,
        method: str,
        load: Callable[..., object],
        updater: SchedulerWeightUpdaterManager,
        request: BaseReq,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Record what one of the updater's ``LOADS`` does to the weights."""
        updates = None
        with ExitStack() as stack:
            with logged("preparing for a weight update"):
                self._before()
                updates = [
                    stack.enter_context(weights.update())
                    for weights in self._selected(updater, request)
                ]
            if updates is None:  # The preparation has raised, so the update cannot be followed.
                self._weights.overwritten()
            self._has_loaded = False  # ``_record_version`` sets it during a successful load.
            result = load(updater, request, *args, **kwargs)
            # An update also reports a failure if it has loaded everything, and then could not flush
            # the cache.
            has_loaded = self._has_loaded or bool(getattr(result, "success", False))
            bypasses_load_weights = (
                method.endswith("_tensor")
                and getattr(request, "load_format", None) not in OBSERVABLE_FORMATS
            )
            for update in updates or ():
                update.is_refused = not has_loaded
                update.is_hidden = has_loaded and bypasses_load_weights
        self._changed()
        return result

    def _selected(
        self, updater: SchedulerWeightUpdaterManager, request: BaseReq
    ) -> list[stamps.Weights]:
        """Return the weights that a request applies to."""
        runners = updater._select_runners(getattr(request, "selector", "all"))
        roles = {role for role, _ in runners}
        selected = []
        if roles - {"target"} and self._weights.draft:
            selected.append(self._weights.draft)
        if "target" in roles:
            selected.append(self._weights)
        return selected

    def _begin(
        self,
        begin: Callable[..., object],
        updater: SchedulerWeightUpdaterManager,
        request: BaseReq,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Open an update that consists of several loads."""
        with logged("looking for direct writes"):
            self._weights.stop_probe()  # The call may unpack quantized parameters.
        result = begin(updater, request, *args, **kwargs)
        if getattr(result, "success", True):
            self._being_updated = [self._weights]
            with logged("beginning a weight update"):
                self._before()
                self._being_updated = self._selected(updater, request)
            for weights in self._being_updated:
                weights.begin()
        return result

    def _end(self, end: Callable[..., object], *args: object, **kwargs: object) -> object:
        """Close an update of several loads. If that fails, its weights count as unknown."""
        result = end(*args, **kwargs)
        session = self._being_updated
        self._being_updated = []
        for weights in session:
            weights.end()
        unknown = [] if getattr(result, "success", True) else session
        self._mark_unknown(unknown)
        return result

    def _check(
        self,
        check: Callable[..., object],
        updater: SchedulerWeightUpdaterManager,
        request: BaseReq,
        *args: object,
        **kwargs: object,
    ) -> object:
        """Notice when SGLang's weight checker fills the tensors with random numbers."""
        with logged("following the weight checker"):
            if request.action == "reset_tensors":
                self._mark_unknown(self._selected(updater, request), is_discarded=True)
        return check(updater, request, *args, **kwargs)

    def _record_version(
        self,
        record: Callable[..., object],
        scheduler: Scheduler,
        new_version: str | None,
        **kwargs: object,
    ) -> object:
        """Take the version after a successful update, or from ``/update_weight_version``."""
        self._has_loaded = True
        self.set_version(new_version)
        return record(scheduler, new_version, **kwargs)

    def _mark_unknown(self, affected: Iterable[stamps.Weights], is_discarded: bool = False) -> None:
        """Mark these weights as unknown, and check the open transfers again."""
        with logged("preparing for a weight update"):
            self._before()
        for weights in affected:
            if is_discarded:
                weights.discarded()
            else:
                weights.overwritten()
        self._changed()

    def _changed(self) -> None:
        with logged("checking transfers after a weight update"):
            self._after()

    # -- LoRA adapters

    def adapter(self, lora: LoRARef) -> stamps.Adapter:
        """Return the weights of the adapter with this ``LoRARef``, for a stamp."""
        return self._adapters.get(lora.lora_id, stamps.Adapter())

    def describe_adapters(self, manager: LoRAManager) -> None:
        """Describe the manager's new LoRA adapters, and forget those that it has unloaded."""
        with logged("describing the LoRA adapters"):
            known = self._adapters
            refs = manager.lora_refs
            self._adapters = {
                name: known.get(name) or _adapter(refs[name], manager.loras[name]) for name in refs
            }

    def _load_adapter(
        self, load: Callable[..., object], manager: LoRAManager, *args: object, **kwargs: object
    ) -> object:
        result = load(manager, *args, **kwargs)
        self.describe_adapters(manager)
        return result


def _adapter(lora: LoRARef, loaded: LoRAAdapter) -> stamps.Adapter:
    # The result is cached, and a prompt's digest needs it later.
    identity.adapter(lora.lora_name, lora.lora_path, lora.lora_id)
    return stamps.Adapter.of(
        getattr(loaded, "kvpoll_samples", {}), loaded.config.hf_config, loaded.config.path or ""
    )
