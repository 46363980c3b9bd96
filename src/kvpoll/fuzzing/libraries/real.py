"""Runs a case over the installed NIXL and Mooncake, to confirm a finding.

The library checks each call, moves the bytes and sends the notifications. The fabric only decides
when a transfer is handed to it, or that it fails instead. A partial transfer moves nothing here.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any, Final

import numpy as np

from kvpoll.fuzzing.libraries import mooncake, nixl
from kvpoll.fuzzing.libraries.fabric import Port
from kvpoll.fuzzing.libraries.interface import (
    interface,
)
from kvpoll.fuzzing.virtual.kernel import REAL, polled

TRANSFER_LIMIT_S: Final = 20.0
NOTIFICATION_S: Final = 0.005
"""The real time that a notification is given to arrive."""


def classes() -> list[tuple[Any, Any]]:
    """The class of each installed library, and its subclass with faults. Both libraries are set to
    TCP on loopback.
    """
    os.environ.update(UCX_TLS="self,tcp", UCX_NET_DEVICES="lo", MC_FORCE_TCP="1")
    found = []
    with contextlib.suppress(ImportError):
        agent = import_module("nixl._api").nixl_agent
        bindings = sys.modules[agent.__module__].nixlBind
        bindings.nixlAgent = partial(_sleeping, bindings.nixlAgent)
        # leads to the bindings
        members = {"error": bindings.nixlBackendError, "__module__": agent.__module__}
        calls = nixl.agent_calls(bindings)
        add_faults = interface({name: calls[name] for name in calls if hasattr(agent, name)})
        found.append((agent, add_faults(type("nixl_agent", (_Nixl, agent), members))))
    with contextlib.suppress(ImportError):
        engine = import_module("mooncake.engine").TransferEngine
        found.append((engine, type("TransferEngine", (_Mooncake,), {"real": [engine]})))
    return found


def _sleeping(create: Callable[..., Any], name: str, config: Any) -> Any:
    """By default, the progress thread of each agent takes a core."""
    config.pthrDelay = 1000
    return create(name, config)


class _Nixl:
    """Comes before NIXL's ``nixl_agent``. It notes the ranges of each handle, which NIXL does not
    tell.
    """

    error: type[Exception]
    agent: Any

    def __init__(self, agent_name: str, *arguments: Any, **more: Any) -> None:
        self._port, self._prepared = Port(agent_name), dict[Any, tuple[Any, Any]]()
        nixl.set_up(self._port, "init", self.error)
        self._real().__init__(agent_name, *arguments, **more)
        weakref.finalize(self, self._port.close)

    def _real(self) -> Any:
        return super()

    def register_memory(self, *arguments: Any, **more: Any) -> Any:
        nixl.set_up(self._port, "register", self.error)
        return self._real().register_memory(*arguments, **more)

    def add_remote_agent(self, metadata: bytes) -> Any:
        name = self._real().add_remote_agent(metadata)
        if not self._port.fabric.connects(self._port, self._peer(name)):
            self._real().remove_remote_agent(name)
            raise self.error("NIXL_ERR_BACKEND")
        return name

    def _peer(self, name: Any) -> Port:
        return self._port.fabric.ports[nixl.text_of(name)]

    def prep_xfer_dlist(self, agent_name: Any, xfer_list: Any, *arguments: Any, **more: Any) -> Any:
        prepared = self._real().prep_xfer_dlist(agent_name, xfer_list, *arguments, **more)
        self._prepared[prepared] = agent_name, _rows(xfer_list)
        return prepared

    def make_prepped_xfer(
        self, operation: str, *arguments: Any, **more: Any
    ) -> nixl.nixl_xfer_handle:
        real = self._real().make_prepped_xfer(operation, *arguments, **more)
        (_, local), (peer, remote) = self._prepared[arguments[0]], self._prepared[arguments[2]]
        return nixl.nixl_xfer_handle(
            real, operation, local[arguments[1]], remote[arguments[3]], peer
        )

    def initialize_xfer(
        self, operation: str, *arguments: Any, **more: Any
    ) -> nixl.nixl_xfer_handle:
        real = self._real().initialize_xfer(operation, *arguments, **more)
        return nixl.nixl_xfer_handle(
            real, operation, _rows(arguments[0]), _rows(arguments[1]), arguments[2]
        )

    def transfer(self, handle: nixl.nixl_xfer_handle, notif_msg: bytes = b"") -> str:
        move = partial(self._move, handle.native, notif_msg)
        handle.posted = self._port.fabric.post(
            self._port, self._peer(handle.peer), handle.ranges, handle.is_read, move
        )
        return self.check_xfer_state(handle)

    def _move(self, real: Any, notification: bytes) -> bool:
        state, end_s = "ERR", REAL.monotonic() + TRANSFER_LIMIT_S
        with contextlib.suppress(Exception):  # NIXL's exceptions share no class
            state = self._real().transfer(real, notification)
            while state == "PROC" and REAL.monotonic() < end_s:
                REAL.sleep(0.001)
                state = self._real().check_xfer_state(real)
        REAL.sleep(NOTIFICATION_S)
        return state == "DONE"

    def check_xfer_state(self, handle: nixl.nixl_xfer_handle) -> str:
        if handle.posted is None or handle.posted.is_ok:
            return str(self._real().check_xfer_state(handle.native))
        if handle.posted.is_ok is False:
            raise self.error("NIXL_ERR_BACKEND")
        polled()
        return "PROC"

    def get_xfer_telemetry(self, handle: nixl.nixl_xfer_handle) -> Any:
        return self._real().get_xfer_telemetry(handle.native)

    def send_notif(self, remote_agent_name: Any, *arguments: Any, **more: Any) -> None:
        if self._port.fabric.fire("notify", self._port, self._peer(remote_agent_name)):
            raise self.error("NIXL_ERR_BACKEND")
        self._real().send_notif(remote_agent_name, *arguments, **more)
        REAL.sleep(NOTIFICATION_S)

    def get_new_notifs(self, *arguments: Any) -> Any:
        polled()
        return self._real().get_new_notifs(*arguments)


def _rows(descriptors: Any) -> Any:
    if hasattr(descriptors, "descCount"):
        descriptors = [descriptors[index] for index in range(descriptors.descCount())]
    return nixl.rows_of(descriptors)


class _Mooncake(mooncake.TransferEngine):
    """Passes each call to a real engine. real: its class, in a list, where ``rebind`` leaves it."""

    real: list[Any]

    def _listen(self, *arguments: Any) -> int:
        self._engine = self.real[0]()
        if status := self._engine.initialize(*arguments[:2], "tcp", ""):
            raise RuntimeError(f"Mooncake does not start: status {status}")
        return int(self._engine.get_rpc_port())

    def _register(self, address: int, size: int) -> int:
        return int(self._engine.register_memory(address, size))

    def _unregister(self, address: int) -> int:
        return int(self._engine.unregister_memory(address))

    def _post(self, peer: Port, rows: Any, is_read: bool) -> Any:
        call = (
            self._engine.batch_transfer_sync_read
            if is_read
            else self._engine.batch_transfer_sync_write
        )
        arguments = f"127.0.0.1:{peer.name}", *np.transpose(rows).tolist()
        ranges = mooncake.ranges_of(rows, is_read)
        return self._port.fabric.post(
            self._port, peer, ranges, is_read, lambda: call(*arguments) == 0
        )
