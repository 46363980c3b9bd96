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
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.fuzzing.libraries import mooncake, nixl
from kvpoll.fuzzing.libraries.fabric import Port, Rows, Transfer
from kvpoll.fuzzing.libraries.interface import interface
from kvpoll.fuzzing.libraries.nixl import Descriptors, Text
from kvpoll.fuzzing.virtual.kernel import REAL, polled

TRANSFER_LIMIT_S: Final = 20.0
NOTIFICATION_S: Final = 0.005
"""The real time that a notification is given to arrive."""


PROGRESS_DELAY_US: Final = 1000
"""How long a NIXL agent's progress thread sleeps. By default it spins, and takes a core."""


def classes() -> list[tuple[type, type]]:
    """Return the class of each installed library, with its replacement that has faults.

    This also sets both libraries to TCP on loopback.
    """
    os.environ.update(UCX_TLS="self,tcp", UCX_NET_DEVICES="lo", MC_FORCE_TCP="1")
    pairs = []
    with contextlib.suppress(ImportError):
        agent = import_module("nixl._api").nixl_agent
        pairs.append((agent, _nixl_with_faults(agent)))
    with contextlib.suppress(ImportError):
        engine = import_module("mooncake.engine").TransferEngine
        pairs.append((engine, type("TransferEngine", (_Mooncake,), {"real": (engine,)})))
    return pairs


def _nixl_with_faults(agent: type) -> type:
    bindings = sys.modules[agent.__module__].nixlBind
    bindings.nixlAgent = partial(_create_sleeping_agent, bindings.nixlAgent)
    # A caller may find the bindings through the class's module, so that stays NIXL's.
    members = {"error": bindings.nixlBackendError, "__module__": agent.__module__}
    calls = nixl.agent_calls(bindings)
    add_faults = interface({name: calls[name] for name in calls if hasattr(agent, name)})
    return add_faults(type("nixl_agent", (_Nixl, agent), members))


def _create_sleeping_agent(create: Callable[..., object], name: str, config: Any) -> object:
    config.pthrDelay = PROGRESS_DELAY_US
    return create(name, config)


class _Prepared(NamedTuple):
    """What a prepared descriptor list was made of."""

    agent: Text
    rows: Rows


class _Nixl:
    """Comes before NIXL's ``nixl_agent`` among the bases of a class.

    It notes the ranges of each handle, which NIXL does not reveal. NIXL's own objects are typed as
    ``Any``, because the library is optional.
    """

    error: type[Exception]

    def __init__(self, agent_name: str, *args: object, **kwargs: object) -> None:
        self._port = Port(agent_name)
        self._prepared: dict[object, _Prepared] = {}
        nixl.set_up(self._port, "init", self.error)
        self._real().__init__(agent_name, *args, **kwargs)
        weakref.finalize(self, self._port.close)

    def _real(self) -> Any:
        return super()

    def _peer(self, name: Text) -> Port:
        return self._port.fabric.ports[nixl.text_of(name)]

    def register_memory(self, *args: object, **kwargs: object) -> object:
        nixl.set_up(self._port, "register", self.error)
        return self._real().register_memory(*args, **kwargs)

    def add_remote_agent(self, metadata: bytes) -> Text:
        name: Text = self._real().add_remote_agent(metadata)
        if not self._port.connect(self._peer(name)):
            self._real().remove_remote_agent(name)
            raise self.error("NIXL_ERR_BACKEND")
        return name

    def prep_xfer_dlist(
        self, agent_name: Text, xfer_list: Descriptors, *args: object, **kwargs: object
    ) -> object:
        prepared = self._real().prep_xfer_dlist(agent_name, xfer_list, *args, **kwargs)
        self._prepared[prepared] = _Prepared(agent_name, _rows(xfer_list))
        return prepared

    def make_prepped_xfer(
        self, operation: str, *args: Any, **kwargs: object
    ) -> nixl.nixl_xfer_handle:
        native = self._real().make_prepped_xfer(operation, *args, **kwargs)
        local_list, local_indices, remote_list, remote_indices, *_ = args
        local = self._prepared[local_list]
        remote = self._prepared[remote_list]
        return nixl.nixl_xfer_handle(
            native, operation, local.rows[local_indices], remote.rows[remote_indices], remote.agent
        )

    def initialize_xfer(
        self, operation: str, *args: Any, **kwargs: object
    ) -> nixl.nixl_xfer_handle:
        native = self._real().initialize_xfer(operation, *args, **kwargs)
        local, remote, peer, *_ = args
        return nixl.nixl_xfer_handle(native, operation, _rows(local), _rows(remote), peer)

    def transfer(self, handle: nixl.nixl_xfer_handle, notif_msg: bytes = b"") -> str:
        move = partial(self._move, handle.native, notif_msg)
        peer = self._peer(handle.peer)
        handle.posted = self._port.fabric.post(
            self._port, peer, handle.ranges, handle.is_read, move
        )
        return self.check_xfer_state(handle)

    def _move(self, native: object, notification: bytes) -> bool:
        """Have NIXL do a transfer, in real time, and return whether it has succeeded."""
        state = "ERR"
        end_s = REAL.monotonic() + TRANSFER_LIMIT_S
        with contextlib.suppress(Exception):  # NIXL's exceptions share no class.
            state = self._real().transfer(native, notification)
            while state == "PROC" and REAL.monotonic() < end_s:
                REAL.sleep(0.001)
                state = self._real().check_xfer_state(native)
        REAL.sleep(NOTIFICATION_S)
        return state == "DONE"

    def check_xfer_state(self, handle: nixl.nixl_xfer_handle) -> str:
        if handle.posted is None or handle.posted.is_ok:
            return str(self._real().check_xfer_state(handle.native))
        if handle.posted.is_ok is False:
            raise self.error("NIXL_ERR_BACKEND")
        polled()
        return "PROC"

    def get_xfer_telemetry(self, handle: nixl.nixl_xfer_handle) -> object:
        return self._real().get_xfer_telemetry(handle.native)

    def send_notif(self, remote_agent_name: Text, *args: object, **kwargs: object) -> None:
        if self._port.fabric.fire("notify", self._port, self._peer(remote_agent_name)):
            raise self.error("NIXL_ERR_BACKEND")
        self._real().send_notif(remote_agent_name, *args, **kwargs)
        REAL.sleep(NOTIFICATION_S)

    def get_new_notifs(self, *args: object) -> object:
        polled()
        return self._real().get_new_notifs(*args)


def _rows(descriptors: Descriptors) -> Rows:
    if hasattr(descriptors, "descCount"):  # One of NIXL's own lists.
        descriptors = [descriptors[index] for index in range(descriptors.descCount())]
    return nixl.rows_of(descriptors)


class _Mooncake(mooncake.TransferEngine):
    """Passes each call to a real engine."""

    real: tuple[type]
    """The real engine's class, in a tuple, where ``rebind`` leaves it."""

    def _listen(self, *arguments: object) -> int:
        [engine_class] = self.real
        self._engine = engine_class()
        # The caller's host name and metadata server, but always over TCP.
        if status := self._engine.initialize(*arguments[:2], "tcp", ""):
            raise RuntimeError(f"Mooncake does not start: status {status}")
        return int(self._engine.get_rpc_port())

    def _register(self, address: int, size: int) -> int:
        return int(self._engine.register_memory(address, size))

    def _unregister(self, address: int) -> int:
        return int(self._engine.unregister_memory(address))

    def _post(self, peer: Port, rows: Rows, is_read: bool) -> Transfer:
        engine = self._engine
        transfer = engine.batch_transfer_sync_read if is_read else engine.batch_transfer_sync_write
        local, remote, lengths = np.transpose(rows).tolist()

        def move() -> bool:
            return bool(transfer(f"127.0.0.1:{peer.name}", local, remote, lengths) == mooncake.OK)

        ranges = mooncake.ranges_of(rows, is_read)
        return self._port.fabric.post(self._port, peer, ranges, is_read, move)
