"""SGLang's Mooncake and NIXL backends, and kvpoll's, set up for a CPU and loopback.

Their classes are unmodified.
"""

from __future__ import annotations

import functools
import os
import sys
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from kvpoll.engines import identity
from kvpoll.fuzzing.backend.declaration import Backend, BackendClasses

MOONCAKE_ENGINE: Final = "sglang.srt.distributed.device_communicators.mooncake_transfer_engine"
LAUNCHED: Final = "KVPOLL_TEST_LAUNCHED_US"
"""The environment variable in which the fuzzer gives a rank its engine's start time."""

NIXL_IDLE_WAIT_US: Final = 1_000_000
"""How long NIXL's progress thread waits for an event. An event wakes it at once."""


def use_launch_time() -> None:
    """Make kvpoll's backend identify an engine by ``LAUNCHED``.

    It normally uses the start time of the parent process, which all engines share here.
    """
    if LAUNCHED in os.environ:
        backend: Any = import_module("kvpoll.engines.sglang.backend")
        backend._parent_start_us = lambda: int(os.environ[LAUNCHED])


def _built_in(module: str, prefix: str) -> BackendClasses:
    conn = import_module(f"sglang.srt.disaggregation.{module}.conn")
    return BackendClasses(
        manager=getattr(conn, f"{prefix}KVManager"),
        sender=getattr(conn, f"{prefix}KVSender"),
        receiver=getattr(conn, f"{prefix}KVReceiver"),
        bootstrap_server=getattr(conn, f"{prefix}KVBootstrapServer"),
    )


class Mooncake(Backend):
    """SGLang's Mooncake backend, over TCP."""

    def classes(self) -> BackendClasses:
        os.environ["MC_FORCE_TCP"] = "1"
        import_module("mooncake.engine")  # Raises ImportError now if the library is missing.
        import_module(MOONCAKE_ENGINE)
        return _built_in("mooncake", "Mooncake")

    def make_manager(self, kv_args: Any, mode: Any, server_args: Any) -> Any:
        """Start the transfer engine, as a server's model runner does, and create the manager."""
        import_module(MOONCAKE_ENGINE).init_mooncake_transfer_engine("127.0.0.1", 0, None)
        return super().make_manager(kv_args, mode, server_args)


class Nixl(Backend):
    """SGLang's NIXL backend, over UCX."""

    mixed_tp = False

    def classes(self) -> BackendClasses:
        os.environ.update(UCX_TLS="self,tcp,sm", UCX_NET_DEVICES="lo")
        import_module("nixl._api")
        return _built_in("nixl", "Nixl")

    def make_manager(self, kv_args: Any, mode: Any, server_args: Any) -> Any:
        """Create the manager, for KV in host memory."""
        agent = import_module("nixl._api").nixl_agent
        # The fuzzer's stand-in for NIXL has no native bindings.
        if bindings := getattr(sys.modules[agent.__module__], "nixlBind", None):
            _adapt_nixl(agent, bindings)
        return super().make_manager(kv_args, mode, server_args)


@functools.cache
def _adapt_nixl(agent: type, bindings: Any) -> None:
    """Have NIXL treat SGLang's VRAM as DRAM, and let its progress thread sleep when idle.

    That thread would otherwise take a core for each rank.
    """
    create = bindings.nixlAgent

    def create_sleeping_agent(name: str, config: Any) -> Any:
        config.pthrDelay = NIXL_IDLE_WAIT_US
        return create(name, config)

    def set_attribute(self: Any, name: str, value: Any) -> None:
        # The constructor fills this table of memory types, so it is changed as it is assigned.
        if name == "nixl_mems":
            value = value | {"VRAM": value["DRAM"]}
        object.__setattr__(self, name, value)

    bindings.nixlAgent = create_sleeping_agent
    setattr(agent, "__setattr__", set_attribute)  # noqa: B010


class Mori(Backend):
    """SGLang's mori backend.

    Its library needs an AMD GPU, so it runs only in the fuzzer, over a stand-in.
    """

    def __init__(self) -> None:
        # The stand-in is imported only now, because it needs greenlet.
        Mori.libraries = import_module("kvpoll.fuzzing.libraries.mori").LIBRARIES

    def classes(self) -> BackendClasses:
        return _built_in("mori", "Mori")


class Kvpoll(Backend):
    """kvpoll's backend. Its methods do what the backend's hooks do in a server."""

    def classes(self) -> BackendClasses:
        for slow in (
            "sglang.srt.managers.scheduler",
            "transformers.models.llama.configuration_llama",
        ):
            import_module(slow)  # Once here, and not again in every forked rank.
        return BackendClasses(**import_module("kvpoll.engines.sglang.backend").CLASSES)

    def make_manager(self, kv_args: Any, mode: Any, server_args: Any) -> Any:
        use_launch_time()
        if hasattr(kv_args, "kvpoll_pool"):  # A real scheduler has made the arguments.
            return super().make_manager(kv_args, mode, server_args)
        # The suite has no scheduler that the backend could hook.
        vars(import_module("kvpoll.engines.sglang.hooks"))["install"] = lambda hooks: None
        # The suite has plain buffers, and no pool that ``plugin.note_pool`` could attach.
        kv_args.kvpoll_pool = SimpleNamespace(start_layer=0)
        manager = super().make_manager(kv_args, mode, server_args)
        manager.rows = import_module("kvpoll.engines.sglang.caches").Rows(kv_args, "cpu")
        return manager

    def opened(self, transfer: Any, prompt: bytes) -> None:
        transfer.prompt = identity.digest(list(prompt), ())

    def begin_step(self, manager: Any) -> None:
        manager.endpoint.progressed()


BUILT_IN: Final = {"mooncake": Mooncake, "nixl": Nixl, "mori": Mori, "kvpoll": Kvpoll}


def title_of(suite: Backend) -> str:
    """The installed release of SGLang, and the name of a backend."""
    name = type(suite).__name__
    if type(suite).__module__.startswith("kvpoll.") and name.lower() in BUILT_IN:
        name = name.lower()
    return f"SGLang {import_module('sglang.version').__version__}, {name}"
