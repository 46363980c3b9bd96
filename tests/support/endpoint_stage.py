"""Real endpoints in one process, with a real bootstrap server between them, for the tests beside
this file.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self

import numpy as np

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    DecodeTransfer,
    KVPoll,
    Layout,
    PrefillEndpoint,
    PrefillTransfer,
    Settings,
)
from kvpoll.spec.protocol import load
from support.memory_transport import Fabric, MemoryTransport
from support.waiting import LIMIT_S as LIMIT_S
from support.waiting import until

PROTOCOL = load()
REFERENCE = PROTOCOL.profile("reference")
LAYOUT = Layout((0, 1), pages=64, page_tokens=4, heads=2, head_dim=16, rows=8)
SOON = {
    "heartbeat_interval_s": 0.2,
    "heartbeat_max_failure": 6,
    "drain_timeout_s": 0.3,
    "topology_retry_s": 0.1,
    "topology_attempts": 400,
}
"""Numbers of a cluster that notices things sooner. A peer may be silent for a second: it may wait
for a core.
"""


class PumpedFabric(Fabric):
    """A fabric that reports each new write, so that nobody has to poll it."""

    def __init__(self, on_write: Callable[[], None]) -> None:
        super().__init__()
        self._on_write = on_write

    def add(self, *write: Any) -> None:
        super().add(*write)
        self._on_write()


class Stage:
    """A bootstrap server, a prefill and a decode endpoint. While ``moving`` is False, nothing is
    written.

    The transport is "memory": its fabric is stepped by a callback in the loop of prefill, so writes
    can be held. ``one_sided`` False makes its owner place the bytes.
    """

    def __init__(
        self,
        moving: bool = True,
        prefill: Any = None,
        decode: Any = None,
        one_sided: bool = True,
        **both: Any,
    ) -> None:
        self._moving = moving
        self.server = BootstrapServer(PROTOCOL, REFERENCE, port=0)
        self.server.start()
        self.address = self.server.address
        self.fabric: Fabric | None = None
        if "transport" not in both:
            self.fabric = PumpedFabric(self._pump_soon)
            both |= {
                "transport": MemoryTransport,
                "options": {"fabric": self.fabric, "one_sided": one_sided},
            }
        given = {"layout": LAYOUT, **both}
        self.prefill = PrefillEndpoint(
            Settings(**{**given, "bootstrap": self.address, **(prefill or {})})
        )
        self.decode = DecodeEndpoint(Settings(**{**given, "name": "D", **(decode or {})}))
        self.prefill.wait_registered(LIMIT_S)
        self.rooms = iter(range(1, 1 << 40))

    @property
    def moving(self) -> bool:
        return self._moving

    @moving.setter
    def moving(self, moving: bool) -> None:
        self._moving = moving
        if self.fabric is not None:
            self._pump_soon()

    def _pump_soon(self) -> None:
        if self._moving:
            self.prefill.host.loop.post(self._pump)

    def _pump(self) -> None:
        assert self.fabric is not None
        if self.moving:
            self.fabric.run()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        at: TracebackType | None,
    ) -> None:
        self.moving = True
        self.prefill.close()
        self.decode.close()
        self.server.close()

    def restart_prefill(self) -> None:
        """Prefill ends, whatever is under way, and another life of it registers at the same
        address.
        """
        self.prefill.close()
        self.prefill = PrefillEndpoint(self.prefill.settings)
        self.prefill.wait_registered(LIMIT_S)

    def one_range(self) -> None:
        """The write that is under way places one range, and is then paused: nobody can say that it
        is quiet.
        """
        done = threading.Event()
        assert self.fabric is not None
        fabric = self.fabric
        self.prefill.do(lambda: (fabric.step(), done.set()))
        assert done.wait(LIMIT_S) and fabric.under_way

    # -- stories in one line

    def admit(
        self, room: int | None = None, attempt: int | None = None, **decode: Any
    ) -> tuple[PrefillTransfer, DecodeTransfer]:
        """One request on both sides."""
        number = next(self.rooms) if room is None else room
        return self.prefill.admit(number, attempt), self.decode.admit(
            number, self.address, attempt, **decode
        )

    def ready(
        self, pages: tuple[int, ...] = (0, 1), **given: Any
    ) -> tuple[PrefillTransfer, DecodeTransfer]:
        """A request whose decode has published and whose prefill may send."""
        source, target = self.admit(**given)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish(pages)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        return source, target

    def served(self, pages: tuple[int, ...] = (0, 1), **given: Any) -> None:
        """One whole request, its bytes compared."""
        source, target = self.ready(pages, **given)
        fill(self.prefill, pages, source.pair[0])
        source.send(pages, last=True, first_token=source.pair[0], prompt_tokens=len(pages) * 4)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Success, source.failure
        assert same_bytes(self, pages, pages)
        said = target.aux()
        assert said is not None and (said.first_token, said.pages) == (source.pair[0], len(pages))
        over(source, target)


def over(*transfers: PrefillTransfer | DecodeTransfer) -> None:
    """Release them, and see them go."""
    for transfer in transfers:
        transfer.release()
    for transfer in transfers:
        assert transfer.wait_pages_free(LIMIT_S), transfer
        until(lambda transfer=transfer: transfer.is_over, f"{transfer} being over")


def fill(endpoint: PrefillEndpoint, pages: tuple[int, ...], seed: int) -> None:
    """Compute a prompt's KV: bytes that depend on the request, the page and the plane."""
    rng = np.random.default_rng(seed)
    for page in pages:
        for plane in endpoint.pool.layout.planes:
            endpoint.pool.put(
                *plane, page, rng.integers(0, 256, endpoint.pool.layout.page_bytes, np.uint8)
            )


def same_bytes(stage: Stage, source: tuple[int, ...], target: tuple[int, ...]) -> bool:
    """Do these pages of prefill and of decode say the same, byte by byte?"""
    return all(
        np.array_equal(stage.prefill.pool.get(*plane, here), stage.decode.pool.get(*plane, there))
        for here, there in zip(source, target, strict=True)
        for plane in LAYOUT.planes
    )
