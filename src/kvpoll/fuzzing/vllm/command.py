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
    """Return the words of the command, beginning with its environment variables.

    * arguments: fields of ``EngineArgs``.
    * transfer: the ``--kv-transfer-config``.
    """
    environment = {**VARIABLES, **(variables or {})}
    words = [f"{name}={value}" for name, value in environment.items()]
    words += ["vllm", "serve", "MODEL"]
    values = {**arguments, "kv_transfer_config": transfer}
    speculative = values.get("speculative_config")
    if isinstance(speculative, dict):
        values["speculative_config"] = speculative | {"model": "DRAFT_MODEL"}
    words += [_flag(name, value) for name, value in values.items() if value is not None]
    return words


def _flag(field: str, value: object) -> str:
    name = field.replace("_", "-")
    if isinstance(value, bool):
        return f"--{name}" if value else f"--no-{name}"
    text = value if isinstance(value, str) else json.dumps(value, default=str)
    return f"--{name}={text}"
