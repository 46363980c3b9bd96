"""How decode finds prefill: SGLang's bootstrap API, extended by the process epoch of each rank.

``server.BootstrapServer`` runs inside a prefill engine or alone (``kvpoll serve``).
``client.BootstrapClient`` calls it or SGLang's own server, and ``client.Caller`` makes those calls
without blocking a scheduler. The names are imported on first use, so that a process that only calls
a server does not load one.
"""

from typing import Any

from kvpoll.lazy import import_lazily

_HOMES = {
    **dict.fromkeys(("BootstrapServer", "Limits"), "server"),
    **dict.fromkeys(("BootstrapClient", "Caller", "Reply"), "client"),
    **dict.fromkeys(("Coordinate", "Endpoint", "RankInfo", "Topology"), "rows"),
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_lazily(f"{__name__}.{_HOMES[name]}"), name)
