"""The script behind ``make test-gpu``, with host memory in place of a GPU."""

import pytest

pytest.importorskip("torch")
from every_transport import main


@pytest.mark.slow
def test_it_checks_what_is_available_and_names_what_is_not(capsys):
    assert main(["tcp", "cuda_ipc", "--devices", "cpu", "cpu", "--mib", "8", "--tp", "2:1"]) == 0
    _, tcp, cuda_ipc = capsys.readouterr().out.splitlines()
    assert tcp.startswith("tcp, TP 2:1: every byte right") and cuda_ipc.startswith("cuda_ipc, TP 2:1: not available")
