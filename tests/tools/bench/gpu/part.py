"""The rows of ``gpu``."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from tools.bench import children
from tools.bench.environments import SGLANG, not_installed
from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.bench.scheduler.part import compiled_meter

GPU_NAME: Final = (
    "import torch; print(torch.cuda.get_device_name(0), 'with CUDA', torch.version.cuda)"
)


def gpu(rounds: Rounds) -> Iterator[Row]:
    """Yield times if this Python's torch has a GPU, and else counts; then the rows of host memory."""
    probe = subprocess.run([sys.executable, "-c", GPU_NAME], capture_output=True, text=True)
    has_gpu = probe.returncode == 0
    if has_gpu:
        rounds.show_progress("on the GPU, ten minutes")
        first, *others = _measure(sys.executable, "cuda", rounds)
        yield from [first._replace(note=f"{probe.stdout.strip()}; {first.note}"), *others]
    else:
        yield Row("the times on a GPU", None, " ms", note="torch finds no GPU")
    if missing := not_installed(SGLANG.target):
        yield Row("emulated GPUs and host memory", None, " ms", note=missing)
        return
    for memory in ("host",) if has_gpu else ("hollow", "host"):
        rounds.show_progress(f"{memory}, some minutes")
        yield from _measure(SGLANG.python, memory, rounds, children.PRIVATE_NETWORK)


def _measure(
    python: Path | str, memory: str, rounds: Rounds, prefix: Sequence[str] = ()
) -> list[Row]:
    with tempfile.TemporaryDirectory() as folder:
        # UCX would otherwise listen on every interface.
        variables = {"LD_PRELOAD": str(compiled_meter(folder)), "UCX_NET_DEVICES": "lo"}
        command = [*prefix, *children.command(python, "gpu.measure", memory, rounds.count)]
        return [
            Row(*fields) for fields in children.run(command, children.environment() | variables)
        ]
