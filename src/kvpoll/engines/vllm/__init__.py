"""The vLLM adapter, which ``kv_connector_module_path`` names. Start reading at ``connector``.

The names of ``connector`` are imported on first use, because they need vLLM and some other modules
here do not.
"""

from importlib.util import find_spec

from kvpoll.lazy import import_lazily


def __getattr__(name: str) -> object:
    # After an AttributeError, ``from . import name`` goes on to load the submodule itself.
    if name.startswith("__") or find_spec(f"{__name__}.{name}") is not None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"{__name__}.connector"), name)
