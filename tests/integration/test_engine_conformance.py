"""The real Mooncake and NIXL pass the conformance suite of ``kvpoll.testing``.

Mooncake runs in a network namespace of its own. ``cuda_ipc`` is tested in ``tests/system/gpu``, and
the other transports in ``tests/integration/conformance``.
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
        options = ["-rfEs", "-p", "no:cacheprovider", "-k", f"Test{name}"]
        done = subprocess.run(
            [*stage.command, "-m", "pytest", *options, str(SUITE)],
            env=stage.environment,
            capture_output=True,
            text=True,
            timeout=LIMIT_S,
            check=False,
            cwd=SOURCE.parent,
        )
    assert done.returncode == 0, done.stdout[-6000:]
    passed = re.search(r"(\d+) passed", done.stdout)
    assert passed, done.stdout[-3000:]
    assert int(passed[1]) >= 15, done.stdout[-3000:]
