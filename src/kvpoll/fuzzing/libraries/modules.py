"""Makes the stand-ins importable under their libraries' names, and fits kvpoll's transports to the
virtual network.
"""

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
    """Call this before the tested code is imported. is_real: keep the libraries that
    are installed.
    """
    vars(memcpy)["compiled"] = None  # the C extension needs real sockets
    vars(wakeups)["_WITH_GIL"] = SimpleNamespace(
        eventfd_write=lambda file, _: os.eventfd_write(file, 1), eventfd_read=_clear_eventfd
    )
    # A wait would make the stand-in device run its pass at once, which hides a missing event.
    vars(device_waiter)["THREADS_MAX"] = 0
    vars(generations).update(listeners=dict, open_files=set)
    vars(transport).update(open_interfaces=list)
    vars(agent).update(listeners=dict, diverted=lambda *_: contextlib.nullcontext(0))
    # its cache would show a process the locks of other hosts
    vars(own_host)["_life"] = inspect.unwrap(own_host._life)
    if not is_real:
        provide(STAND_INS)
        setattr(NixlTransport, "_find_links", lambda *_: ("rdma",))  # noqa: B010  # the stand-in reads as a NIC does
    elif installed := real.classes():
        rebind(installed)


def _clear_eventfd(file: int, _: object) -> None:
    with contextlib.suppress(BlockingIOError):
        os.eventfd_read(file)


def provide(libraries: Mapping[str, object]) -> None:
    """Make stand-ins importable. libraries: by module name, a module or a dictionary of its
    members.
    """
    imported = []
    for name, source in sorted(libraries.items()):
        given = source if isinstance(source, Mapping) else vars(source)
        members = {
            key: value
            for key, value in given.items()
            if not key.startswith("__") or key == "__version__"
        }
        # a test may have imported it
        for key, old in vars(sys.modules[name]).items() if name in sys.modules else ():
            if isinstance(old, type) and members.get(key, old) is not old:
                imported.append((old, members[key]))
        vars(_new_module(name)).update(members)
    if imported:
        rebind(imported)


def _new_module(name: str) -> ModuleType:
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
