"""The SGLang adapter. SGLang loads ``plugin``, which registers the classes of ``backend``.

The names of ``backend`` are imported on first use, because they need SGLang and some other modules
here do not.
"""

from importlib.util import find_spec
from typing import Any

from kvpoll.lazy import import_lazily


def __getattr__(name: str) -> Any:
    # After an AttributeError, the import system loads a submodule of that name itself.
    if name.startswith("__") or find_spec(f"{__name__}.{name}") is not None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"{__name__}.backend"), name)
