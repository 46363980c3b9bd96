"""A stand-in for a machine with several GPUs whose copies really finish late: the part of torch that kvpoll asks for them.

Its memory is CPU tensors. Inside ``cuda.stream`` a copy is only queued, as on a GPU: the device's thread carries it out
some milliseconds later, and until then the target holds what it held before. Only an event tells when that is.
As with CUDA, each thread starts on device 0, and whatever it does opens a context on its current device.
"""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
from torch.overrides import TorchFunctionMode

from kvpoll.runtime.pools.pool import KVPool, zeros
from kvpoll.runtime.transports.interface import Region

DELAY_S = 0.003


class OnDevice(torch.Tensor):
    """A CPU tensor that reports a GPU as its device."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @property
    def device(self):
        return torch.device("cuda", self.number)


class Device(TorchFunctionMode):
    """One GPU and its stream. threads: the names of those that queued copies."""

    def __init__(self, number):
        super().__init__()
        self.number, self.memory = number, []
        self.pinned_bytes, self.threads, self.running = 0, set(), threading.Event()
        self.running.set()
        self.worker = ThreadPoolExecutor(1, "late device")

    def holds(self, address):
        return any(0 <= address - each.data_ptr() < each.numel() for each in self.memory)

    def queue(self, copy):
        self.threads.add(threading.current_thread().name)
        self.worker.submit(lambda: (self.running.wait(), time.sleep(DELAY_S), copy()))

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if function in (torch.Tensor.copy_, torch.Tensor.index_copy_):
            self.queue(lambda: function(*args, **kwargs))
            return args[0]
        if function is torch.Tensor.index_select:
            source, _, index = args
            result = torch.full((len(index), *source.shape[1:]), 0xEE, dtype=source.dtype)
            self.queue(lambda: result.copy_(function(*args)))
            return result
        return function(*args, **kwargs)

    def close(self):
        self.running.set()
        self.worker.shutdown()


class Event:
    def __init__(self, machine):
        self.machine, self.reached = machine, None

    def record(self, stream):
        self.reached = stream.worker.submit(int)

    def query(self):
        self.machine.touch()
        return self.reached.done()

    def synchronize(self):
        self.machine.touch()
        if self.machine.waits:
            self.reached.result()


class Machine:
    """Stands in for ``cuda_device.torch_with_cuda()``.

    waits: False makes events lie, which a test of ordering must notice. contexts: (device, thread's name) of every use.
    """

    Tensor, uint8, device = torch.Tensor, torch.uint8, torch.device

    def __init__(self, count=3):
        self.devices, self.waits, self.contexts = [Device(number) for number in range(count)], True, set()
        self._local = threading.local()
        self.cuda = SimpleNamespace(
            current_device=self.current,
            set_device=self._set,
            device=self._on,
            stream=lambda stream: stream,
            Stream=lambda device: self.devices[device.index],
            Event=lambda blocking=False: Event(self),
        )

    def current(self):
        return getattr(self._local, "number", 0)

    def touch(self):
        self.contexts.add((self.current(), threading.current_thread().name))

    def _set(self, device):
        self._local.number = getattr(device, "index", device)

    @contextlib.contextmanager
    def _on(self, device):
        former = self.current()
        self._set(device)
        try:
            yield
        finally:
            self._set(former)

    def empty(self, nbytes, dtype, device, pin_memory=False):
        made = torch.zeros(nbytes, dtype=dtype)
        if not nbytes:
            return made
        self.touch()
        if pin_memory:
            self.devices[self.current()].pinned_bytes += nbytes
        else:
            self.devices[device.index].memory.append(made)
        return made

    def pool(self, layout, number):
        """A pool whose pages are on a device and whose aux rows are on the host, and the pages' bytes."""
        plain = torch.zeros(layout.kv_bytes, dtype=torch.uint8)
        self.devices[number].memory.append(plain)
        memory = plain.as_subclass(OnDevice)
        memory.number = number
        regions = [Region(memory.data_ptr(), layout.kv_bytes, "cuda", memory), zeros(layout.aux_bytes)]
        return KVPool(layout, regions), plain.numpy()

    def close(self):
        for device in self.devices:
            device.close()
