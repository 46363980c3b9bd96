"""Keeps the library from confusing the GPU memory of two peers that it maps into this process.

It caches mappings under a key, such as a process id, that two peers can share. So a peer *claims*
its key and addresses first (``statemachine/decode/mapping_claims.py``).
"""

from __future__ import annotations

import threading
from typing import Final, Protocol

from kvpoll.runtime.transports.agents.agent import Agent, AgentDescriptor
from kvpoll.runtime.transports.agents.agent_peer import AgentPeer, AgentSource
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.writer_thread import Refused
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims

CLAIMS: Final = Claims(threading.Lock())
"""One table for the process, like UCX's cache."""


class MappingSource(AgentSource, Protocol):
    """A transport whose library may map a peer's memory; see ``reading.paths.TwoPathTransport``."""

    keeps_mappings: bool

    def keep_mapped(self, agent: Agent, body: AgentDescriptor) -> None: ...


def claim_of(body: AgentDescriptor, key: str) -> Claim:
    """Return the claim to a peer's GPU memory, which the library caches under this key."""
    on_host = getattr(body, "on_host", ())
    regions = tuple(region for index, region in enumerate(body.regions) if index not in on_host)
    return Claim(key, body.process, regions, f"{body.node} epoch {body.epoch}")


class MappingWriter(AgentPeer):
    """A decode rank that lets prefill map its memory, as with the option ``reads=false``."""

    transport: MappingSource

    def __init__(
        self, transport: MappingSource, body: AgentDescriptor, writes: PostedWrites, key: str
    ) -> None:
        super().__init__(transport, body, writes)
        self._claim = claim_of(body, key)
        self._has_claim = False

    def connect(self) -> None:
        """Raises Refused if the bytes could land in another decode's memory."""
        if not self._has_claim and (other := CLAIMS.take(self._claim)) is not None:
            raise Refused(
                f"the library would take the memory of {self._owner} for that of {other.node}: "
                f"both have {other.key}; on decode, "
                "leave out the transport options reads=false and fence=false"
            )
        self._has_claim = True
        answered_before_s = self._answered_s
        super().connect()
        has_passed_test = self._answered_s > answered_before_s
        if has_passed_test:
            assert self._last_agent is not None
            self.transport.keep_mapped(self._last_agent, self.body)

    def close(self) -> None:
        super().close()
        if self._has_claim:
            self._has_claim = False
            CLAIMS.release(self._claim, self.transport.keeps_mappings)
