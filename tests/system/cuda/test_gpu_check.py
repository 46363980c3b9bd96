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
FALLBACK = ["failed .* the fallback tcp"]
UNREGISTERED = ["failed .* does not register"]
OWN_TCP = ["path +failed +the library uses tcp"]


def run_check(tmp_path, transport, settings, *flags):
    """Return the script's exit status and its summary."""
    (tmp_path / "sitecustomize.py").write_text(STARTUP)
    variables = {
        "PYTHONPATH": f"{tmp_path}:{launch.TESTS}",
        "MOCK_NODE": "0",
        "UCX_TLS": "all",
        **settings,
    }
    words = f"{transport} --mib 16 --tp 1:1 --start-method forkserver".split()
    command = [sys.executable, launch.TESTS / "system/gpu/every_transport.py", *words, *flags]
    ended = subprocess.run(
        command,
        env=os.environ | variables,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=600,
    )
    print(ended.stdout, ended.stderr)
    return ended.returncode, ended.stdout.split("```")[-2]


@pytest.mark.parametrize(
    ("transport", "settings", "expected"),
    [
        ("nixl", {}, HEALTHY),
        ("nixl", {"UCX_TLS": "tcp,sm,cuda_copy"}, FALLBACK),
        pytest.param("nixl", {"UCX_TLS": "tcp"}, UNREGISTERED, marks=pytest.mark.long),
        pytest.param("nixl", {"UCX_TLS": "tcp,cuda_copy"}, FALLBACK, marks=pytest.mark.long),
        pytest.param("mooncake", {}, HEALTHY, marks=pytest.mark.long),
        pytest.param("mooncake", {"MC_FORCE_TCP": "1"}, OWN_TCP, marks=pytest.mark.long),
    ],
)
def test_it_passes_only_if_the_library_works_on_its_own_link(
    tmp_path, transport, settings, expected
):
    status, summary = run_check(tmp_path, transport, settings)
    assert status == (0 if expected is HEALTHY else 1)
    for pattern in expected:
        assert re.search(pattern, summary)
    assert len(set(re.search(r"devices: (cuda:.) to (cuda:.)", summary).groups())) == 2


@pytest.mark.long
@pytest.mark.parametrize(
    ("transport", "settings"),
    [("nixl", {"UCX_TLS": "tcp,cuda_copy"}), ("mooncake", {"MC_FORCE_TCP": "1"})],
    ids=["nixl", "mooncake"],
)
def test_allow_tcp_accepts_the_tcp_of_the_library(tmp_path, transport, settings):
    status, summary = run_check(tmp_path, transport, settings, "--allow-tcp")
    assert status == 0
    assert "PASSED" in summary
    assert "the fallback tcp" not in summary
