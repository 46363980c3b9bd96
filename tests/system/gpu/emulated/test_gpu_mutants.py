"""Each mistake that only a GPU shows is put into kvpoll's source, and must fail the request that
passes without it.
"""

import resource
import signal

import pytest
import torch
from support.emulated_cuda.mutants import mutated
from support.emulated_cuda.streams import GPUS, gpu_0_unused
from system.gpu.emulated.gpu_stage import hand_over

from kvpoll.harness.cluster.child import Child
from kvpoll.runtime import PrefillTransfer
from kvpoll.runtime.transports.gpu.cuda_device import CudaDevice, selector
from kvpoll.runtime.transports.plans.plan import Plan

STALL = "synchronized the model's stream"
MUTANTS = {
    "no wait for the model": (PrefillTransfer.send, 'self._device_work("send", after)', "None", "wrong bytes"),
    "no wait for the download": (CudaDevice.start_download, "event.synchronize", "int", "wrong bytes"),
    "no wait for the upload": (CudaDevice.start_upload, "event.synchronize", "int", "wrong bytes"),
    "threads stay on GPU 0": (selector, "set_device, index", "set_device, 0", "wrong device"),
    "copies on the model's stream": (CudaDevice.__init__, "own_stream(self.torch, ", "self.torch.cuda.current_stream(", STALL),
    "a wait for the whole device": (CudaDevice.start_download, "event.synchronize", "self.torch.cuda.synchronize", STALL),
}  # fmt: skip


@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_fails(name):
    *change, complaint = MUTANTS[name]
    with mutated(*change), pytest.raises(AssertionError, match=complaint), gpu_0_unused():
        hand_over("tcp")
    GPUS[0].reset()


def read_on_the_host():
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with mutated(Plan.kinds, "return from_device,", "return False,"):
        hand_over("shm", decode=None)


def test_a_host_read_of_device_memory_crashes():
    child = Child()
    child.begin(None, read_on_the_host)
    child.wait(120)
    status = child.status
    child.kill()
    assert status == -signal.SIGSEGV


@pytest.mark.parametrize("other", ["cpu", "cuda:2"])
def test_a_kernel_takes_operands_of_one_device(other):
    with pytest.raises(RuntimeError, match="same device"):
        torch.zeros(4, device="cuda:1").index_select(0, torch.arange(2, device=other))


def test_a_scatter_does_not_rewrite_the_rest_of_its_target():
    """That would undo what another stream writes there meanwhile."""
    target = torch.zeros(64, device="cuda:1")
    index, values = torch.arange(2, device="cuda:1"), torch.ones(2, device="cuda:1")
    torch.cuda.synchronize(1)
    target.index_copy_(0, index, values)
    with torch.autograd.profiler.profile() as profile:
        torch.cuda.synchronize(1)
    assert {"aten::index_copy", "aten::copy_"} & {
        each.name for each in profile.function_events
    } == {"aten::index_copy"}
