"""Makes the stand-ins importable as ``nixl`` and ``mooncake``, and fits kvpoll's transports to the virtual network."""

from __future__ import annotations

import contextlib
import os
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Final

from kvpoll.runtime.transports.agents import generations
from kvpoll.runtime.transports.mooncake import transport
from kvpoll.runtime.transports.plans import memcpy
from kvpoll.runtime.transports.writing import writer_thread
from kvpoll.testing.fuzzing.libraries import mooncake, nixl, real
from kvpoll.testing.fuzzing.system.rebinding import rebind

STAND_INS: Final = {
    "nixl": nixl,
    "nixl._api": nixl,
    "nixl._bindings": nixl,
    "mooncake": mooncake,
    "mooncake.engine": mooncake,
}


def install(is_real: bool = False) -> None:
    """Call this before the tested code is imported. is_real: keep the libraries that are installed."""
    vars(memcpy)["compiled"] = None  # the C extension needs real sockets
    vars(writer_thread)["_WITH_GIL"] = SimpleNamespace(
        eventfd_write=lambda file, _: os.eventfd_write(file, 1), eventfd_read=lambda file, _: os.eventfd_read(file)
    )
    vars(generations).update(listeners=dict, open_files=set)
    vars(transport).update(open_interfaces=list, listeners=dict, diverted=lambda *_: contextlib.nullcontext(0))
    imported = real.classes() if is_real else []
    for name, source in () if is_real else STAND_INS.items():
        classes = {key: value for key, value in vars(source).items() if key.startswith(("nixl", "TransferEngine"))}
        loaded = vars(sys.modules[name]) if name in sys.modules else {}  # a test module may have imported it
        imported += [(loaded[key], each) for key, each in classes.items() if key in loaded]
        module = sys.modules[name] = ModuleType(name)
        vars(module).update(classes, __spec__=ModuleSpec(name, None), __path__=[])
        if "." in name:
            setattr(sys.modules[name.partition(".")[0]], name.partition(".")[2], module)
    if imported:
        rebind(imported)
