"""The vLLM adapter, which ``kv_connector_module_path`` names. Start reading at ``connector``.

``KvpollConnector`` is imported on first use, because it needs vLLM and some modules here do not.
"""

from kvpoll.lazy import import_lazily


def __getattr__(name: str) -> object:
    if name != "KvpollConnector":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"{__name__}.connector"), name)
