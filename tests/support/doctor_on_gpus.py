"""Importing this puts the test processes of ``kvpoll doctor --hosts`` on the mock CUDA driver, as
nodes of one rack.

It adds what the mock lacks: a stand-in for vLLM's allocator of fabric memory, copies that take
time, and a GPU's free memory, which is less by what decode has mapped.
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


class ExtensibleTensor:
    def __init__(self, max_num_bytes, device, export_handle_types):
        self.device, self.is_fabric = device, export_handle_types == FABRIC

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
    # a test process starts with those of the command, without the driver's
    os.environ.update(VARIABLES)
    threading.Thread(target=pace, args=(setup.role,), daemon=True).start()
    construct(rank, report, setup, *arguments)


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
torch.cuda.mem_get_info = lambda: ((1 << 36) - int(Path("mapped-by-decode").read_bytes()), 1 << 36)
