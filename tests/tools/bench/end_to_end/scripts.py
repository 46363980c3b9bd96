"""Runs a script of ``../servers`` in an engine's environment, in a private network."""

from __future__ import annotations

import os
import subprocess
from typing import Any, Final

from tools.bench import children
from tools.bench.environments import Engine

ROUTERS_TARGET: Final = ".venv-sglang/.deployments"
"""The make target that installs the routers of both engines."""

NIXL_OVER_TCP: Final = {"UCX_TLS": "self,tcp", "UCX_NET_DEVICES": "lo"}
"""Without these variables, NIXL would copy through shared memory, while kvpoll uses TCP."""


def run_script(engine: Engine, script: str, *arguments: object, release: str = "") -> list[Any]:
    """Return the script's two results: that of the subject, and that of the baseline.

    release: an unpacked release of the engine, in place of the installed one.
    """
    command = children.command(engine.python, f"servers.{script}", *arguments)
    variables = engine.variables() | NIXL_OVER_TCP
    if release:
        variables["PYTHONPATH"] += f"{os.pathsep}{engine.home / 'releases' / release}"
        variables["TRITON_INTERPRET"] = "1"
    by_subject = children.run([*children.PRIVATE_NETWORK, *command], variables)
    return list(by_subject.values())


def download_model(engine: Engine) -> None:
    """Fetch the model of the guides. A script cannot do that, because it has only loopback."""
    code = "from engines.support import guides; guides.download()"
    subprocess.run([engine.python, "-c", code], env=children.environment(), check=True)
