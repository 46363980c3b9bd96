"""Makes the connector known to Dynamo's vLLM worker, which has a fixed table of connector names."""

from __future__ import annotations

import logging
import os
import sys
from importlib import import_module
from typing import Final

WORKER_VARIABLE: Final = "_KVPOLL_IN_DYNAMO"
"""Marks the processes that a worker spawns, which do not import Dynamo."""

WORKER_MODULE: Final = "dynamo.vllm.handlers"
"""Only a worker imports this. Any vLLM imports its package, which has a plugin, if installed."""


def is_worker() -> bool:
    """Return whether this process belongs to one of Dynamo's workers."""
    return WORKER_VARIABLE in os.environ


def register(name: str) -> None:
    """Have a Dynamo worker pass ``kv_transfer_params`` on to decode, as for NixlConnector."""
    if "dynamo.vllm" not in sys.modules:
        return
    if WORKER_MODULE in sys.modules:
        os.environ[WORKER_VARIABLE] = "1"
    try:
        protocols = import_module("dynamo.vllm.kv_connector_protocols")
        protocols.KV_CONNECTOR_PROTOCOLS.setdefault(name, protocols.NixlConnectorProtocol)
    except (ImportError, AttributeError) as error:
        text = (
            "kvpoll could not register with this release of Dynamo, "
            "which may reject its requests: %s"
        )
        logging.getLogger("vllm.kvpoll").warning(text, error)
