"""Importing this puts the test processes of ``kvpoll doctor --hosts`` on the mock CUDA driver.

They become nodes of one rack. This module adds what the mock lacks: a stand-in for vLLM's allocator
of fabric memory, copies that take time, and a GPU's free memory, less what decode has mapped.
"""

import os
import sys
import threading
import time
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import torch

from kvpoll.harness.qualification.rank import Rank
from support.emulated_cuda import driver

NODE = int(os.environ["MOCK_NODE"])
STATE = driver.install(node=NODE, rack=1)
VARIABLES = dict(os.environ)
FABRIC = 8
GPU_BYTES = 1 << 36


class ExtensibleTensor:
    """Stands in for vLLM's allocator of memory that can be exported to the rack."""

    def __init__(self, max_num_bytes, device, export_handle_types):
        self.device = device
        self.is_fabric = export_handle_types == FABRIC

    def resize_per_segment_(self, nbytes):
        STATE.allocates_fabric = self.is_fabric
        self.tensor = torch.empty(nbytes, dtype=torch.uint8, device=self.device)
        STATE.allocates_fabric = False

    def full_view(self):
        return self.tensor


def pace(role):
    """Allow a few copies at a time, and publish how much of the other node's memory is mapped."""
    with Path(f"mapped-by-{role}").open("wb", buffering=0) as file:
        while True:
            STATE.copies_left = 8
            os.pwrite(file.fileno(), b"%20d" % STATE.imported_bytes, 0)
            time.sleep(0.005)


def start(rank, report, setup, *arguments, construct=Rank.__init__):
    """Replace ``Rank.__init__``: restore the driver's variables, and start pacing the copies."""
    # A test process starts with the command's variables, which lack those of the driver.
    os.environ.update(VARIABLES)
    threading.Thread(target=pace, args=(setup.role,), daemon=True).start()
    construct(rank, report, setup, *arguments)


def free_and_total_bytes():
    """Replace ``torch.cuda.mem_get_info``. What decode has mapped is not free."""
    mapped_bytes = int(Path("mapped-by-decode").read_bytes())
    return GPU_BYTES - mapped_bytes, GPU_BYTES


for name in ("vllm", "vllm.utils.vmm_driver", "vllm.utils.extensible_tensor"):
    sys.modules[name] = SimpleNamespace(
        __spec__=ModuleSpec(name, None),
        MEM_HANDLE_TYPE_FABRIC=FABRIC,
        ExtensibleTensor=ExtensibleTensor,
        imex_channel_available=lambda: True,
        vmm_unavailable_reason=lambda handles: None,
    )
Rank.__init__ = start
torch.cuda.memory_reserved = int
torch.cuda.mem_get_info = free_and_total_bytes
