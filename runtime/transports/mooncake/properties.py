"""The properties of the transport ``mooncake``."""

import os
from typing import Final

from kvpoll.runtime.transports.properties import Library, MemorySharing, Properties


def _memory_sharing() -> MemorySharing:
    # Mooncake chooses its path by whether these variables exist, whatever their values.
    within_node = "MC_INTRANODE_NVLINK" in os.environ
    between_nodes = "MC_FORCE_MNNVL" in os.environ
    if "MC_FORCE_TCP" in os.environ or not (within_node or between_nodes):
        return "registration"
    if within_node or "MC_USE_NVLINK_IPC" in os.environ:
        return "legacy_ipc"
    return "fabric"


PROPERTIES: Final = Properties(
    memory_sharing=_memory_sharing,
    carried_options=("nics", "protocol"),
    library_variables="MC_.*",
    listens_everywhere=True,
    note="only in its own network namespace: unshare -rn",
    library=Library(
        title="Mooncake",
        package="mooncake_transfer_engine",
        tested=("0.3.14", "0.3.15"),
        sound_from="0.3.12",
        flaw=(
            "reports a write over TCP as complete before it has arrived (kvcache-ai/Mooncake#2850)"
        ),
        response=(
            "kvpoll does not start where Mooncake would use TCP; RDMA and NVLink are not refused"
        ),
        install=(
            "pip install mooncake-transfer-engine for CUDA 12, mooncake-transfer-engine-cuda13 for "
            "CUDA 13, or without a GPU mooncake-transfer-engine-non-cuda"
        ),
        unverified=(
            "that destroying an engine stops the writes to it, "
            "and that it reads without the peer's help"
        ),
    ),
    # nvidia_peermem may refuse such a cache. vLLM's MooncakeConnector also uses dma-buf for it.
    extensible_cache_variables={"WITH_NVIDIA_PEERMEM": "0"},
)
