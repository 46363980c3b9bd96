"""The benchmark ``gpu`` replaces the GPU and NIXL, so a change to the transports can break it."""

import json

import pytest
from support import processes
from tools.bench.scheduler.part import compiled_meter

pytestmark = pytest.mark.engines

ONE_CASE = """
import json
from contextlib import ExitStack
from tools.bench.gpu import cases, measure
with ExitStack() as stack:
    pair = measure.Pair(stack, "hollow", repeats=1)
    cases.TOKENS = (1024,)
    costs = pair.costs(cases.Shape("Llama-70B at TP8", 1, pool_tokens=8192), measure.WAYS)
print(json.dumps({str(way): each[1024][-2:] for way, each in costs.items()}))
"""


def test_without_a_gpu_it_counts_launches_and_descriptors(tmp_path):
    variables = processes.WITH_SUPPORT | {"LD_PRELOAD": str(compiled_meter(tmp_path))}
    found = json.loads(processes.run(processes.python("-c", ONE_CASE), variables=variables).stdout)
    planes, windows = 160, 2
    assert found["cuda_ipc with the kernel"] == [2, 0]  # The second is for the aux row.
    assert found["nixl with the kernel"] == [2 * windows, planes]
    assert found["nixl"] == [2 * planes, planes]
    assert found["cuda_ipc"][0] > 2 * planes
