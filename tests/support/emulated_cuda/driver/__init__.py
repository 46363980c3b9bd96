"""A mock CUDA driver, on which the CUDA code of the real NIXL and Mooncake runs.

It lies under the emulator, and works between processes.

``make test-cuda`` builds it and unpacks both libraries into one folder, which it names in
``KVPOLL_MOCK_CUDA``. The mock shows what the libraries ask of a driver. What it answers is from
CUDA's documentation, not from a GPU.
"""

import ctypes
import os
import sys
import weakref
from pathlib import Path

FOLDER = os.environ.get("KVPOLL_MOCK_CUDA")
LIBRARIES = ("libcuda.so.1", "libcudart.so.12", "libcudart.so.13", "libnvidia-ml.so.1")


class State(ctypes.Structure):
    """The driver's settings and counters.

    * node, rack: where this process is. Rack 0 has no NVLink between nodes.
    * allocates_fabric: new tensors can be exported to the rack, and not by CUDA IPC.
    * copies_left: the GPU stops after this many copies between processes; -1 for never.
    * failing_copy: the one with this number, from now, cannot be queued.
    * imports, imported_bytes: how often memory of other processes was mapped, and how much is held
      now.
    * peer_bytes, queued: the bytes that were copied between processes, and how many copies wait.
    * calls_without_context, device_waits: how many there were.
    """

    _settings = ("node", "rack", "allocates_fabric", "copies_left", "failing_copy")
    _counters = (
        "imports",
        "imported_bytes",
        "peer_bytes",
        "queued",
        "calls_without_context",
        "device_waits",
    )
    _fields_ = tuple((name, ctypes.c_long) for name in (*_settings, *_counters))


def choose_libraries():
    """Make the libraries importable. ``MOCK_NIXL`` may ask for the "oldest" or "previous" NIXL."""
    sys.path.insert(0, FOLDER)
    release = os.environ.get("MOCK_NIXL", "newest")
    if release != "newest":
        folder = Path(FOLDER, release)
        assert folder.is_dir(), f"make test-cuda unpacks {folder}"
        sys.path.insert(0, str(folder))


def install(**settings):
    """Put the emulator on the driver, and return the driver's ``State`` with these settings.

    Call this before NIXL or Mooncake is imported.
    """
    import torch

    from support.emulated_cuda import memory, streams, torch_api

    torch_api.install()
    choose_libraries()
    # UCX patches the machine code of the real driver to see allocations.
    os.environ.update(UCX_MEM_CUDA_HOOK_MODE="none", UCX_MEMTYPE_CACHE="n")
    driver, *_ = (ctypes.CDLL(Path(FOLDER, name), ctypes.RTLD_GLOBAL) for name in LIBRARIES)
    state = State.in_dll(driver, "mock_state")
    synchronize = torch.cuda.synchronize
    for name, value in settings.items():
        setattr(state, name, value)

    def allocate(allocation):
        start = ctypes.c_void_p(allocation.address)
        nbytes = ctypes.c_size_t(allocation.half)
        status = driver.mock_allocate(start, nbytes, allocation.index, state.allocates_fabric)
        assert status == 0
        weakref.finalize(allocation, driver.cuMemUnmap, start).atexit = False

    memory.on_allocation = allocate
    streams.on_selection = lambda index: driver.cuCtxSetCurrent(ctypes.c_long(index + 1))
    torch.cuda.synchronize = lambda device=None: driver.cuCtxSynchronize() or synchronize(device)
    return state
