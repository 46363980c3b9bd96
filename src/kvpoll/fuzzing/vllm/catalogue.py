"""Every connector that vLLM registers: its declaration, or what the fuzzer lacks to run it."""

from __future__ import annotations

from typing import Final

from kvpoll.fuzzing.vllm import cache_connectors as caches
from kvpoll.fuzzing.vllm import transfer_connectors as transfers
from kvpoll.fuzzing.vllm.declaration import Connector
from kvpoll.fuzzing.vllm.moriio import MoRIIO

DECLARED: Final[dict[str, type[Connector]]] = {
    "NixlConnector": transfers.Nixl,
    "NixlPullConnector": transfers.Nixl,
    "NixlPushConnector": transfers.NixlPush,
    "MooncakeConnector": transfers.Mooncake,
    "MooncakePullConnector": transfers.Mooncake,
    "MooncakeBaseConnector": transfers.Mooncake,
    "MoRIIOConnector": MoRIIO,
    "KvpollConnector": transfers.Kvpoll,
    "OffloadingConnector": caches.Offloading,
    "SimpleCPUOffloadConnector": caches.SimpleOffload,
    "ExampleConnector": caches.SharedStorage,
    "MooncakeStoreConnector": caches.MooncakeStore,
}

LACKING: Final = {
    "LMCacheConnectorV1": "a stand-in for LMCache's CUDA copy kernels",
    "LMCacheMPConnector": "LMCache's server process, which maps the KV cache through CUDA IPC",
    "HF3FSKVConnector": "its metadata server, and its Triton copy kernels",
    "FlexKVConnectorV1": "a stand-in for the flexkv library",
    "UMBPStoreConnector": "a stand-in for mori's UMBP store",
    "HiSparseConnector": "a model with sparse attention",
    "ExampleHiddenStatesConnector": "a model with hidden states, which it saves instead of KV",
    "DecodeBenchConnector": "KV to check: it fills the cache with dummy values",
    "PrefillBenchConnector": "KV to check: it fills the cache with dummy values",
}
"""The connectors that the fuzzer cannot run, with what it lacks."""


def is_built_in(connector: type) -> bool:
    """Return whether a class is vLLM's or kvpoll's.

    Its name does not show that: another package may use the same name for another protocol.
    """
    return connector.__module__.startswith(("vllm.", "kvpoll."))
