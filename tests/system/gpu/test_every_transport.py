"""The script behind ``make test-gpu``, with host memory in place of a GPU."""

import pytest

pytest.importorskip("torch")
from system.gpu.every_transport import main


@pytest.mark.slow
def test_it_checks_a_transport_and_fails_for_a_named_one_that_cannot_run(capsys):
    assert (
        main(
            [
                "tcp",
                "cuda_ipc",
                "--devices",
                "cpu",
                "cpu",
                "--mib",
                "8",
                "--tp",
                "2:1",
                "--only-bytes",
            ]
        )
        == 1
    )
    *_, tcp, cuda_ipc, verdict, _ = capsys.readouterr().out.splitlines()
    assert (
        "every byte right" in tcp
        and "needs GPUs" in cuda_ipc
        and verdict == "FAILED: 1 ok, 1 failed"
    )
