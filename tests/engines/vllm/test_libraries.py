"""The adapter sets the transfer libraries' variables in time, and only for a server that needs
them.
"""

import os
from types import SimpleNamespace
from unittest import mock

import pytest
from vllm.config import KVTransferConfig, kv_transfer

from kvpoll.engines.vllm import plugin
from kvpoll.engines.vllm.connector import KVConnectorRole, KvpollConnector
from kvpoll.runtime.transports.nixl import ipc_cache

pytestmark = pytest.mark.ci


def config_of(transport, connector="KvpollConnector"):
    return KVTransferConfig(
        kv_connector=connector,
        kv_role="kv_both",
        kv_connector_extra_config={"transport": transport},
    )


@pytest.mark.parametrize(
    ("transport", "connector", "calls"),
    [("nixl", "KvpollConnector", 1), ("tcp", "KvpollConnector", 0), ("nixl", "NixlConnector", 0)],
)
def test_ucxs_cache_is_chosen_before_the_worker_starts(monkeypatch, transport, connector, calls):
    monkeypatch.setattr(ipc_cache, "choose", choose := mock.Mock())
    monkeypatch.setattr(plugin, "_watch_new_models", int)
    wrapper = SimpleNamespace(
        vllm_config=SimpleNamespace(kv_transfer_config=config_of(transport, connector))
    )
    assert plugin._init_device(lambda wrapper: choose.call_count, wrapper) == calls


@pytest.mark.parametrize(
    ("is_extensible", "given", "value"), [(True, None, "0"), (True, "1", "1"), (False, None, None)]
)
def test_mooncake_registers_an_extensible_cache_by_dma_buf(is_extensible, given, value):
    connector = mock.Mock(_kv_transfer_config=config_of("mooncake"))
    connector._vllm_config.cache_config.enable_extensible_kv_cache = is_extensible
    with mock.patch.dict(os.environ, {"WITH_NVIDIA_PEERMEM": given} if given else {}):
        KvpollConnector._read_options(connector, KVConnectorRole.WORKER)
        assert os.environ.get("WITH_NVIDIA_PEERMEM") == value


@pytest.mark.skipif(
    not hasattr(kv_transfer, "KVCacheAccess"), reason="this vLLM has no extensible cache"
)
@pytest.mark.parametrize(
    ("transport", "variables", "needs"),
    [
        ("mooncake", "", "REGISTERS"),
        ("mooncake", "MC_INTRANODE_NVLINK", "REGISTERS LEGACY_IPC"),
        ("mooncake", "MC_INTRANODE_NVLINK MC_FORCE_TCP", "REGISTERS"),
        ("mooncake", "MC_FORCE_MNNVL", "REGISTERS EXPORTS_FABRIC"),
        ("mooncake", "MC_FORCE_MNNVL MC_USE_NVLINK_IPC", "REGISTERS LEGACY_IPC"),
        ("nixl", "MC_INTRANODE_NVLINK", "REGISTERS EXPORTS_FABRIC"),
        ("tcp", "MC_INTRANODE_NVLINK", "IN_PROCESS"),
    ],
)
def test_vllm_is_asked_for_a_cache_that_the_chosen_path_can_share(
    monkeypatch, transport, variables, needs
):
    for name in variables.split():
        monkeypatch.setenv(name, "1")
    expected = sum(kv_transfer.KVCacheAccess[name] for name in needs.split())
    assert KvpollConnector.kv_cache_access(config_of(transport)) == expected
