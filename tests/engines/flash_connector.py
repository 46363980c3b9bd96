"""vLLM's connector, in a server that reports FlashAttention as its backend. A CPU has only one real
backend.
"""

from types import SimpleNamespace

from kvpoll.engines.vllm import connector as vllm
from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

vllm.get_current_attn_backends = lambda config, layers: [
    SimpleNamespace(get_name=lambda: "FLASH_ATTN")
]
