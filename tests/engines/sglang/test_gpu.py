"""The backend on emulated GPUs, in a process of its own."""

from importlib.util import find_spec
from pathlib import Path

import pytest
from support.emulated_cuda import launch

pytestmark = pytest.mark.ci


@pytest.mark.skipif(
    find_spec("sglang") is None, reason="needs SGLang: make test-adapter ENGINE=sglang"
)
def test_the_backend_works_on_emulated_gpus():
    assert "skipped" not in launch.run(Path(__file__).with_name("on_gpu.py"), at_startup=False)
