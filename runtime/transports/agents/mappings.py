"""A peer's GPU memory that the library maps into this process: the claims to it, and a writer that
maps it once.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from kvpoll.runtime.transports.agents.agent_peer import AgentPeer
from kvpoll.runtime.transports.writing.posting import PostedWrites
from kvpoll.runtime.transports.writing.writer_thread import Refused
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims

CLAIMS: Final = Claims(threading.Lock())
"""One table for the process, like UCX's cache."""


def claim_of(body: Any, key: str) -> Claim:
    """The claim to the GPU memory in a peer's descriptor, which the library caches under
    this key.
    """
    regions = tuple(
        each for place, each in enumerate(body.regions) if place not in getattr(body, "on_host", ())
    )
    return Claim(key, body.process, regions, f"{body.node} epoch {body.epoch}")


class MappingWriter(AgentPeer):
    """A decode rank that lets prefill map its memory, as with the option ``reads=false``."""

    def __init__(self, transport: Any, body: Any, writes: PostedWrites, key: str) -> None:
        super().__init__(transport, body, writes)
        self._claim, self._has_claim = claim_of(body, key), False

    def connect(self) -> None:
        """Raises Refused if the bytes could land in another decode's memory."""
        if not self._has_claim and (other := CLAIMS.take(self._claim)) is not None:
            raise Refused(
                f"the library would take the memory of {self._owner} for that of {other.node}: "
                f"both have {other.key}; on decode, "
                "leave out the transport options reads=false and fence=false"
            )
        self._has_claim, answered_s = True, self._answered_s
        super().connect()
        if self._answered_s > answered_s:
            self.transport.keep_mapped(self._agent, self.body)

    def close(self) -> None:
        super().close()
        if self._has_claim:
            self._has_claim = False
            CLAIMS.release(self._claim, self.transport.keeps_mappings)
