"""Chooses ports for servers that start later, or restart."""

from __future__ import annotations

import contextlib
import random
import socket
from collections import deque
from itertools import filterfalse

_promised: deque[int] = deque(maxlen=1000)
"""The ports that ``free_port`` has returned last. Their servers may not listen yet."""


def free_port() -> int:
    """A free loopback port below the ephemeral range, so that no client connection takes it. Raises
    OSError.
    """
    for port in filterfalse(
        _promised.__contains__, random.SystemRandom().sample(range(20_000, 32_000), 100)
    ):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            _promised.append(port)
            return port
    raise OSError("no free port was found on loopback")
