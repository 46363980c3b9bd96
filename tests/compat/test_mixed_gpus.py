"""GPU memory between the last release and today's code, which has the copy kernel and packs."""

import json
import os
from contextlib import ExitStack
from pathlib import Path

import pytest
from support import processes
from support.emulated_cuda import driver, launch
from support.release_source import LAST_COMMIT, unpacked

from kvpoll.runtime import BootstrapServer

pytestmark = pytest.mark.engines

RANK = Path(__file__).with_name("gpu_rank.py")
ROLES = ("prefill", "decode")
PAGES = (1, 12, 300, 900)
"""The last release lists the ranges of all but the longest."""


@pytest.mark.parametrize("transport", ["tcp", "cuda_ipc", "nixl"])
@pytest.mark.parametrize("old", ROLES)
def test_every_length_of_prompt_arrives(tmp_path, old, transport):
    launch.require_cpu_torch()
    if transport == "nixl" and not driver.FOLDER:
        pytest.skip("needs the mock driver: make engines")
    released = unpacked(LAST_COMMIT, tmp_path) / "src"
    with ExitStack() as stack:
        server = stack.enter_context(BootstrapServer(port=0))
        ranks = {}
        for role in ROLES:
            paths = [str(released)] * (role == old) + [processes.WITH_SUPPORT["PYTHONPATH"]]
            options = json.dumps({} if role == old else {"copy_kernel": transport != "tcp"})
            command = processes.python(RANK, role, server.address, transport, options)
            variables = {"PYTHONPATH": os.pathsep.join(paths)}
            ranks[role] = stack.enter_context(processes.Process(command, variables=variables))
        for role, rank in ranks.items():
            assert json.loads(rank.read_line()).startswith(str(released)) == (role == old)
        for count in PAGES:
            for rank in ranks.values():
                rank.write_line(str(count))
            (sent, _), (arrived, ways) = (json.loads(rank.read_line()) for rank in ranks.values())
            assert arrived == sent
        assert ways == ["reads"] * (transport == "nixl")
