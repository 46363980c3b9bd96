"""Runs the engines' host caches on a CPU. Only streams, events and the copy kernel are replaced.

A copy is complete when its call returns, so races with a running copy do not show. Each copy is
logged.
"""

import contextlib
import ctypes
from importlib.util import find_spec
from types import SimpleNamespace

STORED, LOADED = "host cache: stored", "host cache: loaded"


class Finished:
    """A stream or an event of a device that has no work left."""

    def __init__(self, *_, **__):
        self.record = self.synchronize = self.wait = self.wait_event = self.wait_stream = (
            lambda *_, **__: None
        )
        self.query, self.elapsed_time = lambda: True, lambda other: 1.0


def log_calls(owner, name, line):
    call = getattr(owner, name)
    setattr(
        owner, name, lambda *arguments, **more: print(line, flush=True) or call(*arguments, **more)
    )


def install_sglang():
    import torch
    from sglang.srt.mem_cache import l2_transfer
    from sglang.srt.mem_cache.pool_host import common, mha

    from kvpoll.harness.servers.cpu_kernels import ignore_pinning

    def copy(src_layers, dst_layers, src_indices, dst_indices, page_size):
        for source, target in zip(src_layers, dst_layers, strict=True):
            target[dst_indices] = source[src_indices]

    ignore_pinning()
    mha.transfer_kv_direct, common._cuda_host_register, torch.cpu.Event = (
        copy,
        lambda *_: None,
        Finished,
    )
    log_calls(l2_transfer.L2TransferEngine, "submit_device_to_host", STORED)
    log_calls(l2_transfer.L2TransferEngine, "submit_host_to_device", LOADED)


def install_vllm():
    if find_spec("vllm.v1.kv_offload.cpu.platforms"):
        worker = _install_vllm_runtime()
    else:
        worker = _replace_vllm_kernel()
    log_calls(worker, "submit_store", STORED)
    log_calls(worker, "submit_load", LOADED)


def _copy(sources, targets, sizes, **_):
    for target, source, size in zip(
        targets.tolist(), sources.tolist(), sizes.tolist(), strict=True
    ):
        ctypes.memmove(target, source, size)


class _ImmediateCopies:
    """Stands in for vLLM's ``CopyStream``."""

    def submit(self, batch, num_ops):
        _copy(batch.src_ptrs[:num_ops], batch.dst_ptrs[:num_ops], batch.sizes[:num_ops])

    def done(self):
        return True

    def elapsed_seconds(self):
        return 1.0

    def synchronize(self, *_):
        """No-op: nothing is ever in flight."""

    wait_for = wait_for_compute = make_compute_wait = abort = synchronize


def _install_vllm_runtime():
    """Give vLLM 0.36 a ``DeviceRuntime`` for the CPU. Returns the class of its worker."""
    import numpy as np
    from vllm.v1.kv_offload.cpu import spec, worker
    from vllm.v1.kv_offload.cpu.engines.base import CopyBatch, CopyEngine
    from vllm.v1.kv_offload.cpu.platforms.base import DeviceRuntime, RuntimeCapabilities

    class Engine(CopyEngine):
        def __init__(self, device_to_cpu):
            self.device_to_cpu = device_to_cpu

        def new_stream(self):
            return _ImmediateCopies()

        def new_batch(self, num_ops):
            return CopyBatch(*np.zeros((3, num_ops), np.uint64))

    class Runtime(DeviceRuntime):
        capabilities = RuntimeCapabilities(cpu_offload=True)

        def create_copy_engine(self, *, device_to_cpu, **_):
            return Engine(device_to_cpu)

    spec.get_device_runtime = Runtime
    return worker.CPUOffloadingWorker


def _replace_vllm_kernel():
    """Patch the GPU's worker of vLLM 0.32. Returns its class."""
    import torch
    from vllm.v1.kv_offload.cpu import gpu_worker, spec

    def make_worker(self, caches):
        torch.Tensor.is_cuda = True  # the handlers assert it
        try:
            return self.create_worker(caches)
        finally:
            del torch.Tensor.is_cuda

    streams = {"Stream": Finished, "current_stream": Finished, "stream": contextlib.nullcontext}
    gpu_worker.current_platform = SimpleNamespace(is_xpu=bool, **streams)
    gpu_worker.torch = SimpleNamespace(**vars(torch) | {"Event": Finished})
    gpu_worker._select_swap_blocks_fn, spec.CPUOffloadingSpec.get_worker = (
        lambda *_, **__: _copy,
        make_worker,
    )
    return gpu_worker.CPUOffloadingWorker
