"""A stand-in for ``nixl._api`` and ``nixl._bindings`` with the UCX backend, under NIXL's names."""

# ruff: noqa: N801

from __future__ import annotations

import enum
import json
import pickle
import sys
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from types import ModuleType, SimpleNamespace
from typing import Any, Final, Literal

import numpy as np
from numpy.typing import ArrayLike

from kvpoll.fuzzing.libraries.fabric import Port, Rows, Transfer, is_registered
from kvpoll.fuzzing.libraries.interface import (
    BLOCKS,
    LOCAL,
    Behavior,
    interface,
    raises,
)
from kvpoll.fuzzing.virtual.kernel import Message, polled

OWN_AGENT: Final = "NIXL_INIT_AGENT"
"""In ``prep_xfer_dlist``, this name or an empty one means the calling agent."""

STRIDED_COLUMNS: Final = 5
"""A row of such an array is (address, length, device, stride, count)."""

Text = str | bytes
"""NIXL takes an agent's name and a notification as either."""

Descriptors = Any
"""A tensor, a list of tensors or of tuples, an array, or the result of ``get_xfer_descs``."""


class nixlBackendError(Exception):
    """A call has failed, and the connection is intact."""


class nixlRemoteDisconnectError(Exception):
    """The connection has broken. Calls for that peer fail until it is removed and added again."""


class nixlNotFoundError(Exception):
    """The agent is unknown, or the memory is not registered."""


class nixlInvalidParamError(Exception):
    """The descriptors or indices do not fit together."""


class nixlRepostActiveError(Exception):
    """The transfer is still in progress."""


class nixlNotPostedError(Exception):
    """The transfer has not been posted."""


class nixlNoTelemetryError(Exception):
    """The agent has recorded no telemetry."""


class nixlCancelledError(Exception):
    """Never raised here."""


nixl_thread_sync_t = enum.Enum(
    "nixl_thread_sync_t",
    "NIXL_THREAD_SYNC_NONE NIXL_THREAD_SYNC_STRICT NIXL_THREAD_SYNC_RW NIXL_THREAD_SYNC_DEFAULT",
)
nixlXferTelemetry = SimpleNamespace  # noqa: N816


class nixl_agent_config:
    """No setting changes what the stand-in does."""

    def __init__(self, *_: object, **settings: object) -> None:
        vars(self).update(settings)


@interface({"trim": LOCAL, "release": BLOCKS})
class _Descriptors:
    """A list of memory ranges.

    * rows: (address, length) of each. None once the list has been released.
    * agent: the peer that they belong to, once they are prepared.
    """

    def __init__(self, rows: Rows, agent: str = "") -> None:
        self.rows: Any = rows
        self.agent = agent

    def trim(self) -> _Descriptors:
        return self

    def release(self) -> None:
        self.rows = None


@dataclass
class _Remote:
    """What an agent knows of a peer. regions: its memory, as of its metadata."""

    port: Port
    regions: dict[int, int]
    is_broken: bool = False

    def connected(self) -> Port:
        if self.is_broken:
            raise nixlRemoteDisconnectError("NIXL_ERR_REMOTE_DISCONNECT")
        return self.port


class _Native:
    """The native agent, which is destroyed with its last reference."""


def _is_in_progress(handle: nixl_xfer_handle) -> bool:
    return not handle.is_released and handle.posted is not None and handle.posted.is_ok is None


def _is_for_peer(agent: object, agent_name: Text, *args: object, **kwargs: object) -> bool:
    return text_of(agent_name) not in ("", OWN_AGENT)


def agent_calls(bindings: ModuleType) -> dict[str, Behavior]:
    """Return the interface of ``nixl_agent``, with the exceptions of these bindings.

    The errors are those of NIXL's ``src/core/nixl_agent.cpp`` over any backend. Its bindings turn
    each into an exception, except in ``invalidateRemoteMD`` and ``checkRemoteMD``. Errors that only
    wrong arguments or a missing backend cause are not injected.
    """
    backend_error = raises(bindings.nixlBackendError, "NIXL_ERR_BACKEND")
    in_backend = Behavior(failure=backend_error)
    connects = Behavior(failure=backend_error, waits_for_peer=True)
    # Older releases of NIXL have no telemetry.
    no_telemetry = getattr(bindings, "nixlNoTelemetryError", bindings.nixlBackendError)
    return {
        "__init__": in_backend,
        "get_plugin_list": LOCAL,
        "create_backend": in_backend,
        "get_xfer_descs": LOCAL,
        "get_reg_descs": LOCAL,
        "get_serialized_descs": LOCAL,
        "deserialize_descs": LOCAL,
        "register_memory": in_backend,
        "deregister_memory": BLOCKS,
        # NIXL forgets a peer's memory when it notices a disconnect.
        "prep_xfer_dlist": Behavior(
            failure=raises(bindings.nixlNotFoundError, "NIXL_ERR_NOT_FOUND"),
            fails_only_if=_is_for_peer,
        ),
        "get_agent_metadata": BLOCKS,
        "add_remote_agent": connects,
        "remove_remote_agent": BLOCKS,
        "check_remote_metadata": BLOCKS,
        "make_connection": connects,
        "make_prepped_xfer": in_backend,
        "initialize_xfer": in_backend,
        "transfer": in_backend,
        "check_xfer_state": BLOCKS,
        "get_xfer_telemetry": Behavior(failure=raises(no_telemetry, "NIXL_ERR_NO_TELEMETRY")),
        "release_xfer_handle": Behavior(
            failure=raises(bindings.nixlRepostActiveError, "NIXL_ERR_REPOST_ACTIVE"),
            fails_only_if=lambda agent, handle: _is_in_progress(handle),
        ),
        "release_dlist_handle": BLOCKS,
        "send_notif": in_backend,
        "get_new_notifs": in_backend,
        "update_notifs": in_backend,
    }


@interface(
    {
        "release": Behavior(
            failure=raises(nixlRepostActiveError, "NIXL_ERR_REPOST_ACTIVE"),
            fails_only_if=_is_in_progress,
        )
    }
)
class nixl_xfer_handle:
    """A transfer that can be posted. Releasing the handle does not stop it.

    native: what the handle keeps alive. That is its agent, or a real library's handle.
    """

    def __init__(
        self,
        native: object,
        operation: str,
        local: Rows,
        remote: Rows,
        peer: Text,
        notification: Text = b"",
    ) -> None:
        source, target = {"READ": (remote, local), "WRITE": (local, remote)}[operation]
        self.native = native
        self.peer = peer
        self.notification = notification
        self.is_read = operation == "READ"
        source_addresses = source[:, 0]
        self.ranges = np.column_stack((source_addresses, target)).tolist()
        self.posted: Transfer | None = None
        self.is_released = False

    def release(self) -> None:
        self.is_released = True


@interface(agent_calls(sys.modules[__name__]))
class nixl_agent:
    """One agent. As in NIXL, failures raise, and a notification follows its transfer's bytes."""

    def __init__(
        self,
        agent_name: str,
        nixl_conf: nixl_agent_config | None = None,
        instantiate_all: bool = False,
    ) -> None:
        self.name = agent_name
        self.agent = _Native()
        self.notifs: dict[str, list[bytes]] = {}
        self._port = Port(agent_name)
        self._remotes: dict[str, _Remote] = {}
        weakref.finalize(self.agent, self._port.close)
        set_up(self._port, "init")

    def get_plugin_list(self) -> list[str]:
        return ["UCX"]

    def create_backend(self, backend: str, *_: object) -> None:
        if backend != "UCX":
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")

    # -- memory

    def get_xfer_descs(self, descs: Descriptors, mem_type: str | None = None) -> _Descriptors:
        return descs if isinstance(descs, _Descriptors) else _Descriptors(rows_of(descs))

    get_reg_descs = get_xfer_descs
    get_serialized_descs = staticmethod(pickle.dumps)
    deserialize_descs = staticmethod(pickle.loads)

    def register_memory(
        self, reg_list: Descriptors, mem_type: str | None = None, backends: Sequence[str] = ()
    ) -> _Descriptors:
        set_up(self._port, "register")
        descriptors = self.get_xfer_descs(reg_list)
        regions = self._port.regions
        for address, length in descriptors.rows.tolist():
            regions[address] = max(length, regions.get(address, 0))
        return descriptors

    def deregister_memory(self, dereg_list: _Descriptors, backends: Sequence[str] = ()) -> None:
        """Peers that have the metadata can still write."""
        for address, _ in dereg_list.rows.tolist():
            self._port.regions.pop(address, None)

    def prep_xfer_dlist(
        self,
        agent_name: Text,
        xfer_list: Descriptors,
        mem_type: str | None = None,
        backends: Sequence[str] = (),
    ) -> _Descriptors:
        peer = text_of(agent_name).removeprefix(OWN_AGENT)
        rows = self.get_xfer_descs(xfer_list).rows
        regions = self._remote(peer).regions if peer else self._port.regions
        if not is_registered(regions, rows):
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")
        return _Descriptors(rows, peer)

    # -- peers

    def get_agent_metadata(self) -> bytes:
        return json.dumps([self.name, list(self._port.regions.items())]).encode()

    def add_remote_agent(self, metadata: bytes) -> bytes:
        name, regions = json.loads(metadata)
        peer = self._port.fabric.ports[name]
        if name not in self._remotes and not self._port.connect(peer):
            raise nixlBackendError("NIXL_ERR_BACKEND")
        remote = self._remotes.setdefault(name, _Remote(peer, regions={}))
        remote.regions.update(regions)
        return str(name).encode()

    def remove_remote_agent(self, agent: Text) -> None:
        self._remotes.pop(text_of(agent), None)

    def check_remote_metadata(self, agent: Text, descs: Descriptors = None) -> bool:
        return text_of(agent) in self._remotes

    def make_connection(self, remote_agent: Text, backends: Sequence[str] = ()) -> None:
        self._remote(remote_agent)

    def _remote(self, name: Text) -> _Remote:
        remote = self._remotes.get(text_of(name))
        if remote is None:
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")
        return remote

    # -- transfers

    def make_prepped_xfer(
        self,
        operation: str,
        local_xfer_side: _Descriptors,
        local_indices: ArrayLike,
        remote_xfer_side: _Descriptors,
        remote_indices: ArrayLike,
        notif_msg: Text = b"",
        *_: object,
        **kwargs: object,
    ) -> nixl_xfer_handle:
        local = _select(local_xfer_side, local_indices)
        remote = _select(remote_xfer_side, remote_indices)
        return self._handle(operation, local, remote, remote_xfer_side.agent, notif_msg)

    def initialize_xfer(
        self,
        operation: str,
        local_descs: Descriptors,
        remote_descs: Descriptors,
        remote_agent: Text,
        notif_msg: Text = b"",
        **_: object,
    ) -> nixl_xfer_handle:
        local = self.prep_xfer_dlist(OWN_AGENT, local_descs)
        remote = self.prep_xfer_dlist(remote_agent, remote_descs)
        return self._handle(operation, local.rows, remote.rows, remote.agent, notif_msg)

    def _handle(
        self, operation: str, local: Rows, remote: Rows, peer: str, notification: Text
    ) -> nixl_xfer_handle:
        self._remote(peer)  # Raises if the peer is unknown.
        have_equal_lengths = np.array_equal(local[:, 1], remote[:, 1])
        if not have_equal_lengths:
            raise nixlInvalidParamError("NIXL_ERR_INVALID_PARAM")
        return nixl_xfer_handle(self.agent, operation, local, remote, peer, notification)

    def transfer(self, handle: nixl_xfer_handle, notif_msg: Text = b"") -> str:
        if handle.posted is not None and handle.posted.is_ok is None:
            raise nixlRepostActiveError("NIXL_ERR_REPOST_ACTIVE")
        # ``on_end`` must not refer to this object, or the agent could not be destroyed meanwhile.
        port = self._port
        remote = self._remote(handle.peer)
        notification = notif_msg or handle.notification
        posted = port.fabric.post(port, remote.connected(), handle.ranges, handle.is_read)
        handle.posted = posted

        def on_end() -> None:
            if posted.is_ok is False and not posted.was_refused:
                remote.is_broken = True
            if posted.is_ok and notification and port.is_open:
                _notify(port, remote.port, notification)

        posted.changed[on_end] = None
        on_end()  # It may have ended during the call.
        return self.check_xfer_state(handle)

    def check_xfer_state(self, handle: nixl_xfer_handle) -> str:
        if handle.is_released:
            raise SystemError("a NIXL handle is used after its release, which is a use after free")
        if handle.posted is None:
            raise nixlNotPostedError("NIXL_ERR_NOT_POSTED")
        if handle.posted.is_ok is None:
            polled()
            return "PROC"
        if handle.posted.is_ok:
            return "DONE"
        if handle.posted.was_refused:
            raise nixlBackendError("NIXL_ERR_BACKEND")
        raise nixlRemoteDisconnectError("NIXL_ERR_REMOTE_DISCONNECT")

    def get_xfer_telemetry(self, handle: nixl_xfer_handle) -> SimpleNamespace:
        return nixlXferTelemetry(
            startTime=0,
            postDuration=1,
            xferDuration=1,
            totalBytes=sum(size for _, _, size in handle.ranges),
            descCount=len(handle.ranges),
        )

    def release_xfer_handle(self, handle: nixl_xfer_handle | _Descriptors) -> None:
        handle.release()

    release_dlist_handle = release_xfer_handle

    # -- notifications

    def send_notif(
        self, remote_agent_name: Text, notif_msg: Text, backend: str | None = None
    ) -> None:
        peer = self._remote(remote_agent_name).connected()
        if self._port.fabric.fire("notify", self._port, peer):
            raise nixlBackendError("NIXL_ERR_BACKEND")
        _notify(self._port, peer, notif_msg)

    def get_new_notifs(self, backends: Sequence[str] = ()) -> dict[str, list[bytes]]:
        return self._add_notifications({})

    def update_notifs(self, backends: Sequence[str] = ()) -> dict[str, list[bytes]]:
        return self._add_notifications(self.notifs)

    def _add_notifications(self, by_sender: dict[str, list[bytes]]) -> dict[str, list[bytes]]:
        polled()
        while self._port.notifications:
            sender, text = self._port.notifications.pop(0)
            by_sender.setdefault(sender, []).append(text)
        return by_sender


def rows_of(descriptors: Descriptors) -> Rows:
    """Return (address, length) of each range, for any form in which NIXL takes descriptors."""
    if hasattr(descriptors, "data_ptr"):
        descriptors = [descriptors]
    if hasattr(descriptors[0], "data_ptr"):
        return np.array([(tensor.data_ptr(), tensor.nbytes) for tensor in descriptors], int)
    if not isinstance(descriptors, np.ndarray):
        return np.array([descriptor[:2] for descriptor in descriptors], int)
    if descriptors.shape[1] != STRIDED_COLUMNS:
        return descriptors[:, :2].astype(int)
    rows = []
    for address, length, _device, stride, count in descriptors.tolist():
        rows += [(address + index * stride, length) for index in range(count)]
    return np.array(rows)


def _select(prepared: _Descriptors, indices: ArrayLike) -> Rows:
    chosen = np.asarray(indices, int)
    if prepared.rows is None:
        raise SystemError(
            "a NIXL descriptor list is used after its release, which is a use after free"
        )
    rows: Rows = prepared.rows
    if not len(chosen) or chosen.min() < 0 or chosen.max() >= len(rows):
        raise nixlInvalidParamError("NIXL_ERR_INVALID_PARAM")
    taken: Rows = rows.take(chosen, axis=0)
    return taken


def _notify(sender: Port, receiver: Port, text: Text) -> None:
    """Deliver a notification at once, and record it for the trace."""
    payload = text.encode() if isinstance(text, str) else bytes(text)
    receiver.notifications.append((sender.name, payload))
    kernel = sender.fabric.kernel
    message = Message(
        sender=sender.process.name,
        receiver=receiver.process.name,
        frames=(b"notification " + payload,),
        sent_t=kernel.clock.now,
        arrived_t=kernel.clock.now if receiver.is_open else None,
    )
    kernel.messages.append(message)


def text_of(name: Text) -> str:
    """Return an agent's name as a string."""
    return name.decode() if isinstance(name, bytes) else str(name)


def set_up(
    port: Port, call: Literal["init", "register"], error: type[Exception] = nixlBackendError
) -> None:
    """Call ``Port.set_up``, and fail as NIXL does."""
    if not port.set_up(call):
        raise error("NIXL_ERR_BACKEND")
