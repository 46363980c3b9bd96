"""One host's supervisor: describes the host, and starts, pauses and kills its test process."""

from __future__ import annotations

import os
import platform
import re
from collections.abc import Callable
from importlib import import_module, metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from kvpoll.harness.peer_check import Failed
from kvpoll.harness.qualification.rank import Rank, Setup
from kvpoll.harness.qualification.report import HostReport
from kvpoll.harness.workers.worker import Place, Worker, WorkerEnded
from kvpoll.runtime.transports.agents import nics, setup_checks
from kvpoll.spec import RELEASE

VARIABLES: Final = re.compile(
    r"(?!.*(SECRET|TOKEN|PASS|AUTH|_KEY))(UCX|MC|NIXL|FI|MOONCAKE|SGLANG_MOONCAKE|CUDA|PYTORCH)_.*"
)
"""The environment variables that a report lists."""

PACKAGES: Final = re.compile(r"torch|numpy|pyzmq|nixl.*|mooncake.*")
LOG_LINES: Final = 200
LINE_CHARACTERS_MAX: Final = 1000
START_LIMIT_S: Final = 120.0

OWN_CALLS: Final = ("describe", "start", "pause", "resume", "kill", "traffic", "log")
RANK_CALLS: Final = tuple(name for name in vars(Rank) if not name.startswith("_"))

Call = Callable[..., Any]
"""Calls a method of a side or its rank by name, on this host or the other. Raises Failed."""


class Side:
    """A ``Call`` on this host. The log of its test processes goes into ``folder``."""

    def __init__(self, setup: Setup, folder: Path) -> None:
        self._setup = setup
        self._log = folder / f"{setup.role}.log"
        self._log.touch()
        self._worker = Worker(
            "test process", Place(log=self._log), 2 * setup.limit_s + START_LIMIT_S
        )

    def __call__(self, method: str, *arguments: Any) -> Any:
        role = self._setup.role
        if method not in (*OWN_CALLS, *RANK_CALLS):
            raise Failed(f"{role} has no call {method!r}; install the same kvpoll on both hosts")
        try:
            if method in OWN_CALLS:
                return getattr(self, method)(*arguments)
            return self._worker.call(method, *arguments)
        except WorkerEnded as error:
            raise Failed(f"{role}: {error.reason or error}") from None
        except (RuntimeError, TimeoutError) as error:
            raise Failed(f"{role}: {error}") from None

    def describe(self) -> HostReport:
        """What a report states about this host."""
        setup = self._setup
        gpus = []
        if set(setup.devices) != {"cpu"} and find_spec("torch"):
            self._worker.start(_report_gpus, reports_crash=True)
            gpus = self._worker.receive()
        all_gpus = [f"cuda:{index}" for index in range(len(gpus))]
        active = nics.active(nics.present())
        return {
            "host": setup.host,
            "kvpoll": RELEASE,
            "transport": setup.transport,
            "options": setup.server.options.get("options", {}),
            "engine": setup.server.engine,
            "server_options": setup.server.options,
            "devices": list(setup.devices) or all_gpus or ["cpu"],
            "gpus": gpus,
            "rdma": {name: "up" if name in active else "down" for name in nics.present()},
            "leads": setup_checks.observed(),
            "system": f"{platform.platform()}, Python {platform.python_version()}",
            "packages": {
                package.name: package.version
                for package in metadata.distributions()
                if PACKAGES.fullmatch(package.name or "")
            },
            "environment": {
                name: value
                for name, value in sorted(os.environ.items())
                if VARIABLES.fullmatch(name)
            },
        }

    def start(self, device: str, mib: int) -> str:
        """Replace the test process. Returns prefill's bootstrap address."""
        self.kill()
        self._worker.start(Rank, self._setup, device, mib, reports_crash=True)
        return str(self._worker.receive())

    def pause(self) -> None:
        self._worker.pause()

    def resume(self) -> None:
        self._worker.resume()

    def kill(self) -> None:
        self._worker.kill()

    def traffic(self) -> dict[str, int]:
        """The bytes that each NIC has moved in the direction of the KV."""
        return nics.traffic(is_sent=self._setup.role == "prefill")

    def log(self) -> list[str]:
        """The end of what the test processes have printed since the last call."""
        lines = self._log.read_text("utf-8", "replace").splitlines()
        self._log.write_bytes(b"")
        return [line[:LINE_CHARACTERS_MAX] for line in lines[-LOG_LINES:]]


def _report_gpus(report: Callable[[list[str]], None]) -> None:
    """In a process of its own, so that the supervisor holds no GPU."""
    cuda = import_module("torch").cuda
    report([str(cuda.get_device_properties(index)) for index in range(cuda.device_count())])
