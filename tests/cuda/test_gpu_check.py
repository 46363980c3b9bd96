"""The script behind ``make test-gpu``, with the real libraries on the mock driver."""

import os
import re
import subprocess
import sys

import pytest
from support.emulated_cuda import driver, launch

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

STARTUP = (
    "import sys\nif 'resource_tracker' not in sys.orig_argv[-1]: import support.doctor_on_gpus"
)
HEALTHY = [r"path +ok +no NIC to no NIC", r"speed +ok .* bare library", r"memory +ok", "PASSED"]


@pytest.mark.parametrize(
    ("transport", "transports_of_ucx", "expected"),
    [
        ("nixl", "all", HEALTHY),
        ("nixl", "tcp,sm,cuda_copy", ["failed .* the fallback tcp"]),
        pytest.param("nixl", "tcp", ["failed .* does not register"], marks=pytest.mark.long),
        pytest.param(
            "nixl", "tcp,cuda_copy", ["path +failed +the library uses tcp"], marks=pytest.mark.long
        ),
        pytest.param("mooncake", "all", HEALTHY, marks=pytest.mark.long),
    ],
)
def test_it_passes_only_if_the_library_works_on_its_own_link(
    tmp_path, transport, transports_of_ucx, expected
):
    (tmp_path / "sitecustomize.py").write_text(STARTUP)
    variables = {
        "PYTHONPATH": f"{tmp_path}:{launch.TESTS}",
        "MOCK_NODE": "0",
        "UCX_TLS": transports_of_ucx,
    }
    words = f"{transport} --mib 16 --tp 1:1 --start-method forkserver".split()
    command = [sys.executable, launch.TESTS / "gpu" / "every_transport.py", *words]
    ended = subprocess.run(
        command,
        env=os.environ | variables,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
    )
    print(ended.stdout, ended.stderr)
    summary = ended.stdout.split("```")[-2]
    assert ended.returncode == (expected is not HEALTHY) and all(
        re.search(each, summary) for each in expected
    )
    assert len(set(re.search(r"devices: (cuda:.) to (cuda:.)", summary).groups())) == 2
