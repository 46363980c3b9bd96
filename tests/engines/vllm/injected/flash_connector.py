"""vLLM's connector, in a server that reports FlashAttention. A CPU has only one real backend."""

from types import SimpleNamespace

from kvpoll.engines.vllm import model_identity
from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

model_identity.get_current_attn_backends = lambda config, layers: [
    SimpleNamespace(get_name=lambda: "FLASH_ATTN")
]
