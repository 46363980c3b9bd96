"""Follows every way in which vLLM changes a worker's weights, for ``stamps.Weights``. No hook
reports any of them.

| vLLM | Is seen by |
|---|---|
| ``model.load_weights``: at the start (``plugin``), in ``reload_weights``, or from any other code | the tensors |
| ``start_weight_update``, ``update_weights``, ``finish_weight_update`` | the tensors, if the backend shows them all |
| any other ``collective_rpc`` | checksums of the parameters before and after it; a change makes them unknown |
| sleep at level 2 | its call; the weights are unknown until they are loaded again |
| a weight version | its call in the engine core |
| a LoRA adapter that is loaded, or loaded again | its files, if they are the same before and after that |
"""

from __future__ import annotations

import functools
import json
import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
from vllm.distributed import parallel_state
from vllm.logger import init_logger

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import plugin, releases
from kvpoll.engines.vllm.patches import FOLLOWED, PATCHES
from kvpoll.engines.weights import checkpoints, stamps, tensors
from kvpoll.runtime.pools.aux_row import Stamp

logger = init_logger("vllm.kvpoll")

SHOWING_BACKENDS: Final = ("nccl", "ipc")
"""The backends of ``--weight-transfer-config`` that pass every tensor, whole, to
``model.load_weights``.
"""

ADAPTER_FILES: Final = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")

WITHOUT_DEVICE: Final = ("checkpoint_prepare", "checkpoint_restore", "elastic_ep_execute")
"""Methods of the worker that keep the weights, and around which the device must not be used."""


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
    adapter: stamps.Adapter | None


class Updates:
    """The weights of the worker that is creating the connector. Creating it is a collective of all
    ranks.

    session: the weights that a weight transfer is updating. adapters: the loaded ones, by number.
    checksums: of the parameters before the current RPC, with the marks of that time.
    """

    def __init__(self, given: Mapping[str, Any], config: Any, worker: Any) -> None:
        self._config, self._worker = config, worker
        self.weights = self._weights_of(
            given, self._worker and self._worker.get_model(), config.model_config
        )
        if releases.has_draft_layers(config.speculative_config):
            draft = getattr(self._worker, "get_draft_model", lambda: None)()
            self.weights.draft = self._weights_of(
                given, draft, config.speculative_config.draft_model_config
            )
        self.session: stamps.Weights | None = None
        self.adapters: dict[int, stamps.Adapter] = {}
        self.checksums: list[tuple[int, Any]] | None = None
        self._is_asleep = False
        self._lora_manager: Any = getattr(
            getattr(self._worker, "model_runner", None), "lora_manager", None
        )
        if self._worker is None:
            logger.warning(
                "kvpoll has not found vLLM's worker, so it cannot follow updates of the weights"
            )
            return
        PATCHES.replace(self._worker, "Worker.kvpoll_updates", self)
        for name in (name for name in FOLLOWED if hasattr(self._worker, name)):
            PATCHES.around(self._worker, f"Worker.{name}", getattr(self, name))
        if self._lora_manager is not None:
            PATCHES.around(self._lora_manager, "WorkerLoRAManager.add_adapter", self._add_adapter)

    def _weights_of(
        self, given: Mapping[str, Any], model: Any, model_config: Any
    ) -> stamps.Weights:
        load, parallel = self._config.load_config, self._config.parallel_config
        if model is not None and not hasattr(model, "kvpoll_loaded") and not given.get("model"):
            logger.warning(
                "kvpoll has not seen vLLM load the weights; if VLLM_PLUGINS is set, "
                "add kvpoll to it"
            )
        loaded = plugin.watch(model, model_config)
        if model is not None and model_config is self._config.model_config:
            plugin.sample_parameters(model, model_config)
            loaded.join(parallel_state.get_tp_group())
            loaded.join(parallel_state.get_pp_group())
            # a rank that is added later would join alone
            is_elastic = getattr(parallel, "enable_elastic_ep", False)
            is_filtered = getattr(parallel, "enable_ep_weight_filter", False) and not is_elastic
            if is_filtered and parallel.enable_expert_parallel and model_config.is_moe:
                loaded.join(parallel_state.get_ep_group())
        files = model_config.model, model_config.revision, load.download_dir
        return stamps.Weights(given, loaded, files, str(load.load_format))

    # -- transfers

    def mark(self, adapter: Adapter | None) -> Mark:
        """Prefill: call this after a prompt's first forward pass, which loads its adapter."""
        return Mark(
            self.weights.mark, self._describe(adapter and adapter._replace(is_reloaded=False))
        )

    def stamp(self, begun: Mark, adapter: Adapter | None) -> Stamp:
        """Prefill: the stamp of a prompt whose last forward pass has just run."""
        now = self.mark(adapter)
        return self.weights.stamp(now.weights if now == begun else -1, now.adapter)

    def problem(self, stamp: bytes | None, adapter: Adapter | None) -> str | None:
        """Decode: why KV with this stamp must not be used now, or None."""
        return self.weights.problem(stamp, self._describe(adapter))

    def _describe(self, adapter: Adapter | None) -> stamps.Adapter | None:
        """An adapter that vLLM has yet to load is what its files hold now."""
        if adapter is None:
            return None
        is_loaded = (
            adapter.number in self.adapters and adapter.number in self._lora_manager.list_adapters()
        )
        is_current = is_loaded and not adapter.is_reloaded
        return self.adapters[adapter.number] if is_current else self._read_adapter(adapter.path)

    def _read_adapter(self, path: str) -> stamps.Adapter:
        """The file that vLLM would choose. The tensors that vLLM itself reads depend on the rank's
        experts.
        """
        try:
            folder = checkpoints.folder(path)
            file = next(each for name in ADAPTER_FILES if (each := folder / name).is_file())
            # opening it refreshes a network file system's cached attributes
            with file.open("rb") as opened:
                now = os.fstat(opened.fileno())
            revision = now.st_dev, now.st_ino, now.st_size, now.st_mtime_ns, now.st_ctime_ns
            config = (folder / "adapter_config.json").read_bytes()
            return _described_adapter(path, file, config, self._config.model_config.dtype, revision)
        except Exception:  # files that are missing or half written are vLLM's to report
            return stamps.Adapter()

    # -- the worker's methods; call: vLLM's own

    def reload_weights(self, call: Any, *arguments: Any, **more: Any) -> Any:
        with self.weights.update():
            result = call(*arguments, **more)
        self._end_session()
        return result

    def init_weight_transfer_engine(self, call: Any, *arguments: Any, **more: Any) -> Any:
        """Some backends plan by passing fake tensors to ``load_weights``."""
        with ExitStack() as stack:
            for weights, _ in self._models():
                stack.enter_context(weights.loaded.ignoring())
            return call(*arguments, **more)

    def start_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        return self._start(self.weights, functools.partial(call, *arguments, **more))

    def start_draft_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        return self._start(self.weights.draft, functools.partial(call, *arguments, **more))

    def _start(self, weights: stamps.Weights | None, call: Callable[[], Any]) -> Any:
        result = self.init_weight_transfer_engine(call)
        self._end_session()
        if weights is not None:
            self.session = weights
            weights.begin()
        return result

    def update_weights(self, call: Any, *arguments: Any, **more: Any) -> Any:
        """If this raises, the model is half loaded, so the session stays open until the next one or
        a reload.
        """
        if self.session is None:
            return call(*arguments, **more)
        with (
            self.session.update() as update,
            self.session.loaded.ignoring() if self._hides() else nullcontext(),
        ):
            update.is_hidden = self._hides()
            return call(*arguments, **more)

    def finish_weight_update(self, call: Any, *arguments: Any, **more: Any) -> Any:
        with (
            self.session.loaded.ignoring()
            if self.session is not None and self._hides()
            else nullcontext()
        ):
            result = call(*arguments, **more)
        self._end_session()
        return result

    def _hides(self) -> bool:
        # from 0.34 on
        has_plan = getattr(self._worker.weight_transfer_engine, "_plan_metadata", None) is not None
        return has_plan or self._config.weight_transfer_config.backend not in SHOWING_BACKENDS

    def _end_session(self) -> None:
        if self.session is not None:
            self.session.end()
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
        before = self._read_adapter(adapter.path) if is_read else None
        result = call(lora_request)
        if before is not None:
            loaded, after = self._lora_manager.list_adapters(), self._read_adapter(adapter.path)
            self.adapters = {
                number: each for number, each in self.adapters.items() if number in loaded
            }
            self.adapters[adapter.number] = (
                after if before == after or not before.digest else stamps.Adapter()
            )
        return result

    # -- any other code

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

    def named(self, version: str) -> None:
        """The operator has given a version to the weights."""
        self.weights.named(version)

    def _checksums(self) -> list[tuple[int, Any]] | None:
        if self._is_asleep:
            return None
        return [
            (weights.mark, [_checksum(each) for each in model.parameters()])
            for weights, model in self._models()
        ]

    def _models(self) -> list[tuple[stamps.Weights, Any]]:
        draft = (
            None
            if self.weights.draft is None
            else getattr(self._worker, "get_draft_model", lambda: None)()
        )
        found = [(self.weights, self._worker.get_model())]
        return (
            found
            if self.weights.draft is None or draft is None
            else [*found, (self.weights.draft, draft)]
        )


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

    PATCHES.around(core, "EngineCore.collective_rpc", collective_rpc)
    if hasattr(core, "set_weight_version"):
        PATCHES.around(core, "EngineCore.set_weight_version", set_weight_version)


@functools.lru_cache(256)
def _described_adapter(
    path: str, file: Path, config: bytes, dtype: Any, revision: Any
) -> stamps.Adapter:
    """Read an adapter's file once. revision: changes when the file does."""
    load_file = import_module("safetensors.torch").load_file
    found = (
        load_file(file)
        if file.suffix == ".safetensors"
        else torch.load(file, "cpu", weights_only=True)
    )
    samples = {name: tensors.sample(each, dtype) for name, each in found.items()}
    return stamps.Adapter.of(samples, json.loads(config), path)


def _in_worker(worker: Any, name: str, *arguments: str) -> None:
    with logged("following the weights"):
        if (updates := getattr(worker, "kvpoll_updates", None)) is not None:
            getattr(updates, name)(*arguments)


def _checksum(parameter: Any) -> tuple[Any, int | None]:
    """A sample, and the sum of all words, which also shows a change of a few values. Neither copies
    the tensor.
    """
    dense = parameter.data.permute(
        sorted(range(parameter.ndim), key=parameter.stride, reverse=True)
    )
    sample = tensors.sample(dense, dense.dtype).stored
    try:
        return sample, int(dense.view(-1).view(torch.int64).sum())
    except RuntimeError:  # its size is no multiple of a word, or it has no data
        return sample, None
