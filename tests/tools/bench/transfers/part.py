"""The rows of ``transfers``: each subject's throughput, and kvpoll's beside the baselines'."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from typing import Final

from tools.bench import children
from tools.bench.children import PRIVATE_NETWORK
from tools.bench.environments import SGLANG
from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.bench.transfers.workload import TINY

MEASURED_SIZES: Final = ("64 KiB", "1 MiB")
OWN_TRANSPORTS: Final = ("shm", "tcp")
LIBRARIES: Final = ("mooncake", "nixl")


class Unavailable(Exception):
    """A subject cannot be measured on this machine. The message is one line that says why."""


def transfers(rounds: Rounds) -> Iterator[Row]:
    """Yield the rows of each page size. Those of a library that does not work here stay open."""
    for size in MEASURED_SIZES:
        unavailable = _unavailable_libraries()
        subjects = ["memcpy", *OWN_TRANSPORTS]
        for library in LIBRARIES:
            if library not in unavailable:
                subjects += [library, f"kvpoll-{library}"]
        measures = {subject: partial(gb_per_s, subject, size) for subject in subjects}
        for transport in OWN_TRANSPORTS:
            measures[_busy(transport)] = partial(gb_per_s, transport, size, is_busy=True)

        speeds = rounds.medians(measures)
        for subject, speed in speeds.items():
            yield Row(f"{subject}, pages of {size}", speed, " GB/s")
        yield from _ratio_rows(size, speeds, unavailable)


def _ratio_rows(size: str, speeds: dict[str, float], unavailable: dict[str, str]) -> Iterator[Row]:
    def compare(title: str, ours: str, theirs: str, least: float) -> Row:
        ratio = None if theirs in unavailable else speeds[ours] / speeds[theirs]
        note = unavailable.get(theirs, "")
        return Row(f"{title}, {size}", ratio, "x the speed", least=least, note=note)

    yield compare("shm beside memcpy", "shm", "memcpy", least=0.9)
    for transport in OWN_TRANSPORTS:
        busy = _busy(transport)
        yield compare(f"{busy} beside an idle one", busy, transport, least=0.7)
    for library in LIBRARIES:
        tcp_least = 2.0 if library == "nixl" and size == "1 MiB" else 1.5
        yield compare(f"tcp beside {library}", "tcp", library, least=tcp_least)
        wrapped = f"kvpoll-{library}"
        yield compare(f"{wrapped} beside the bare library", wrapped, library, least=0.95)


def _busy(transport: str) -> str:
    return f"{transport} from a busy engine"


def _unavailable_libraries() -> dict[str, str]:
    """Try a tiny transfer with each library. Return the reason for each one that fails."""
    reasons = {}
    for library in LIBRARIES:
        try:
            gb_per_s(library, TINY)
        except Unavailable as error:
            reasons[library] = str(error)
    return reasons


def gb_per_s(subject: str, size: str, is_busy: bool = False) -> float:
    """Run ``measure.py``, in a network namespace if one can be made. Raises Unavailable."""
    needs_library = subject.endswith(LIBRARIES)
    if needs_library and not SGLANG.python.exists():
        raise Unavailable("`make engines` installs it")
    python = SGLANG.python if needs_library else sys.executable
    command = children.command(python, "transfers.measure", subject, size)
    if is_busy:
        command.append("busy")
    if _can_make_namespace():
        command = [*PRIVATE_NETWORK, *command]
    elif subject.endswith("mooncake"):
        raise Unavailable(
            "it listens on every interface, and no network namespace can be made here (unshare -rn)"
        )

    process = subprocess.run(command, capture_output=True, text=True, env=children.environment())
    if process.returncode != 0:
        errors = process.stderr.strip().splitlines()
        raise Unavailable(errors[-1] if errors else "it ended without a word")
    return children.result_in(process.stdout)


def _can_make_namespace() -> bool:
    if shutil.which("unshare") is None:
        return False
    return subprocess.run([*PRIVATE_NETWORK, "true"], capture_output=True).returncode == 0
