"""vLLM's connector, in a process that records its pages."""

from engines.support import page_probe

from kvpoll.engines.vllm.connector import KvpollConnector

__all__ = ["KvpollConnector"]

page_probe.install()
