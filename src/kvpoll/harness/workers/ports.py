"""Chooses ports for servers that start later, or restart."""

from __future__ import annotations

import contextlib
import random
import socket
from collections import deque

_promised: deque[int] = deque(maxlen=1000)
"""The ports that ``free_port`` has returned last. Their servers may not listen yet."""


def free_port() -> int:
    """Return a free loopback port, or raise OSError.

    It lies below the ephemeral range, so no client connection takes it before its server listens.
    """
    for port in random.SystemRandom().sample(range(20_000, 32_000), 100):
        if port in _promised:
            continue
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            _promised.append(port)
            return port
    raise OSError("no free port was found on loopback")
