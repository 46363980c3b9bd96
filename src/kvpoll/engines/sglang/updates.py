"""Follows every way in which SGLang changes the weights of a running server, for ``identity.Weights``.

All updates go through the methods of one class in the scheduler: from disk, from tensors, from a process group, over
IPC and from a platform's plugin. They are found by their names, so one that a later release adds is followed too.
LoRA adapters are described when they are loaded, since their files may change afterwards.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final

from kvpoll.engines import identity
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases

LOADS: Final = re.compile(r"update_weights_from_\w+|(?!begin_|end_|_)\w+_weight_update")
"""The updater's methods that load weights. ``record_weight_version_after_update`` and the like do not match."""

REQUESTS: Final = re.compile(r"UpdateWeights?From|WeightUpdateReq")
"""The names of the scheduler's inputs that change weights."""

SEEN_FORMATS: Final = (None, "flattened_bucket")
"""The formats of tensors that reach the model through ``load_weights`` alone."""

NO_VERSION: Final = "default"


class Updates:
    """The hooks of one scheduler. before, after: called around everything that may change ``weights``."""

    def __init__(self, weights: identity.Weights, before: Callable[[], None], after: Callable[[], None]) -> None:
        self._weights, self._before, self._after = weights, before, after
        self._is_hooked = releases.has("updates")
        self._session: list[identity.Weights] = []
        self._has_loaded = False
        self._adapters: dict[str, str] = {}

    def hooks(self, has_lora: bool) -> dict[str, Callable[..., Any]]:
        """The hooks, for ``hooks.install``."""
        found: dict[str, Callable[..., Any]] = {}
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
            found |= {hooks.LOAD_LORA: self._load_adapter, hooks.LOAD_LORA_TENSORS: self._load_adapter_tensors}
        return found

    def name(self, version: str | None) -> None:
        """Take SGLang's weight version."""
        self._weights.named("" if version == NO_VERSION else version)

    def step(self, received: Iterable[Any]) -> None:
        """Where the updater cannot be hooked, each update in a step's input makes the weights unknown."""
        for request in () if self._is_hooked else received:
            if REQUESTS.search(type(request).__name__):
                self._overwrite(filter(None, [self._weights, self._weights.draft]))
                self.name(getattr(request, "weight_version", None))
            elif type(request).__name__.startswith("UpdateWeightVersion"):
                self.name(request.new_version)

    # -- the model

    def _load(self, method: str, load: Callable[..., Any], updater: Any, request: Any, *rest: Any, **more: Any) -> Any:
        updates, runners = None, []
        with ExitStack() as stack:
            with logged("preparing for a weight update"):
                self._before()
                runners = self._selected(updater, request)
                updates = [stack.enter_context(weights.update(runner.model)) for weights, runner in runners]
            if updates is None:
                self._weights.overwritten()
            self._has_loaded = False
            result = load(updater, request, *rest, **more)
            # An update also reports a failure if it has loaded everything, and then could not flush the cache.
            has_loaded = self._has_loaded or bool(getattr(result, "success", False))
            for update, (_, runner) in zip(updates or (), runners, strict=False):
                update.is_refused = not has_loaded
                if has_loaded and (path := getattr(request, "model_path", None)):
                    update.checkpoint = path, getattr(runner.model_config, "revision", None), None
                elif has_loaded and method.endswith("_tensor"):
                    update.is_hidden = getattr(request, "load_format", None) not in SEEN_FORMATS
        self._changed()
        return result

    def _selected(self, updater: Any, request: Any) -> list[tuple[identity.Weights, Any]]:
        """The weights that a request applies to, each with its model runner. The first draft stands for all."""
        found: dict[identity.Weights, Any] = {}
        for role, runner in updater._select_runners(getattr(request, "selector", "all")):
            if weights := self._weights if role == "target" else self._weights.draft:
                found.setdefault(weights, runner)
        return list(found.items())

    def _begin(self, begin: Callable[..., Any], updater: Any, request: Any, *rest: Any, **more: Any) -> Any:
        result = begin(updater, request, *rest, **more)
        if getattr(result, "success", True):
            self._session = [self._weights]
            with logged("beginning a weight update"):
                self._before()
                self._session = [weights for weights, _ in self._selected(updater, request)]
            for weights in self._session:
                weights.begin()
        return result

    def _end(self, end: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        result = end(*arguments, **more)
        session, self._session = self._session, []
        for weights in session:
            weights.end()
        self._overwrite(() if getattr(result, "success", True) else session)
        return result

    def _check(self, check: Callable[..., Any], updater: Any, request: Any, *rest: Any, **more: Any) -> Any:
        """SGLang's weight checker can fill the tensors with random numbers."""
        with logged("following the weight checker"):
            if request.action == "reset_tensors":
                self._overwrite(weights for weights, _ in self._selected(updater, request))
        return check(updater, request, *rest, **more)

    def _record_version(self, record: Callable[..., Any], scheduler: Any, new_version: Any, **more: Any) -> Any:
        """SGLang calls this after each update that has succeeded, and for ``/update_weight_version``."""
        self._has_loaded = True
        self.name(new_version)
        return record(scheduler, new_version, **more)

    def _overwrite(self, affected: Iterable[identity.Weights]) -> None:
        with logged("preparing for a weight update"):
            self._before()
        for weights in affected:
            weights.overwritten()
        self._changed()

    def _changed(self) -> None:
        with logged("checking transfers after a weight update"):
            self._after()

    # -- LoRA adapters

    def adapter(self, lora: Any) -> str:
        """The weights of the adapter with this ``LoRARef``, for a stamp."""
        if lora.lora_id not in self._adapters:
            identity.adapter(lora.lora_name, lora.lora_path, lora.lora_id)  # the prompt's digest needs it later
            self._adapters[lora.lora_id] = identity.adapter_weights(lora.lora_path)
        return self._adapters[lora.lora_id]

    def describe_adapters(self, manager: Any) -> None:
        """Describe the adapters of SGLang's ``LoRAManager`` that are new, and forget those that it has unloaded."""
        with logged("describing the LoRA adapters"):
            self._adapters = {name: self.adapter(lora) for name, lora in manager.lora_refs.items()}

    def _load_adapter(self, load: Callable[..., Any], manager: Any, *rest: Any, **more: Any) -> Any:
        result = load(manager, *rest, **more)
        self.describe_adapters(manager)
        return result

    def _load_adapter_tensors(
        self,
        load: Callable[..., Any],
        manager: Any,
        lora_ref: Any,
        tensors: Any,
        config_dict: Any,
        *rest: Any,
        **more: Any,
    ) -> Any:
        with logged("describing a LoRA adapter"):
            self._adapters[lora_ref.lora_id] = identity.adapter_weights("", tensors, config_dict)
        return self._load_adapter(load, manager, lora_ref, tensors, config_dict, *rest, **more)
