"""Starts agents on ports that former ones did not have. Their writers may still dial those."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from kvpoll.runtime.system.open_files import listeners
from kvpoll.runtime.system.own_host import recent_ports, remember_ports
from kvpoll.runtime.transports.agents.agent import Agent
from kvpoll.runtime.transports.interface import TransportError

PORTS_REMEMBERED: Final = 256
"""Most ports of its own former agents that a transport avoids."""

OPEN_ATTEMPTS: Final = 50
"""Most agents to start in search of one without those ports."""

PREDECESSOR_ATTEMPTS: Final = 3
"""Most agents to discard for a port of another process. A narrow range may have no other."""


class UsedPorts:
    """The ports of one transport's agents. name: the transport's."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._own: deque[int] = deque(maxlen=PORTS_REMEMBERED)

    def start_agent(self, make: Callable[[], Agent], avoids_predecessors: bool) -> Agent:
        """Return an agent with unused ports. Raises TransportError.

        avoids_predecessors: also avoid, if possible, the ports that other processes have had here.
        """
        retries_left = PREDECESSOR_ATTEMPTS
        of_predecessors = recent_ports() if avoids_predecessors else set()
        for _ in range(OPEN_ATTEMPTS):
            before = listeners()
            agent = make()
            ports = listeners().keys() - before.keys()
            is_usable = ports.isdisjoint(self._own)
            if is_usable and retries_left and not ports.isdisjoint(of_predecessors):
                retries_left -= 1
                is_usable = False
            if is_usable:
                self._own.extend(ports)
                if avoids_predecessors:
                    remember_ports(ports)
                return agent
            agent.close()
        raise TransportError(
            f"{self._name}: every new agent listens on the port of a former one; "
            "widen its port range"
        )
