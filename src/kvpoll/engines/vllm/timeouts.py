"""The vLLM adapter's timeouts: those of ``spec/adapters.toml``, adjusted to what the operator has
chosen.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load


def numbers(given: Mapping[str, Any]) -> dict[str, Any]:
    """The option ``numbers``, completed. A shorter bootstrap timeout shortens the default admission
    timeout with it.

    Raises BadInput for an unknown name, or for a value that is no valid number.
    """
    own = {name: load().value(name, value) for name, value in given.items()}
    defaults = ADAPTERS["vllm"].defaults(own)
    share = min(
        1.0, float({**defaults, **own}["bootstrap_timeout_s"]) / defaults["bootstrap_timeout_s"]
    )
    return {**defaults, "admission_timeout_s": defaults["admission_timeout_s"] * share, **own}
