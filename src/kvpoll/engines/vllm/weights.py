"""Follows every way in which vLLM changes a worker's weights, for ``identity.Weights``. No hook reports any of them.

| vLLM | Is seen by |
|---|---|
| ``reload_weights`` | the files that it has read, or the tensors that it was given |
| ``start_weight_update``, ``update_weights``, ``finish_weight_update`` | the tensors, if the backend shows them all |
| ``model.load_weights`` from any other code, such as a worker extension | the tensors |
| any other ``collective_rpc`` | checksums of the parameters before and after it; a change makes them unknown |
| sleep at level 2 | its call; the weights are unknown until they are loaded again |
| a weight version | its call in the engine core |
| a LoRA adapter that is loaded, or loaded again | its files at that time |
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakSet

import torch
from vllm.logger import init_logger

from kvpoll.engines import checkpoints, identity
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases
from kvpoll.runtime.pools.aux_row import Stamp

logger = init_logger("vllm.kvpoll")

SHOWING_BACKENDS: Final = ("nccl", "ipc")
"""The backends of ``--weight-transfer-config`` that pass every tensor, whole, to ``model.load_weights``."""

WITHOUT_DEVICE: Final = ("checkpoint_prepare", "checkpoint_restore", "elastic_ep_execute")
"""Methods of the worker that keep the weights, and around which the device must not be used."""

FOLLOWED: Final = (
    "reload_weights", "init_weight_transfer_engine", "start_weight_update", "start_draft_weight_update",
    "update_weights", "finish_weight_update", "sleep", "wake_up",
)  # fmt: skip
"""Methods of the worker, each of which runs through the method of ``Updates`` with its name."""


class Adapter(NamedTuple):
    """A request's LoRA adapter. is_reloaded: vLLM reads its files for each use."""

    number: int
    path: str
    is_reloaded: bool

    @classmethod
    def of(cls, lora: Any) -> Adapter:
        """From vLLM's ``LoRARequest``."""
        path = str(Path(lora.lora_path).expanduser())
        return cls(lora.lora_int_id, path, bool(getattr(lora, "load_inplace", False)))


class Mark(NamedTuple):
    """The weights and the adapter with which a prompt's computation has begun."""

    weights: int
    adapter: str | None


class Updates:
    """The weights of the worker that is creating the connector. Raises BadInput if they cannot be identified.

    session: the weights that a weight transfer is updating. adapters: the loaded ones, by number. checksums: of the
    parameters before the current RPC, with the marks of that time.
    """

    def __init__(self, given: Mapping[str, Any], config: Any) -> None:
        self._config, load = config, config.load_config
        self.weights = identity.Weights(given, *self._files(config.model_config), str(load.load_format))
        if releases.has_draft_layers(config.speculative_config):
            files = self._files(config.speculative_config.draft_model_config)
            self.weights.draft = identity.Weights(given, *files, str(load.load_format), is_draft=True)
        self.session: tuple[identity.Weights, Any] | None = None
        self.adapters: dict[int, str] = {}
        self.checksums: list[tuple[int, Any]] | None = None
        self._followed: list[identity.Weights | None] = []
        self._wrapped: WeakSet[Any] = WeakSet()
        self._is_asleep = False
        self._worker = releases.caller_with("get_model", "initialize_from_config")
        self._lora_manager: Any = getattr(getattr(self._worker, "model_runner", None), "lora_manager", None)
        if self._worker is None:
            logger.warning("kvpoll has not found vLLM's worker, so it cannot follow updates of the weights")
            return
        self._worker.kvpoll_updates = self
        for name in (name for name in FOLLOWED if hasattr(self._worker, name)):
            around(self._worker, name, getattr(self, name))
        if self._lora_manager is not None:
            around(self._lora_manager, "add_adapter", self._add_adapter)
        self._follow_models()

    # -- transfers

    def mark(self, adapter: Adapter | None) -> Mark:
        """Prefill: call this after a prompt's first forward pass, which loads its adapter."""
        return Mark(self.weights.mark, self._describe(adapter))

    def stamp(self, begun: Mark, adapter: Adapter | None) -> Stamp:
        """Prefill: the stamp of a prompt whose last forward pass has just run."""
        now = self.mark(adapter)
        return self.weights.stamp(now.weights if now == begun else -1, now.adapter)

    def problem(self, stamp: bytes | None, adapter: Adapter | None) -> str | None:
        """Decode: why KV with this stamp must not be used now, or None."""
        return self.weights.problem(stamp, self._describe(adapter))

    def _describe(self, adapter: Adapter | None) -> str | None:
        if adapter is None:
            return None
        is_loaded = adapter.number in self.adapters and adapter.number in self._lora_manager.list_adapters()
        is_current = is_loaded and not adapter.is_reloaded
        return self.adapters[adapter.number] if is_current else identity.adapter_weights(adapter.path)

    # -- the worker's methods; call: vLLM's own

    def reload_weights(self, call: Any, *arguments: Any, **more: Any) -> Any:
        with self._update(self.weights, self._worker.get_model()) as update:
            result = call(*arguments, **more)
            if (arguments[0] if arguments else more.get("weights_iterator")) is None:
                update.checkpoint = self._files(self._config.model_config)
        self._end_session()
        return result

    def init_weight_transfer_engine(self, call: Any, *arguments: Any, **more: Any) -> Any:
        """Some backends plan by passing fake tensors to ``load_weights``."""
        with self._following():
            return call(*arguments, **more)

    def start_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        return self._start(self.weights, self._worker.get_model(), functools.partial(call, *arguments, **more))

    def start_draft_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        if self.weights.draft is None:
            return call(*arguments, **more)
        return self._start(self.weights.draft, self._draft_model(), functools.partial(call, *arguments, **more))

    def _start(self, weights: identity.Weights, model: Any, call: Callable[[], Any]) -> Any:
        with self._following():
            result = call()
        self._end_session()
        self.session = weights, model
        weights.begin()
        return result

    def update_weights(self, call: Any, *arguments: Any, **more: Any) -> Any:
        """If this raises, the model is half loaded, so the session stays open until the next one or a reload."""
        if self.session is None:
            return call(*arguments, **more)
        weights, model = self.session
        has_plan = getattr(self._worker.weight_transfer_engine, "_plan_metadata", None) is not None  # from 0.36 on
        is_shown = self._config.weight_transfer_config.backend in SHOWING_BACKENDS and not has_plan
        with self._update(weights, model if is_shown else None) as update:
            update.is_hidden = not is_shown
            return call(*arguments, **more)

    def finish_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        with self._following():
            result = call(*arguments, **more)
        self._end_session()
        return result

    def _end_session(self) -> None:
        if self.session is not None:
            self.session[0].end()
        self.session = None

    def sleep(self, call: Any, *arguments: Any, **more: Any) -> Any:
        self._is_asleep = True
        if (arguments[0] if arguments else more.get("level", 1)) > 1:
            for weights, _ in self._models():
                weights.overwritten()
        return call(*arguments, **more)

    def wake_up(self, call: Any, *arguments: Any, **more: Any) -> Any:
        result, tags = call(*arguments, **more), arguments[0] if arguments else more.get("tags")
        self._is_asleep &= tags is not None and "weights" not in tags
        return result

    def _add_adapter(self, call: Any, lora_request: Any) -> Any:
        adapter = Adapter.of(lora_request)
        is_read = adapter.is_reloaded or adapter.number not in self._lora_manager.list_adapters()
        result = call(lora_request)
        if is_read:
            loaded = self._lora_manager.list_adapters() - {adapter.number}
            self.adapters = {number: each for number, each in self.adapters.items() if number in loaded}
            with logged("describing a LoRA adapter"):
                self.adapters[adapter.number] = identity.adapter_weights(adapter.path)
        return result

    # -- any other code

    def _follow_models(self) -> None:
        for weights, model in self._models():
            if hasattr(model, "load_weights") and model not in self._wrapped:
                self._wrapped.add(model)
                around(model, "load_weights", functools.partial(self._load_weights, weights, model))

    def _load_weights(self, weights: identity.Weights, model: Any, call: Any, *arguments: Any, **more: Any) -> Any:
        if weights in self._followed or None in self._followed:
            return call(*arguments, **more)
        with self._update(weights, model) as update:
            update.is_refused = True  # a call without tensors changes nothing
            return model.load_weights(*arguments, **more)

    def before_rpc(self) -> None:
        """Unknown code is about to run in the worker."""
        self.checksums = self._checksums()

    def after_rpc(self) -> None:
        """Weights that it has changed, without loading a tensor, are unknown from now on."""
        before, self.checksums = self.checksums, None
        if before is not None and (after := self._checksums()) is not None:
            for (weights, _), old, new in zip(self._models(), before, after, strict=False):
                if old[0] == new[0] and old[1] != new[1]:
                    weights.overwritten()
        self._follow_models()

    def named(self, version: str) -> None:
        """The operator has given a version to the weights."""
        self.weights.named(version)

    def _checksums(self) -> list[tuple[int, Any]] | None:
        if self._is_asleep:
            return None
        return [(weights.mark, [_checksum(each) for each in model.parameters()]) for weights, model in self._models()]

    def _models(self) -> list[tuple[identity.Weights, Any]]:
        draft = None if self.weights.draft is None else self._draft_model()
        found = [(self.weights, self._worker.get_model())]
        return found if self.weights.draft is None or draft is None else [*found, (self.weights.draft, draft)]

    def _draft_model(self) -> Any:
        return getattr(self._worker, "get_draft_model", lambda: None)()

    def _files(self, model_config: Any) -> tuple[str, str | None, str | None]:
        return model_config.model, model_config.revision, self._config.load_config.download_dir

    @contextmanager
    def _update(self, weights: identity.Weights, model: Any) -> Iterator[identity.Update]:
        with self._following(weights), weights.update(model) as update:
            yield update

    @contextmanager
    def _following(self, weights: identity.Weights | None = None) -> Iterator[None]:
        """The calls of ``load_weights`` in this block are accounted for: those for these weights, or for any."""
        self._followed.append(weights)
        try:
            yield
        finally:
            self._followed.pop()


def follow_engine_core(core: Any) -> None:
    """Tell the workers about the RPCs and the weight versions that reach vLLM's ``EngineCore``."""

    def tell(name: str, *arguments: str) -> None:
        with logged("following the weights"):
            core.model_executor.collective_rpc(_in_worker, args=(name, *arguments))

    def collective_rpc(call: Any, method: Any, *arguments: Any, **more: Any) -> Any:
        if method in FOLLOWED or method in WITHOUT_DEVICE:
            return call(method, *arguments, **more)
        tell("before_rpc")
        try:
            return call(method, *arguments, **more)
        finally:
            tell("after_rpc")

    def set_weight_version(call: Any, weight_version: str) -> Any:
        tell("named", weight_version)
        return call(weight_version)

    around(core, "collective_rpc", collective_rpc)
    if hasattr(core, "set_weight_version"):
        around(core, "set_weight_version", set_weight_version)


def around(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Have one object's method run as ``wrapper(method, *arguments)``."""
    method = getattr(owner, name)
    setattr(owner, name, functools.wraps(method)(lambda *arguments, **more: wrapper(method, *arguments, **more)))


def _in_worker(worker: Any, name: str, *arguments: str) -> None:
    with logged("following the weights"):
        if (updates := getattr(worker, "kvpoll_updates", None)) is not None:
            getattr(updates, name)(*arguments)


def _checksum(parameter: Any) -> tuple[Any, int | None]:
    """A sample, and the sum of all words, which also shows a change of a few values. Neither copies the tensor."""
    dense = parameter.data.permute(sorted(range(parameter.ndim), key=parameter.stride, reverse=True))
    try:
        return checkpoints.of_tensor(dense), int(dense.view(-1).view(torch.int64).sum())
    except RuntimeError:  # its size is no multiple of a word, or it has no data
        return checkpoints.of_tensor(dense), None
