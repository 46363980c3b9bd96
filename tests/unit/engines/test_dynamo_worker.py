"""Which vLLM processes count as Dynamo's workers."""

import os
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from kvpoll.engines.vllm import dynamo


@pytest.mark.parametrize(
    ("imported", "is_worker"),
    [("dynamo.vllm.handlers", True), ("dynamo.vllm.nixl_telemetry", False)],
    ids=["a worker", "a server that has loaded Dynamo's plugin"],
)
def test_only_a_process_with_dynamos_handlers_is_a_worker(imported, is_worker):
    protocols = SimpleNamespace(KV_CONNECTOR_PROTOCOLS={}, NixlConnectorProtocol="protocol")
    modules = {
        "dynamo.vllm": SimpleNamespace(),
        "dynamo.vllm.kv_connector_protocols": protocols,
        imported: SimpleNamespace(),
    }
    with mock.patch.dict(sys.modules, modules), mock.patch.dict(os.environ):
        dynamo.register("KvpollConnector")
        assert dynamo.is_worker() == is_worker
    assert protocols.KV_CONNECTOR_PROTOCOLS == {"KvpollConnector": "protocol"}
