"""The connector on emulated GPUs, in a process of its own."""

from pathlib import Path

import pytest
from support.emulated_cuda import launch

pytestmark = pytest.mark.ci


def test_the_connector_works_on_emulated_gpus():
    assert "skipped" not in launch.run(Path(__file__).with_name("on_gpu.py"), at_startup=False)
