"""Ways to move KV bytes between processes, all behind the one interface of ``interface.py``.

``make`` builds one, by name or from a class of the user's own. Each is imported when it is asked for: an engine that is
not installed costs nothing.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from importlib import import_module
from typing import Any, Final

from kvpoll.runtime.transports.interface import Death, Region, Transport, Wake
from kvpoll.runtime.transports.retired import RETIRED_OPTIONS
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


def make(kind: str | type, node: str, epoch: int, wake: Wake, on_death: Death, **options: Any) -> Transport:
    """One side of the data path of this process. ``options`` are those of the transport's class.

    Raises BadInput for a name that there is none of, an option that the transport does not have, and an engine that is
    not installed or cannot be imported; TransportError when it cannot start.
    """
    transport: Transport = checked(kind, options)(node, epoch, wake, on_death, **options)
    return transport


def checked(kind: str | type, options: Iterable[str]) -> Any:
    """The class of a transport. Raises BadInput for an unknown name, and for an option that it does not have."""
    made = _class(kind)
    known = _options(made)
    for option in options:
        if option not in known and option not in RETIRED_OPTIONS.get(made.name, ()):
            raise BadInput(f"the transport {made.name} has no option {option!r}{nearest(option, known)}")
    return made


def allocate(kind: str | type, nbytes: int) -> Region | None:
    """Memory that this transport can share with other processes; None where any memory will do."""
    made = getattr(_class(kind), "allocate", None)
    region: Region | None = made(nbytes) if made is not None else None
    return region


def listens(kind: str | type, host: str, advertise: str | None) -> dict[str, str | None]:
    """The options that tell this transport where to listen and what to tell peers, as far as it has them."""
    known = _options(_class(kind))
    return {option: value for option, value in (("host", host), ("advertise", advertise)) if option in known}


def _class(kind: str | type) -> Any:
    """The class of a transport. Raises BadInput for a name that there is none of."""
    if not isinstance(kind, str):
        return kind
    if kind == "memory":  # a test double, so it is not in NAMES
        from kvpoll.runtime.transports.memory import MemoryTransport

        return MemoryTransport
    if kind not in _CLASSES:
        raise BadInput(f"unknown transport {kind!r}{nearest(kind, NAMES)}")
    return getattr(import_module(f"kvpoll.runtime.transports.{kind}"), _CLASSES[kind])


def _options(made: type) -> list[str]:
    """Names of the options that a transport's class takes, after the four that all have."""
    code = inspect.unwrap(made.__init__).__code__  # type: ignore[misc]
    return list(code.co_varnames[5 : code.co_argcount + code.co_kwonlyargcount])
