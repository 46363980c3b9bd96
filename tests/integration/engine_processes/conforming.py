"""The conformance suite for Mooncake and NIXL, which ``test_engine_conformance`` runs."""

from __future__ import annotations

import os
from typing import ClassVar

from kvpoll.harness.cluster.child import PRELOAD
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import Death, Transport, Wake
from kvpoll.testing import TransportConformance

PRELOAD.append("torch")  # NIXL imports it, which would take seconds in every process


class Slow(TransportConformance):
    """These libraries cannot be slowed down, so writes are large enough to be interrupted."""

    big_bytes: ClassVar[int] = 64 << 20
    quiet_s: ClassVar[float] = 0.6
    limit_s: ClassVar[float] = 20.0


class TestMooncake(Slow):
    """Needs a network namespace with only lo, or KVPOLL_MOONCAKE_OPEN on a private machine."""

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        is_open = bool(os.environ.get("KVPOLL_MOONCAKE_OPEN"))
        return make("mooncake", node, epoch, wake, on_death, allow_all_interfaces=is_open)


class TestNixl(Slow):
    """Over tcp on lo."""

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        return make("nixl", node, epoch, wake, on_death)
