"""Makes the connector known to Dynamo's vLLM worker, which has a fixed table of connector names."""

from __future__ import annotations

import logging
import sys
from importlib import import_module


def register(name: str) -> None:
    """Have a Dynamo worker pass ``kv_transfer_params`` on to decode, as for NixlConnector."""
    if "dynamo.vllm" not in sys.modules:
        return
    try:
        protocols = import_module("dynamo.vllm.kv_connector_protocols")
        protocols.KV_CONNECTOR_PROTOCOLS.setdefault(name, protocols.NixlConnectorProtocol)
    except (ImportError, AttributeError) as error:
        text = (
            "kvpoll could not register with this release of Dynamo, "
            "which may reject its requests: %s"
        )
        logging.getLogger("vllm.kvpoll").warning(text, error)
