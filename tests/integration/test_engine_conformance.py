"""The suite that every transport must pass (``kvpoll.testing``), for those that
``tests/integration/conformance`` does not have.

``cuda_ipc`` is in ``tests/system/gpu``. Of Mooncake and NIXL the real ones are asked, Mooncake in a
network namespace of its own.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest
from integration.engine_processes.stage import SOURCE, Stage

SUITE = Path(__file__).parent / "engine_processes" / "conforming.py"
LIMIT_S = 400.0


@pytest.mark.engines
@pytest.mark.ci
@pytest.mark.parametrize("name", ["Mooncake", "Nixl"])
def test_the_real_engine_conforms(name: str) -> None:
    with Stage(
        isolated=name == "Mooncake",
        MC_TCP_STATUS_TIMEOUT_SEC="3",
        MC_TCP_PROGRESS_TIMEOUT_SEC="3",
        UCX_NET_DEVICES="lo",
        UCX_TLS="tcp",
    ) as stage:
        told = subprocess.run(
            [
                *stage.command,
                "-m",
                "pytest",
                "-rfEs",
                "-p",
                "no:cacheprovider",
                "-k",
                f"Test{name}",
                str(SUITE),
            ],
            env=stage.environment,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
            cwd=SOURCE.parent,
        )
    assert told.returncode == 0, told.stdout[-6000:]
    passed = re.search(r"(\d+) passed", told.stdout)
    assert passed and int(passed[1]) >= 15, told.stdout[-3000:]
