"""Sets the variables that a transfer library reads once for the whole process."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from kvpoll.runtime.transports import properties_of


def before_model_loads(options: Mapping[str, Any]) -> None:
    """Let the transport configure its library, which loading a model can already start.

    options: the server's options, with their defaults filled in.
    """
    configure = properties_of(options["transport"]).before_model_loads
    if configure is not None:
        configure(options.get("options", {}))


def for_extensible_cache(transport: str) -> None:
    """Set what the transport needs in order to register vLLM's extensible KV cache."""
    for name, value in properties_of(transport).extensible_cache_variables.items():
        os.environ.setdefault(name, value)
