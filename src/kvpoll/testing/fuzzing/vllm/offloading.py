"""Replaces the GPU's copy streams under vLLM's OffloadingConnector. The connector and its cache policy stay real."""

from __future__ import annotations

from typing import Any, Final

from vllm.distributed.kv_transfer.kv_connector.v1.offloading import worker
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from kvpoll.testing.fuzzing.virtual.kernel import running

COPY_S: Final = 0.015


class Copier(OffloadingWorker):
    """A copy happens after ``COPY_S``, or when somebody waits for it."""

    def __init__(self, spec: Any, caches: Any) -> None:
        self._chunk_blocks, self._groups = spec.blocks_per_chunk, caches.group_data_refs
        self._pages = [each.tensor.numpy() for each in caches.tensors]
        self._stored: dict[tuple[int, int, int], Any] = {}
        self._open: dict[int, tuple[Any, Any, bool]] = {}
        self._done: list[Any] = []

    def submit_store(self, job_id: int, device: Any, host: Any, is_store: bool = True) -> bool:
        self._open[job_id] = device, host, is_store
        running.kernel.later(COPY_S, lambda: self.wait({job_id}))
        return True

    def submit_load(self, job_id: int, host: Any, device: Any, **_: Any) -> bool:
        return self.submit_store(job_id, device, host, is_store=False)

    def get_finished(self) -> list[Any]:
        done, self._done = self._done, []
        return done

    def wait(self, job_ids: set[int]) -> None:
        for number in sorted(self._open.keys() & job_ids):
            self._copy(*self._open.pop(number))
            self._done.append(TransferResult(number, True))

    make_compute_wait = wait

    def _copy(self, device: Any, host: Any, is_store: bool) -> None:
        blocks, chunks, chunk = iter(device.block_ids), iter(host.block_ids), 0
        for layers, first, count in zip(self._groups, device.block_indices, device.group_sizes, strict=True):
            for index in range(first, first + count):
                block, place = next(blocks), index % self._chunk_blocks
                chunk = next(chunks) if index == first or not place else chunk
                for layer in layers:
                    page = self._pages[layer.tensor_idx][block, : layer.page_size_bytes]
                    if is_store:
                        self._stored[chunk, place, layer.tensor_idx] = page.copy()
                    else:
                        page[:] = self._stored.get((chunk, place, layer.tensor_idx), 0)


def install() -> None:
    """Call this before a connector is created."""
    CPUOffloadingSpec.get_worker = lambda spec, caches: Copier(spec, caches)
    vars(worker)["resolve_device_pointers"] = lambda blocks, caches: blocks  # newer releases pass addresses
