"""With a variable of the real Mooncake, an endpoint either serves or refuses to start."""

import pytest
from support import processes
from support.emulated_cuda import driver

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

PROGRAM = """
import ctypes, dataclasses, os, sys
from support.emulated_cuda import driver
from support.endpoint_stage import LAYOUT, Stage
from kvpoll.spec.source import BadInput

sys.path.insert(0, driver.FOLDER)
for name in driver.LIBRARIES:
    ctypes.CDLL(f"{driver.FOLDER}/{name}", ctypes.RTLD_GLOBAL)
try:
    layout = dataclasses.replace(LAYOUT, pages=512)
    options = {} if "MC_INTRANODE_NVLINK" in os.environ else {"reads": False}
    with Stage(transport="mooncake", layout=layout, options=options) as stage:
        stage.served((*range(100), *range(102, 512, 2)))
    print("served")
except BadInput as error:
    print(error)
"""
"""Mooncake reads most variables once, so each case has a process of its own."""

OUTCOMES = {
    "MC_FORCE_SHM=1": "unset MC_FORCE_SHM",
    "MC_FORCE_SHM=0": "served",
    "MC_FORCE_SHM=1 MC_FORCE_TCP=1": "served",
    "MC_FORCE_SHM=1 MC_INTRANODE_NVLINK=1": "served",  # by the fallback to tcp
    "MC_USE_IPV6=0": "unset MC_USE_IPV6",
    "MC_TCP_PROTO=1": "unset MC_TCP_PROTO",
    "MC_TCP_PROTO=2": "served",
    "MC_TCP_MAX_QUEUED_BYTES_PER_PEER=9999": "served",
    "MC_TCP_MAX_QUEUED_TRANSFERS_PER_PEER=8 MC_TCP_MAX_PENDING_ADMISSIONS_PER_PEER=8": "served",
}


@pytest.mark.parametrize("assignments", OUTCOMES)
def test_an_endpoint_that_starts_can_serve(assignments):
    variables = dict(each.split("=") for each in assignments.split())
    ended = processes.run(
        processes.python("-c", PROGRAM), variables=processes.WITH_SUPPORT | variables
    )
    assert OUTCOMES[assignments] in ended.stdout
