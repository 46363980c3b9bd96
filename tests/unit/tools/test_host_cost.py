"""The benchmark ``host-cost`` replaces parts of the transports, so a change to those can
break it.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.engines

ONE_CASE = """
import json, os, sys
sys.path[:0] = sys.argv[1:]
import support.engine_on_cpu
from tools.bench.host_cost import cases, measure, stand_ins
stand_ins.install()
case = cases.Case("nixl", page_tokens=64, prefill_tp=8, decode_tp=8)
costs = measure.measure("sglang", case, round_count=1)
print(json.dumps({path: cost.descriptors for path, cost in costs.items()}), flush=True)
os._exit(0)
"""


def test_every_path_posts_one_descriptor_for_each_page_and_plane():
    tests = Path(__file__).parents[2]
    printed = subprocess.check_output([sys.executable, "-P", "-c", ONE_CASE, tests], timeout=600)
    found = json.loads(printed.splitlines()[-1])
    assert found == dict.fromkeys(("NIC", "NVLink", "built-in"), 8192 // 64 * 80 * 2)
