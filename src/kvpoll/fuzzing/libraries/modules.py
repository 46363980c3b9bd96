"""Makes the stand-ins importable under their libraries' names, and fits kvpoll to them."""

from __future__ import annotations

import contextlib
import inspect
import os
import sys
from collections.abc import Mapping
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Final

from kvpoll.fuzzing.libraries import mooncake, nixl, real
from kvpoll.fuzzing.system.rebinding import rebind
from kvpoll.runtime.hosting import device_waiter
from kvpoll.runtime.system import own_host, wakeups
from kvpoll.runtime.transports.agents import generations
from kvpoll.runtime.transports.mooncake import agent, transport
from kvpoll.runtime.transports.nixl import stalled
from kvpoll.runtime.transports.nixl.transport import NixlTransport
from kvpoll.runtime.transports.plans import memcpy

STAND_INS: Final = {
    "nixl": nixl,
    "nixl._api": nixl,
    "nixl._bindings": nixl,
    "mooncake": mooncake,
    "mooncake.engine": mooncake,
}


def install(is_real: bool = False) -> None:
    """Provide NIXL and Mooncake, before the tested code is imported.

    is_real: use the libraries that are installed, with faults on top.
    """
    _adapt_kvpoll()
    if not is_real:
        provide(STAND_INS)
        # The stand-in reads as a NIC does.
        setattr(NixlTransport, "_find_links", lambda *_: ("rdma",))  # noqa: B010
    elif installed := real.classes():
        rebind(installed)


def _adapt_kvpoll() -> None:
    """Keep kvpoll's runtime out of native code and the real host's state."""
    vars(memcpy)["compiled"] = None  # The C extension needs real sockets.
    vars(wakeups)["_WITH_GIL"] = SimpleNamespace(
        eventfd_write=lambda file, _: os.eventfd_write(file, 1), eventfd_read=_clear_eventfd
    )
    # A wait would make the stand-in device run its pass at once, which hides a missing event.
    vars(device_waiter)["THREADS_MAX"] = 0
    # These look at the real process's sockets and files. Each now returns an empty collection.
    vars(generations).update(listeners=dict, open_files=set)
    vars(transport).update(open_interfaces=list)
    vars(stalled).update(open_files=set)
    vars(agent).update(listeners=dict, diverted=lambda *_: contextlib.nullcontext(0))
    # Mooncake writes as with reads=false, so that the library's faults reach the KV.
    setattr(transport.MooncakeTransport, "_write_hazard", lambda _: None)  # noqa: B010
    # Each virtual process counts as a host, and the cache would show it the locks of the others.
    vars(own_host)["_life"] = inspect.unwrap(own_host._life)


def _clear_eventfd(file: int, _: object) -> None:
    with contextlib.suppress(BlockingIOError):
        os.eventfd_read(file)


def provide(libraries: Mapping[str, object]) -> None:
    """Make stand-ins importable. libraries: by name, a module or a dictionary of its members."""
    superseded: list[tuple[object, object]] = []
    for name, source in sorted(libraries.items()):  # A package comes before its modules.
        members = _members_of(source)
        # A test may have imported the real library, and hold its classes.
        former = vars(sys.modules[name]) if name in sys.modules else {}
        for key, old in former.items():
            if isinstance(old, type) and key in members and members[key] is not old:
                superseded.append((old, members[key]))
        vars(_new_module(name)).update(members)
    if superseded:
        rebind(superseded)


def _members_of(source: object) -> dict[str, object]:
    members = source if isinstance(source, Mapping) else vars(source)
    return {
        name: value
        for name, value in members.items()
        if not name.startswith("__") or name == "__version__"
    }


def _new_module(name: str) -> ModuleType:
    """Register an empty module, and its parent packages if those cannot be imported."""
    parent, _, last = name.rpartition(".")
    module = ModuleType(name)
    vars(module).update(__spec__=ModuleSpec(name, None), __path__=[])
    if parent:
        try:
            package = import_module(parent)
        except ImportError:
            package = _new_module(parent)
        setattr(package, last, module)
    sys.modules[name] = module
    return module
