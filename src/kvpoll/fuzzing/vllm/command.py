"""The ``vllm serve`` command of an engine of a case, for its bug report."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

VARIABLES: Final = {"VLLM_USE_V2_MODEL_RUNNER": "1", "VLLM_SERVER_DEV_MODE": "1"}
"""The second adds the routes that pause an engine and reset its caches."""


def serve_command(
    arguments: Mapping[str, object],
    transfer: Mapping[str, object],
    variables: Mapping[str, str] | None = None,
) -> list[str]:
    """arguments: fields of ``EngineArgs``. transfer: the ``--kv-transfer-config``."""
    words = [f"{name}={value}" for name, value in {**VARIABLES, **(variables or {})}.items()]
    words += ["vllm", "serve", "MODEL"]
    if isinstance(draft := arguments.get("speculative_config"), dict):
        arguments = {**arguments, "speculative_config": draft | {"model": "DRAFT_MODEL"}}
    for name, value in {**arguments, "kv_transfer_config": transfer}.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        elif value is not None:
            words.append(
                f"--{flag}={value if isinstance(value, str) else json.dumps(value, default=str)}"
            )
    return words
