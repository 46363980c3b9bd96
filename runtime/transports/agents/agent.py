"""The interface that NIXL and Mooncake are adapted to.

An *agent* is one instance of such a library, with this process's memory registered.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from kvpoll.runtime.transports.interface import Region
from kvpoll.runtime.transports.plans.parts import Part
from kvpoll.runtime.transports.writing.descriptors import Body, Places


class AgentDescriptor(Protocol):
    """The fields that the descriptors of both libraries have.

    * generation: the number of the agent that it describes (``generations.py``).
    * scratch: the address that connection tests write to; 0 if the agent reaches no host memory.
    * process: the ``process_id`` of its process.
    * library: its library's release and kind of link.
    """

    node: str
    epoch: int
    regions: Places
    generation: int
    scratch: int
    process: str
    library: str


class Agent(Protocol):
    """One instance of a library. Any thread may use it.

    ``body`` is a peer's descriptor. Its type, and that of a ticket, are the library's own.
    """

    def register(self, regions: Sequence[Region]) -> None:
        """Register more memory. Raises TransportError."""

    def describe(self, regions: Sequence[Region], **common: Any) -> Body:
        """Return the descriptor's body. ``common`` has the fields that the transport knows."""

    def connection(self, body: Any) -> int:
        """Return a number that only the present connection to a peer has; 0 if none is known."""

    def is_wanted_by_others(self, body: Any) -> bool:
        """Return whether others wait for a peer's parts to end, so that it must start no more."""

    def start(self, body: Any, part: Part, is_read: bool, is_test: bool = False) -> Any:
        """Start to write or read a part, and return its ticket. Raises Refused or Broken.

        It may block until the part has landed, except for a connection test (``is_test``).
        """

    def progress(self) -> None:
        """Serve the peers' reads, if the library has no thread for that."""

    def landed(self, ticket: Any) -> bool:
        """Return whether all bytes of a part are placed. Raises Broken."""

    def keep_mapped(self, body: Any) -> None:
        """Keep a peer's GPU memory mapped until ``disconnect``, so that no transfer maps it again.

        Call it after a transfer has completed. Raises TransportError, once for a connection.
        """

    def is_full(self) -> bool:
        """Return whether so many peers have contacted it that it must be replaced."""

    def disconnect(self, body: Any) -> None:
        """Drop the connection to an owner; the next write makes a new one."""

    def close(self) -> None:
        """Destroy it. When this returns, nothing can be written through it."""
