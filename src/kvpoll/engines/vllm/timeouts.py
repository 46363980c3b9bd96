"""The adapter's timeouts: those of ``spec/adapters.toml``, adjusted to the operator's choices."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from kvpoll.engines.tombstones import with_tombstone
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import load


def numbers(given: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the option ``numbers`` with the adapter's defaults.

    Raises BadInput for an unknown name, or for a value that is no valid number.
    """
    own = {name: load().value(name, value) for name, value in given.items()}
    defaults = ADAPTERS["vllm"].defaults(own)
    # A shorter bootstrap timeout shortens the default admission timeout in proportion.
    default_s = defaults["bootstrap_timeout_s"]
    chosen_s = float(own.get("bootstrap_timeout_s", default_s))
    share = min(1.0, chosen_s / default_s)
    admission_s = defaults["admission_timeout_s"] * share
    return with_tombstone({**defaults, "admission_timeout_s": admission_s, **own}, own)
