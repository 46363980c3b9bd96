"""What the rest of kvpoll needs to know about a transport before it creates one.

A transport's class declares this in its attribute ``properties``. A class without that attribute
gets the defaults. ``capabilities.py`` has what only a running transport can tell.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

MemorySharing = Literal["registration", "fabric", "legacy_ipc"]


class Library(NamedTuple):
    """The transfer library that a transport is built on.

    * title: its name in messages.
    * package: the beginning of the names of its distributions.
    * tested: the releases that the test suite runs.
    * sound_from: the first release without the flaw below.
    * flaw: what earlier releases do wrong.
    * response: what kvpoll does about that.
    * install: how to install it.
    * unverified: what the fence assumes of it, and kvpoll can neither enforce nor observe.
    """

    title: str
    package: str
    tested: tuple[str, ...]
    sound_from: str
    flaw: str
    response: str
    install: str = ""
    unverified: str = ""


@dataclass(frozen=True, kw_only=True)
class Properties:
    """The properties of one kind of transport.

    * between_hosts: it can move KV to another machine, so ``kvpoll doctor --hosts`` can test it.
    * moves_host_memory: it needs no GPU, so ``kvpoll doctor`` can write a test pattern through it.
    * listens_everywhere: its library listens on all interfaces, so ``kvpoll doctor`` tests it in a
      network namespace of its own.
    * registers_memory: it pins or exports the KV cache, so the engine must not remap that cache
      while the transport runs.
    * note: a caveat, which ``kvpoll doctor`` prints if the transport works.
    * library: the library that it is built on, if kvpoll checks that library's release.
    * before_model_loads: called with the transport's options, before the engine can start the
      library for its own use.
    * extensible_cache_variables: the defaults of environment variables, for a KV cache that the
      engine maps piece by piece.
    * memory_sharing: returns how peers reach registered GPU memory: by the "registration" alone,
      by "fabric" handles, or by "legacy_ipc". Without it, vLLM allocates for legacy CUDA IPC.
    * carried_options: its options that are filled from the settings of the engines' built-in
      connectors (``docs/recipes.md``): any of "nics", "protocol", "backend" and "parameters".
    * library_variables: a regular expression for the environment variables that its library reads.
    """

    between_hosts: bool = True
    moves_host_memory: bool = True
    listens_everywhere: bool = False
    registers_memory: bool = True
    note: str = ""
    library: Library | None = None
    before_model_loads: Callable[[Mapping[str, Any]], object] | None = None
    extensible_cache_variables: Mapping[str, str] = field(default_factory=dict)
    memory_sharing: Callable[[], MemorySharing] | None = None
    carried_options: tuple[str, ...] = ()
    library_variables: str = ""
