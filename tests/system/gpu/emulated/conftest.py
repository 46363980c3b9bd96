import pytest
from support.emulated_cuda.streams import gpu_0_unused


@pytest.fixture(autouse=True)
def own_gpus_only():
    """Prefill has GPU 1 and decode GPU 2. No thread may use GPU 0, on which each of them starts."""
    with gpu_0_unused():
        yield
