"""A stand-in for ``nixl._api`` and ``nixl._bindings``, with the UCX backend. The names
are NIXL's.
"""

# ruff: noqa: N801

from __future__ import annotations

import enum
import json
import pickle
import sys
import weakref
from dataclasses import dataclass
from types import ModuleType, SimpleNamespace
from typing import Any, Literal

import numpy as np

from kvpoll.fuzzing.libraries.fabric import Port, Transfer, is_registered
from kvpoll.fuzzing.libraries.interface import (
    BLOCKS,
    LOCAL,
    Behavior,
    interface,
    raises,
)
from kvpoll.fuzzing.virtual.kernel import Message, polled


class nixlBackendError(Exception):
    """A call has failed, and the connection is intact."""


class nixlRemoteDisconnectError(Exception):
    """The connection has broken. All calls for that peer fail until it is removed and
    added again.
    """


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

    def __init__(self, *_: Any, **settings: Any) -> None:
        vars(self).update(settings)


@interface({"trim": LOCAL, "release": BLOCKS})
class _Descriptors:
    """rows: int64 [n, 2], of address and length. agent: whose they are, once they are prepared."""

    def __init__(self, rows: Any, agent: str = "") -> None:
        self.rows, self.agent = rows, agent

    def trim(self) -> _Descriptors:
        return self

    def release(self) -> None:
        self.rows = None


@dataclass
class _Remote:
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


def _is_for_peer(agent: object, agent_name: str | bytes, *rest: object, **keywords: object) -> bool:
    return text_of(agent_name) not in ("", "NIXL_INIT_AGENT")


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
    """Releasing a handle does not stop its transfer."""

    def __init__(
        self,
        native: Any,
        operation: str,
        local: Any,
        remote: Any,
        peer: Any,
        notification: Any = b"",
    ) -> None:
        source, target = {"READ": (remote, local), "WRITE": (local, remote)}[operation]
        self.native, self.peer, self.notification = native, peer, notification
        self.is_read, self.ranges = (
            operation == "READ",
            np.column_stack((source[:, 0], target)).tolist(),
        )
        self.posted: Transfer | None = None
        self.is_released = False

    def release(self) -> None:
        self.is_released = True


@interface(agent_calls(sys.modules[__name__]))
class nixl_agent:
    """One agent. As in NIXL, failures are exceptions, and a notification follows the bytes of its
    transfer.
    """

    def __init__(
        self, agent_name: str, nixl_conf: Any = None, instantiate_all: bool = False
    ) -> None:
        self.name, self.agent, self._port = agent_name, _Native(), Port(agent_name)
        self.notifs: dict[str, list[bytes]] = {}
        self._remotes: dict[str, _Remote] = {}
        weakref.finalize(self.agent, self._port.close)
        set_up(self._port, "init")

    def get_plugin_list(self) -> list[str]:
        return ["UCX"]

    def create_backend(self, backend: str, *_: Any) -> None:
        if backend != "UCX":
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")

    # -- memory

    def get_xfer_descs(self, descs: Any, mem_type: str | None = None) -> _Descriptors:
        return descs if isinstance(descs, _Descriptors) else _Descriptors(rows_of(descs))

    get_reg_descs = get_xfer_descs
    get_serialized_descs, deserialize_descs = staticmethod(pickle.dumps), staticmethod(pickle.loads)

    def register_memory(
        self, reg_list: Any, mem_type: str | None = None, backends: Any = ()
    ) -> _Descriptors:
        set_up(self._port, "register")
        descriptors, regions = self.get_xfer_descs(reg_list), self._port.regions
        for address, length in descriptors.rows.tolist():
            regions[address] = max(length, regions.get(address, 0))
        return descriptors

    def deregister_memory(self, dereg_list: _Descriptors, backends: Any = ()) -> None:
        """Peers that have the metadata can still write."""
        for address, _ in dereg_list.rows.tolist():
            self._port.regions.pop(address, None)

    def prep_xfer_dlist(
        self, agent_name: Any, xfer_list: Any, mem_type: Any = None, backends: Any = ()
    ) -> _Descriptors:
        name, rows = (
            text_of(agent_name).removeprefix("NIXL_INIT_AGENT"),
            self.get_xfer_descs(xfer_list).rows,
        )
        if not is_registered(self._remote(name).regions if name else self._port.regions, rows):
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")
        return _Descriptors(rows, name)

    # -- peers

    def get_agent_metadata(self) -> bytes:
        return json.dumps([self.name, list(self._port.regions.items())]).encode()

    def add_remote_agent(self, metadata: bytes) -> bytes:
        name, regions = json.loads(metadata)
        peer = self._port.fabric.ports[name]
        if name not in self._remotes and not self._port.connect(peer):
            raise nixlBackendError("NIXL_ERR_BACKEND")
        self._remotes.setdefault(name, _Remote(peer, {})).regions.update(regions)
        return str(name).encode()

    def remove_remote_agent(self, agent: Any) -> None:
        self._remotes.pop(text_of(agent), None)

    def check_remote_metadata(self, agent: Any, descs: Any = None) -> bool:
        return text_of(agent) in self._remotes

    def make_connection(self, remote_agent: Any, backends: Any = ()) -> None:
        self._remote(remote_agent)

    def _remote(self, name: Any) -> _Remote:
        if (found := self._remotes.get(text_of(name))) is None:
            raise nixlNotFoundError("NIXL_ERR_NOT_FOUND")
        return found

    # -- transfers

    def make_prepped_xfer(
        self,
        operation: str,
        local_xfer_side: _Descriptors,
        local_indices: Any,
        remote_xfer_side: _Descriptors,
        remote_indices: Any,
        notif_msg: Any = b"",
        *_: Any,
        **more: Any,
    ) -> nixl_xfer_handle:
        local, remote = (
            _select(local_xfer_side, local_indices),
            _select(remote_xfer_side, remote_indices),
        )
        return self._handle(operation, local, remote, remote_xfer_side.agent, notif_msg)

    def initialize_xfer(
        self,
        operation: str,
        local_descs: Any,
        remote_descs: Any,
        remote_agent: Any,
        notif_msg: Any = b"",
        **_: Any,
    ) -> nixl_xfer_handle:
        local, remote = (
            self.prep_xfer_dlist("", local_descs),
            self.prep_xfer_dlist(remote_agent, remote_descs),
        )
        return self._handle(operation, local.rows, remote.rows, remote.agent, notif_msg)

    def _handle(
        self, operation: str, local: Any, remote: Any, peer: str, notification: Any
    ) -> nixl_xfer_handle:
        self._remote(peer)
        if not np.array_equal(local[:, 1], remote[:, 1]):
            raise nixlInvalidParamError("NIXL_ERR_INVALID_PARAM")
        return nixl_xfer_handle(self.agent, operation, local, remote, peer, notification)

    def transfer(self, handle: nixl_xfer_handle, notif_msg: Any = b"") -> str:
        if handle.posted is not None and handle.posted.is_ok is None:
            raise nixlRepostActiveError("NIXL_ERR_REPOST_ACTIVE")
        own, remote, notification = (
            self._port,
            self._remote(handle.peer),
            notif_msg or handle.notification,
        )
        posted = handle.posted = own.fabric.post(
            own, remote.connected(), handle.ranges, handle.is_read
        )

        def end() -> None:
            remote.is_broken |= posted.is_ok is False and not posted.was_refused
            if posted.is_ok and notification and own.is_open:
                _notify(own, remote.port, notification)

        posted.changed[end] = None
        end()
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

    def get_xfer_telemetry(self, handle: nixl_xfer_handle) -> Any:
        total = sum(size for _, _, size in handle.ranges)
        return SimpleNamespace(
            startTime=0,
            postDuration=1,
            xferDuration=1,
            totalBytes=total,
            descCount=len(handle.ranges),
        )

    def release_xfer_handle(self, handle: Any) -> None:
        handle.release()

    release_dlist_handle = release_xfer_handle

    # -- notifications

    def send_notif(self, remote_agent_name: Any, notif_msg: Any, backend: Any = None) -> None:
        peer = self._remote(remote_agent_name).connected()
        if self._port.fabric.fire("notify", self._port, peer):
            raise nixlBackendError("NIXL_ERR_BACKEND")
        _notify(self._port, peer, notif_msg)

    def get_new_notifs(self, backends: Any = ()) -> dict[str, list[bytes]]:
        return self._take({})

    def update_notifs(self, backends: Any = ()) -> dict[str, list[bytes]]:
        return self._take(self.notifs)

    def _take(self, found: dict[str, list[bytes]]) -> dict[str, list[bytes]]:
        polled()
        while self._port.notifications:
            sender, text = self._port.notifications.pop(0)
            found.setdefault(sender, []).append(text)
        return found


def rows_of(descriptors: Any) -> Any:
    """(address, length), int64 [n, 2], of tensors, of tuples, or of an array, which is strided if
    it has 5 columns.
    """
    if hasattr(descriptors, "data_ptr"):
        descriptors = [descriptors]
    if hasattr(descriptors[0], "data_ptr"):
        return np.array([(each.data_ptr(), each.nbytes) for each in descriptors], int)
    if not isinstance(descriptors, np.ndarray):
        return np.array([each[:2] for each in descriptors], int)
    if descriptors.shape[1] == 5:
        runs = descriptors.tolist()
        return np.array(
            [
                (at + index * stride, size)
                for at, size, _, stride, count in runs
                for index in range(count)
            ]
        )
    return descriptors[:, :2].astype(int)


def _select(prepared: _Descriptors, indices: Any) -> Any:
    indices = np.asarray(indices, int)
    if prepared.rows is None:
        raise SystemError(
            "a NIXL descriptor list is used after its release, which is a use after free"
        )
    if not len(indices) or indices.min() < 0 or indices.max() >= len(prepared.rows):
        raise nixlInvalidParamError("NIXL_ERR_INVALID_PARAM")
    return prepared.rows[indices]


def _notify(own: Port, peer: Port, text: Any) -> None:
    kernel, text = own.fabric.kernel, text.encode() if isinstance(text, str) else bytes(text)
    peer.notifications.append((own.name, text))
    now = kernel.clock.now
    frames = (b"notification " + text,)
    kernel.messages.append(
        Message(own.process.name, peer.process.name, frames, now, now if peer.is_open else None)
    )


def text_of(name: Any) -> str:
    """NIXL takes an agent's name as bytes too."""
    return name.decode() if isinstance(name, bytes) else str(name)


def set_up(
    port: Port, call: Literal["init", "register"], error: type[Exception] = nixlBackendError
) -> None:
    """``Port.set_up``, which fails as NIXL does."""
    if not port.set_up(call):
        raise error("NIXL_ERR_BACKEND")
