"""The transports, which move KV bytes between processes. All implement ``interface.Transport``.

``make`` builds one, by name or from a custom class. Each is imported on first use, so a library
that is not installed costs nothing. Another package adds a transport through an entry point in the
group ``kvpoll.transports``.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from importlib import import_module, metadata
from typing import Any, Final

from kvpoll.runtime.transports.interface import Death, Region, Transport, Wake
from kvpoll.runtime.transports.properties import Properties as Properties
from kvpoll.spec.source import BadInput, nearest

_CLASSES: Final = {
    "shm": "ShmTransport",
    "tcp": "TcpTransport",
    "mooncake": "MooncakeTransport",
    "nixl": "NixlTransport",
    "cuda_ipc": "CudaIpcTransport",
}
"""The class of each transport, in the module of its name."""

NAMES: Final = tuple(_CLASSES)
"""The names of the built-in transports."""

ENTRY_POINT_GROUP: Final = "kvpoll.transports"


def installed_names() -> tuple[str, ...]:
    """Return the names of the built-in transports, followed by those of other packages."""
    others = metadata.entry_points(group=ENTRY_POINT_GROUP).names - _CLASSES.keys()
    return (*NAMES, *sorted(others))


def properties_of(kind: str | type) -> Properties:
    """Return what a transport declares. Raises BadInput if it is unknown or cannot be imported."""
    return getattr(_class(kind), "properties", Properties())


def make(
    kind: str | type, node: str, epoch: int, wake: Wake, on_death: Death, **options: Any
) -> Transport:
    """Create this process's transport.

    * kind: one of ``installed_names()``, or a class.
    * node, epoch: the name and the instance of this rank.
    * wake, on_death: callbacks, which any thread may call; see ``interface``.
    * options: the keyword arguments of the transport's class.

    Raises BadInput for an unknown name or option, or a library that cannot be imported;
    TransportError if the transport cannot start.
    """
    transport: Transport = checked(kind, options)(node, epoch, wake, on_death, **options)
    return transport


def checked(kind: str | type, options: Iterable[str]) -> Any:
    """Return the class of a transport. Raises BadInput for an unknown name or option."""
    transport_class = _class(kind)
    known = _options(transport_class)
    for option in options:
        if option not in known:
            name = transport_class.name
            raise BadInput(f"the transport {name} has no option {option!r}{nearest(option, known)}")
    return transport_class


def allocate(kind: str | type, nbytes: int) -> Region | None:
    """Allocate ``nbytes`` that this transport can share with other processes. Returns None if any
    memory will do.

    kind: as for ``make``. Raises BadInput for an unknown name, and TransportError if the memory is
    not available.
    """
    allocator = getattr(_class(kind), "allocate", None)
    region: Region | None = allocator(nbytes) if allocator is not None else None
    return region


def option_names(kind: str | type) -> list[str]:
    """Return the names of a transport's options. Raises BadInput for an unknown transport."""
    return _options(_class(kind))


def listens(kind: str | type, host: str, advertise: str | None) -> dict[str, str | None]:
    """Return the options ``host`` and ``advertise``, as far as this transport has them."""
    known = _options(_class(kind))
    given = {"host": host, "advertise": advertise}
    return {option: value for option, value in given.items() if option in known}


def _class(kind: str | type) -> Any:
    """Return the class of a transport. Raises BadInput for an unknown name."""
    if not isinstance(kind, str):
        return kind
    if kind not in _CLASSES:
        return _load_entry_point(kind)
    return getattr(import_module(f"kvpoll.runtime.transports.{kind}"), _CLASSES[kind])


def _load_entry_point(name: str) -> Any:
    entry_points = metadata.entry_points(group=ENTRY_POINT_GROUP)
    if name not in entry_points.names:
        raise BadInput(f"unknown transport {name!r}{nearest(name, installed_names())}")
    entry_point = entry_points[name]
    try:
        loaded = entry_point.load()
    except Exception as error:  # The import of another package can raise anything.
        raise BadInput(
            f"the transport {name} cannot be loaded from {entry_point.value}: {error}; "
            "reinstall the package that provides it"
        ) from None
    # Peers name the transport by this attribute, and must be able to find it again.
    own_name = getattr(loaded, "name", None)
    if own_name != name:
        raise BadInput(
            f"{entry_point.value} has the name {own_name!r}, but its entry point is {name!r}; "
            "make the two equal"
        )
    return loaded


def _options(transport_class: type) -> list[str]:
    """Return the constructor's parameters that follow self, node, epoch, wake and on_death."""
    code = inspect.unwrap(transport_class.__init__).__code__  # type: ignore[misc]
    return list(code.co_varnames[5 : code.co_argcount + code.co_kwonlyargcount])
