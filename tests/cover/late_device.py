"""A stand-in for a GPU whose copies really finish late, below kvpoll's own ``CudaDevice``.

Its memory is CPU tensors. Inside ``cuda.stream`` a copy is only queued, as on a GPU: the stream's thread carries it out
some milliseconds later, and until then the target holds what it held before. Only an event tells when that is.
"""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
from torch.overrides import TorchFunctionMode

from kvpoll.runtime.pools.pool import KVPool, zeros
from kvpoll.runtime.transports.cuda_device import CudaDevice
from kvpoll.runtime.transports.interface import Region

DELAY_S = 0.003


class Stream(TorchFunctionMode):
    def __init__(self, device):
        super().__init__()
        self.device = device

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if function in (torch.Tensor.copy_, torch.Tensor.index_copy_):
            self.device.queue(lambda: function(*args, **kwargs))
            return args[0]
        if function is torch.Tensor.index_select:
            source, _, index = args
            result = torch.full((len(index), *source.shape[1:]), 0xEE, dtype=source.dtype)
            self.device.queue(lambda: result.copy_(function(*args)))
            return result
        if kwargs.pop("pin_memory", False):
            self.device.pinned_bytes += args[0]
        return function(*args, **kwargs)


class LateDevice(CudaDevice):
    """waits: False makes events lie, which a test of ordering must notice. threads: the names of those that copied."""

    def __init__(self, waits=True):
        self.index, self.device, self.stream = 0, torch.device("cpu"), None
        self.pinned_bytes, self.threads, self.running = 0, set(), threading.Event()
        self.running.set()
        self._worker = ThreadPoolExecutor(1, "late device")

        def event(blocking):
            recorded = []
            return SimpleNamespace(
                record=lambda stream: recorded.append(self._worker.submit(int)),
                synchronize=lambda: waits and recorded[0].result(),
            )

        cuda = SimpleNamespace(device=contextlib.nullcontext, stream=lambda stream: Stream(self), Event=event)
        self.torch = SimpleNamespace(cuda=cuda, Tensor=torch.Tensor, empty=torch.empty, uint8=torch.uint8)

    def queue(self, copy):
        self.threads.add(threading.current_thread().name)
        self._worker.submit(lambda: (self.running.wait(), time.sleep(DELAY_S), copy()))

    def close(self):
        self.running.set()
        self._worker.shutdown()


def device_pool(layout):
    """A pool whose pages count as GPU memory and whose aux rows are on the host, and the pages' bytes."""
    memory = torch.zeros(layout.kv_bytes, dtype=torch.uint8)
    regions = [Region(memory.data_ptr(), layout.kv_bytes, "cuda", memory), zeros(layout.aux_bytes)]
    return KVPool(layout, regions), memory.numpy()
