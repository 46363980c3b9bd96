"""Follows every way in which vLLM changes a worker's weights. No hook reports any of them.

* ``model.load_weights``, at startup (``plugin``), in ``reload_weights`` or from any other code: the
  tensors are sampled.
* ``start_weight_update``, ``update_weights`` and ``finish_weight_update``: the tensors are sampled,
  if the backend passes them all to ``load_weights``.
* Any other ``collective_rpc``: the parameters' checksums are compared before and after it. A direct
  write on any rank makes the weights unknown.
* A thread or another process: ``extensions`` refuses the code that could start one, by default.
  With such code, and after such an RPC, transfers check a piece of each matrix, and all values in
  turn. All are checked at once when the prefix cache is reset, or the server resumes.
* Sleep at level 2: the weights are unknown until they are loaded again.
* A new weight version: the engine core passes it on to the workers.
* Loading a LoRA adapter: its files are sampled, and count if they stay the same during the load.
"""

from __future__ import annotations

import functools
import json
import os
import traceback
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import torch
from vllm.distributed import parallel_state
from vllm.logger import init_logger

from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import plugin, releases
from kvpoll.engines.vllm.patches import AFTER_WRITES, FOLLOWED, PATCHES
from kvpoll.engines.weights import checkpoints, direct_writes, extensions, plugins, stamps, tensors
from kvpoll.engines.weights.extensions import Extension
from kvpoll.runtime.pools.aux_row import Stamp
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig
    from vllm.lora.request import LoRARequest
    from vllm.lora.worker_manager import WorkerLoRAManager
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.worker.gpu_worker import Worker


logger = init_logger("vllm.kvpoll")

WHOLE_TENSOR_BACKENDS: Final = ("nccl", "ipc")
"""The backends of ``--weight-transfer-config`` that pass every tensor, whole, to
``model.load_weights``.
"""

ADAPTER_FILES: Final = ("adapter_model.safetensors", "adapter_model.bin", "adapter_model.pt")

WITHOUT_DEVICE: Final = ("checkpoint_prepare", "checkpoint_restore", "elastic_ep_execute")
"""Methods of the worker that keep the weights, and around which the device must not be used."""


class Adapter(NamedTuple):
    """Names a request's LoRA adapter. With ``is_reloaded``, vLLM reads its files for each use."""

    number: int
    path: str
    is_reloaded: bool

    @classmethod
    def of(cls, lora: LoRARequest) -> Adapter:
        """Describe vLLM's ``LoRARequest``."""
        path = str(Path(lora.lora_path).expanduser())
        return cls(
            number=lora.lora_int_id,
            path=path,
            is_reloaded=bool(getattr(lora, "load_inplace", False)),
        )


class Mark(NamedTuple):
    """Records the weights, by their count of changes, and the adapter that a pass has used."""

    weights: int
    adapter: stamps.Adapter | None


class Updates:
    """Follows a worker's weights. Creating it is a collective operation of all ranks.

    * session: the weights that a weight transfer is updating.
    * adapters: the loaded LoRA adapters, by their integer id.
    """

    def __init__(self, given: Mapping[str, Any], config: VllmConfig, worker: Worker) -> None:
        self._config = config
        self._worker = worker
        model = None if worker is None else worker.get_model()
        self.weights = self._weights_of(given, model, config.model_config)
        if releases.has_draft_layers(config.speculative_config):
            draft = getattr(self._worker, "get_draft_model", lambda: None)()
            self.weights.draft = self._weights_of(
                given, draft, config.speculative_config.draft_model_config
            )
        self.session: stamps.Weights | None = None
        self.adapters: dict[int, stamps.Adapter] = {}
        self._is_asleep = False
        model_runner = getattr(worker, "model_runner", None)
        self._lora_manager: WorkerLoRAManager = getattr(model_runner, "lora_manager", None)
        if self._worker is None:
            cannot_follow(given, "worker")
            return
        PATCHES.replace(self._worker, "Worker.kvpoll_updates", self)
        for name in FOLLOWED:
            if hasattr(self._worker, name):
                PATCHES.around(self._worker, f"Worker.{name}", getattr(self, name))
        if self._lora_manager is not None:
            PATCHES.around(self._lora_manager, "WorkerLoRAManager.add_adapter", self._add_adapter)
        found = plugin.extensions_of(worker, config)
        if model is not None and found:
            extensions.check(given, found)
            self.expect_direct_writes()

    def _weights_of(
        self, given: Mapping[str, Any], model: torch.nn.Module | None, model_config: ModelConfig
    ) -> stamps.Weights:
        load = self._config.load_config
        parallel = self._config.parallel_config
        if model is not None and not hasattr(model, "kvpoll_loaded") and not given.get("model"):
            logger.warning(
                "kvpoll has not seen vLLM load the weights; if VLLM_PLUGINS is set, "
                "add kvpoll to it"
            )
        if model_config is not self._config.model_config:
            draft = plugin.watch(model, model_config, share=None)
            return stamps.Weights(given, draft, load_format=str(load.load_format))
        loaded = plugin.watch(model, model_config)
        group = None
        if model is not None:
            group = parallel_state.get_tp_group()
            plugin.sample_parameters(model, model_config)
            loaded.join(group)
            loaded.join(parallel_state.get_pp_group())
            # A rank that is added later would join alone.
            is_elastic = getattr(parallel, "enable_elastic_ep", False)
            is_filtered = getattr(parallel, "enable_ep_weight_filter", False) and not is_elastic
            if is_filtered and parallel.enable_expert_parallel and model_config.is_moe:
                loaded.join(parallel_state.get_ep_group())
        # With a GGUF file, ``model`` has only the configuration, and perhaps other weights.
        path = model_config.model_weights or model_config.model
        files = path, model_config.revision, load.download_dir
        return stamps.Weights(given, loaded, files, str(load.load_format), group)

    # -- transfers

    def mark(self, adapter: Adapter | None) -> Mark:
        """Mark prefill's weights after a prompt's first forward pass, which loads its adapter."""
        if adapter is not None:
            # The pass has used the loaded adapter, whatever its files hold by now.
            adapter = adapter._replace(is_reloaded=False)
        return Mark(weights=self.weights.mark, adapter=self._describe(adapter))

    def stamp(self, begun: Mark, adapter: Adapter | None) -> Stamp:
        """Return prefill's stamp for a prompt whose last forward pass has just run."""
        now = self.mark(adapter)
        # No weights have the mark -1, so the stamp then reports an update during the request.
        mark = now.weights if now == begun else -1
        return self.weights.stamp(mark, now.adapter)

    def problem(self, stamp: bytes | None, adapter: Adapter | None) -> str | None:
        """Return why decode must not use KV with this stamp now, or None."""
        return self.weights.problem(stamp, self._describe(adapter))

    def _describe(self, adapter: Adapter | None) -> stamps.Adapter | None:
        """Describe an adapter as it is loaded, or by its files if vLLM has yet to load it."""
        if adapter is None:
            return None
        is_loaded = (
            adapter.number in self.adapters and adapter.number in self._lora_manager.list_adapters()
        )
        is_current = is_loaded and not adapter.is_reloaded
        return self.adapters[adapter.number] if is_current else self._read_adapter(adapter.path)

    def _read_adapter(self, path: str) -> stamps.Adapter:
        """Sample an adapter's file. The tensors that vLLM reads depend on the rank's experts."""
        try:
            folder = checkpoints.folder(path)
            file = next(folder / name for name in ADAPTER_FILES if (folder / name).is_file())
            # Opening it refreshes a network file system's cached attributes.
            with file.open("rb") as opened:
                now = os.fstat(opened.fileno())
            revision = now.st_dev, now.st_ino, now.st_size, now.st_mtime_ns, now.st_ctime_ns
            config = file_limits.SETTINGS.read(folder / "adapter_config.json")
            return _described_adapter(path, file, config, self._config.model_config.dtype, revision)
        except Exception:  # Files that are missing or half written are vLLM's to report.
            return stamps.Adapter()

    # -- Wrappers of the worker's methods. ``call`` is the original method.

    def reload_weights(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        with self.weights.update():
            result = call(*args, **kwargs)
        self._end_session()
        return result

    def init_weight_transfer_engine(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        """Run the call without sampling.

        Some backends plan by passing fake tensors to ``load_weights``.
        """
        with ExitStack() as stack:
            for weights in self._all_weights():
                stack.enter_context(weights.loaded.ignoring())
            return call(*args, **kwargs)

    def start_weight_update(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        return self._start(self.weights, functools.partial(call, *args, **kwargs))

    def start_draft_weight_update(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        return self._start(self.weights.draft, functools.partial(call, *args, **kwargs))

    def _start(self, weights: stamps.Weights | None, call: Callable[[], object]) -> object:
        if weights is not None:
            weights.stop_probe()  # The call takes the parameters' memory away.
        result = self.init_weight_transfer_engine(call)
        self._end_session()
        if weights is not None:
            self.session = weights
            weights.begin()
        return result

    def update_weights(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        """Follow one part of a weight transfer.

        If this raises, the model is half loaded, so the session stays open until the next one or a
        reload.
        """
        if self.session is None:
            return call(*args, **kwargs)
        with self.session.update() as update, self._ignoring_partial_tensors():
            update.is_hidden = self._may_bypass_loader()
            return call(*args, **kwargs)

    def finish_weight_update(
        self, call: Callable[..., object], *args: object, **kwargs: object
    ) -> object:
        with self._ignoring_partial_tensors():
            result = call(*args, **kwargs)
        self._end_session()
        return result

    def _ignoring_partial_tensors(self) -> AbstractContextManager[None]:
        if self.session is not None and self._may_bypass_loader():
            return self.session.loaded.ignoring()
        return nullcontext()

    def _may_bypass_loader(self) -> bool:
        """Return whether the backend may bypass ``load_weights``, or pass it parts of tensors."""
        # The NCCL backend can have a plan from 0.34 on.
        has_plan = getattr(self._worker.weight_transfer_engine, "_plan_metadata", None) is not None
        return has_plan or self._config.weight_transfer_config.backend not in WHOLE_TENSOR_BACKENDS

    def _end_session(self) -> None:
        if self.session is not None:
            self.session.end()
        self.session = None

    def sleep(self, call: Callable[..., object], *args: int, **kwargs: int) -> object:
        self._is_asleep = True
        level = args[0] if args else kwargs.get("level", 1)
        if level > 1:  # Level 1 offloads the weights, and level 2 discards them.
            for weights in self._all_weights():
                weights.discarded()
        return call(*args, **kwargs)

    def wake_up(
        self, call: Callable[..., object], *args: list[str] | None, **kwargs: list[str] | None
    ) -> object:
        result = call(*args, **kwargs)
        tags = args[0] if args else kwargs.get("tags")
        if tags is None or "weights" in tags:
            self._is_asleep = False
        return result

    def _add_adapter(self, call: Callable[..., object], lora_request: LoRARequest) -> object:
        adapter = Adapter.of(lora_request)
        is_read = adapter.is_reloaded or adapter.number not in self._lora_manager.list_adapters()
        before = self._read_adapter(adapter.path) if is_read else None
        result = call(lora_request)
        if before is not None:
            loaded = self._lora_manager.list_adapters()
            after = self._read_adapter(adapter.path)
            self.adapters = {
                number: known for number, known in self.adapters.items() if number in loaded
            }
            # If the files have changed meanwhile, vLLM may have read either version.
            has_changed = bool(before.digest) and before != after
            self.adapters[adapter.number] = stamps.Adapter() if has_changed else after
        return result

    # -- any other code

    def before_rpc(self) -> None:
        """Take checksums, because unknown code is about to run in the worker."""
        self.weights.stop_probe()
        if not self._is_asleep:
            dtype = self._config.model_config.dtype
            self.weights.loaded.audit = direct_writes.Audit(self._worker.get_model(), dtype)

    def after_rpc(self) -> bool:
        """Return whether the RPC has written parameters directly."""
        audit = self.weights.loaded.audit
        self.weights.loaded.audit = None
        self.expect_direct_writes()  # It may have started a thread, or shared the memory.
        if audit is None:
            return False
        audit.close()
        return not self._is_asleep and audit.has_found_write()

    def overwritten(self) -> None:
        """Mark the weights as unknown, because ``after_rpc`` has found a write on some rank."""
        self.weights.overwritten()
        self.weights.restart_probe()

    def expect_direct_writes(self) -> None:
        """Accept the present values, and look for writes from now on."""
        model = self._worker.get_model()
        if self.weights.probe is not None:
            self.weights.restart_probe()
        elif model is not None:
            self.weights.probe = direct_writes.Probe(
                model,
                self.weights.loaded,
                is_resident=lambda: not self._is_asleep,
                moves_experts=self._config.parallel_config.enable_eplb,
            )

    def look_for_writes(self) -> None:
        """Compare every value, if the worker runs code of the operator's."""
        self.weights.look_for_writes()

    def named(self, version: str) -> None:
        """Record the version that the operator has given to the weights."""
        self.weights.named(version)

    def _all_weights(self) -> list[stamps.Weights]:
        return [self.weights] if self.weights.draft is None else [self.weights, self.weights.draft]


def _sends_code(
    method: object,
    timeout: float | None = None,
    args: Iterable[object] = (),
    kwargs: Mapping[str, object] | None = None,
    *further: object,
    **by_name: object,
) -> bool:
    """Return whether an RPC with these arguments takes a function of the operator's to the workers.

    A method in bytes is a pickled function.
    """
    sent = [method, *args, *(kwargs or {}).values(), *further, *by_name.values()]
    has_function = any(callable(each) and not plugin.is_of_vllm(each) for each in sent)
    return has_function or isinstance(method, bytes)


def _is_in_operators_process() -> bool:
    """Return whether the engine core is being created in a program, which can reach the model."""
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
    return any(type(caller).__name__ == "InprocClient" for caller in callers)


def cannot_follow(given: Mapping[str, Any], missing: str) -> None:
    """Raise BadInput, because this object of vLLM, which updates the weights, was not found.

    An engine without a model has neither, so it may run with a label or without the check.
    """
    problem = f"kvpoll has not found vLLM's {missing}, so it cannot follow updates of the weights"
    if not given.get("model") and "weights" not in given.get("skip_checks", ()):
        raise BadInput(
            f"{problem}; install a tested release of vLLM, or, if the weights never change, "
            "set the option model to the same label on both servers"
        )
    logger.warning("%s", problem)


def follow_engine_core(core: EngineCore, given: Mapping[str, Any]) -> None:
    """Tell the workers about the calls of vLLM's ``EngineCore`` that concern their weights.

    Call it while the core is being created. Raises BadInput.
    """

    def call_workers(name: str, *arguments: object) -> list[Any]:
        with logged("following the weights"):
            return list(core.model_executor.collective_rpc(_in_worker, args=(name, *arguments)))
        return []

    def collective_rpc(
        call: Callable[..., object], method: object, *args: Any, **kwargs: Any
    ) -> object:
        if method in FOLLOWED or method in WITHOUT_DEVICE or plugins.only_reads(method):
            return call(method, *args, **kwargs)
        if _sends_code(method, *args, **kwargs):
            extensions.check(given, [Extension("a function in collective_rpc or apply_model")])
        call_workers("before_rpc")
        try:
            return call(method, *args, **kwargs)
        finally:
            # A decode rank gets the stamp of one prefill rank, whose own share may be unchanged.
            if any(call_workers("after_rpc")):
                call_workers("overwritten")

    def set_weight_version(
        call: Callable[..., object], weight_version: str, *args: object, **kwargs: object
    ) -> object:
        call_workers("named", weight_version)
        return call(weight_version, *args, **kwargs)

    def look_for_writes(call: Callable[..., object], *args: object, **kwargs: object) -> object:
        call_workers("look_for_writes")
        return call(*args, **kwargs)

    if _is_in_operators_process():
        extensions.check(given, [Extension("a program that runs the engine in its own process")])
        call_workers("expect_direct_writes")
    PATCHES.around(core, "EngineCore.collective_rpc", collective_rpc)
    for name in AFTER_WRITES:
        PATCHES.around(core, f"EngineCore.{name}", look_for_writes)
    if hasattr(core, "set_weight_version"):
        PATCHES.around(core, "EngineCore.set_weight_version", set_weight_version)


@functools.lru_cache(256)
def _described_adapter(
    path: str, file: Path, config: bytes, dtype: torch.dtype, revision: object
) -> stamps.Adapter:
    """Read an adapter's file once. revision: changes when the file does."""
    load_file = import_module("safetensors.torch").load_file
    found = (
        load_file(file)
        if file.suffix == ".safetensors"
        else torch.load(file, "cpu", weights_only=True)
    )
    samples = {name: tensors.sample(tensor, dtype) for name, tensor in found.items()}
    return stamps.Adapter.of(samples, json.loads(config), path)


def _in_worker(worker: Worker, name: str, *arguments: object) -> object:
    with logged("following the weights"):
        updates = getattr(worker, "kvpoll_updates", None)
        if updates is not None:
            return getattr(updates, name)(*arguments)
    return None
