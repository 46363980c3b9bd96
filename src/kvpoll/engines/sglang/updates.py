"""Follows every way in which SGLang loads or changes weights, for ``stamps.Weights``.

``plugin`` has each model watched from its creation on. Updates go through the methods of one class
in the scheduler: from disk, from tensors, from a process group, over IPC and from a platform's
plugin. They are found by their names, so one that a later release adds is followed too. LoRA
adapters are described by the tensors that SGLang takes in.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from pkgutil import resolve_name
from typing import Any, Final

from kvpoll.engines import identity
from kvpoll.engines.containment import logged
from kvpoll.engines.sglang import hooks, releases
from kvpoll.engines.weights import stamps, tensors

LOADS: Final = re.compile(r"update_weights_from_\w+|plugin_weight_update")
"""The updater's methods that load weights."""

REQUESTS: Final = re.compile(r"UpdateWeights?From|WeightUpdateReq")
"""The names of the scheduler's inputs that change weights."""

SEEN_FORMATS: Final = (None, "flattened_bucket")
"""The formats of tensors that reach the model through ``load_weights`` alone."""

NO_VERSION: Final = "default"

_created: Final[list[tuple[bool, Any, tensors.Loaded]]] = []
"""Whether it is a draft, a weak reference and the record of each model of this process."""


def watch(model: Any, model_config: Any) -> None:
    """A model has been created, and is about to be loaded. Adapters of the command line follow
    before the backend.
    """
    loaded = tensors.Loaded.of(model, model_config.dtype, model_config.num_hidden_layers)
    _created.append((bool(model_config.is_draft_model), weakref.ref(model), loaded))
    if len(_created) == 1:
        hooks.install(
            {hooks.TAKE_ADAPTER_TENSOR: partial(_take_adapter_tensor, model_config.dtype)}
        )


def served(is_draft: bool) -> tuple[Any, tensors.Loaded]:
    """The model that is served, or None, and its record. The first draft stands for all.

    A loader may also create a model without memory, only to learn its shapes.
    """
    for is_a_draft, reference, loaded in _created:
        model = reference()
        if (
            is_a_draft == is_draft
            and model is not None
            and not all(each.is_meta for each in model.parameters())
        ):
            return model, loaded
    return None, tensors.Loaded()


def was_watched() -> bool:
    """Whether this process has created a model. The answer is the same on all ranks."""
    return bool(_created)


def _take_adapter_tensor(
    dtype: Any, take: Any, adapter: Any, name: str, tensor: Any, *rest: Any, **more: Any
) -> Any:
    vars(adapter).setdefault("kvpoll_samples", {})[name] = tensors.sample(tensor, dtype)
    return take(adapter, name, tensor, *rest, **more)


class Updates:
    """The hooks of one scheduler. before, after: called around everything that may change
    ``weights``.
    """

    def __init__(
        self, weights: stamps.Weights, before: Callable[[], None], after: Callable[[], None]
    ) -> None:
        self._weights, self._before, self._after = weights, before, after
        self._is_hooked = releases.has("updates")
        self._session: list[stamps.Weights] = []
        self._has_loaded = False
        self._adapters: dict[str, stamps.Adapter] = {}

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
            found |= dict.fromkeys((hooks.LOAD_LORA, hooks.LOAD_LORA_TENSORS), self._load_adapter)
        return found

    def name(self, version: str | None) -> None:
        """Take SGLang's weight version."""
        self._weights.named("" if version == NO_VERSION else version)

    def step(self, received: Iterable[Any]) -> None:
        """Where the updater cannot be hooked, each update in a step's input makes the weights
        unknown.
        """
        for request in () if self._is_hooked else received:
            if REQUESTS.search(type(request).__name__):
                self._overwrite(filter(None, [self._weights, self._weights.draft]))
                self.name(getattr(request, "weight_version", None))
            elif type(request).__name__.startswith("UpdateWeightVersion"):
                self.name(request.new_version)

    # -- the model

    def _load(
        self,
        method: str,
        load: Callable[..., Any],
        updater: Any,
        request: Any,
        *rest: Any,
        **more: Any,
    ) -> Any:
        updates = None
        with ExitStack() as stack:
            with logged("preparing for a weight update"):
                self._before()
                updates = [
                    stack.enter_context(weights.update())
                    for weights in self._selected(updater, request)
                ]
            if updates is None:
                self._weights.overwritten()
            self._has_loaded = False
            result = load(updater, request, *rest, **more)
            # An update also reports a failure if it has loaded everything, and then could not flush
            # the cache.
            has_loaded = self._has_loaded or bool(getattr(result, "success", False))
            is_hidden = (
                method.endswith("_tensor")
                and getattr(request, "load_format", None) not in SEEN_FORMATS
            )
            for update in updates or ():
                update.is_refused, update.is_hidden = not has_loaded, has_loaded and is_hidden
        self._changed()
        return result

    def _selected(self, updater: Any, request: Any) -> list[stamps.Weights]:
        """The weights that a request applies to."""
        roles = {
            role == "target"
            for role, _ in updater._select_runners(getattr(request, "selector", "all"))
        }
        return list(
            filter(
                None, [self._weights if is_target else self._weights.draft for is_target in roles]
            )
        )

    def _begin(
        self, begin: Callable[..., Any], updater: Any, request: Any, *rest: Any, **more: Any
    ) -> Any:
        result = begin(updater, request, *rest, **more)
        if getattr(result, "success", True):
            self._session = [self._weights]
            with logged("beginning a weight update"):
                self._before()
                self._session = self._selected(updater, request)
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

    def _check(
        self, check: Callable[..., Any], updater: Any, request: Any, *rest: Any, **more: Any
    ) -> Any:
        """SGLang's weight checker can fill the tensors with random numbers."""
        with logged("following the weight checker"):
            if request.action == "reset_tensors":
                self._overwrite(self._selected(updater, request))
        return check(updater, request, *rest, **more)

    def _record_version(
        self, record: Callable[..., Any], scheduler: Any, new_version: Any, **more: Any
    ) -> Any:
        """SGLang calls this after each update that has succeeded, and for
        ``/update_weight_version``.
        """
        self._has_loaded = True
        self.name(new_version)
        return record(scheduler, new_version, **more)

    def _overwrite(self, affected: Iterable[stamps.Weights]) -> None:
        with logged("preparing for a weight update"):
            self._before()
        for weights in affected:
            weights.overwritten()
        self._changed()

    def _changed(self) -> None:
        with logged("checking transfers after a weight update"):
            self._after()

    # -- LoRA adapters

    def adapter(self, lora: Any) -> stamps.Adapter:
        """The weights of the adapter with this ``LoRARef``, for a stamp."""
        return self._adapters.get(lora.lora_id, stamps.Adapter())

    def describe_adapters(self, manager: Any) -> None:
        """Describe the adapters of SGLang's ``LoRAManager`` that are new, and forget those that it
        has unloaded.
        """
        with logged("describing the LoRA adapters"):
            known, refs = self._adapters, manager.lora_refs
            self._adapters = {
                name: known.get(name) or _adapter(refs[name], manager.loras[name]) for name in refs
            }

    def _load_adapter(self, load: Callable[..., Any], manager: Any, *rest: Any, **more: Any) -> Any:
        result = load(manager, *rest, **more)
        self.describe_adapters(manager)
        return result


def _adapter(lora: Any, loaded: Any) -> stamps.Adapter:
    # the prompt's digest needs it later
    identity.adapter(lora.lora_name, lora.lora_path, lora.lora_id)
    return stamps.Adapter.of(
        getattr(loaded, "kvpoll_samples", {}), loaded.config.hf_config, loaded.config.path or ""
    )
