"""This folder on emulated GPUs, in a process of its own."""

import re
from pathlib import Path

import pytest
from support.emulated_cuda import launch

HERE = Path(__file__).parent
POOL = (
    HERE.parents[1] / "unit/runtime/pools/test_pools_pool.py::test_a_cuda_pool_holds_the_same_bytes"
)


@pytest.mark.engines  # Their environment has a CPU build of torch.
@pytest.mark.ci
def test_the_gpu_tests_pass_on_the_emulator():
    output = launch.run(HERE, POOL)
    assert not re.search("no CUDA device|no GPU", output), output
