"""Real endpoints in one process, with a real bootstrap server between them."""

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
LAYOUT = Layout((0, 1), pages=64, page_tokens=4, heads=2, head_dim=16, rows=8, weights="test")
SOON = {
    "heartbeat_interval_s": 0.2,
    "heartbeat_max_failure": 6,
    "drain_timeout_s": 0.3,
    "topology_retry_s": 0.1,
    "topology_attempts": 400,
}
"""Timeouts that detect a lost peer sooner. They allow a second in which it waits for a core."""


class PumpedFabric(Fabric):
    """A fabric that reports each new write, so that nobody has to poll it."""

    def __init__(self, on_write: Callable[[], None]) -> None:
        super().__init__()
        self._on_write = on_write

    def add(self, *write: Any) -> None:
        super().add(*write)
        self._on_write()


class Stage:
    """A bootstrap server, a prefill endpoint and a decode endpoint.

    The default transport is "memory". A callback in prefill's loop steps its fabric, so a test can
    hold the writes.

    moving: while it is False, nothing is written.
    prefill, decode, both: settings for one endpoint, or for both. Decode needs no digest of
        the prompt, unless they set ``skip_checks``.
    one_sided: if False, the owner of the pages places the bytes.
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
        shared = {"layout": LAYOUT, **both}
        self.prefill = PrefillEndpoint(
            Settings(**{**shared, "bootstrap": self.address, **(prefill or {})})
        )
        self.decode = DecodeEndpoint(
            Settings(**{"skip_checks": ["prompt"], **shared, "name": "D", **(decode or {})})
        )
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
        traceback: TracebackType | None,
    ) -> None:
        self.moving = True
        self.prefill.close()
        self.decode.close()
        self.server.close()

    def restart_prefill(self) -> None:
        """Close prefill, whatever is in flight, and register a new instance at the same address."""
        self.prefill.close()
        self.prefill = PrefillEndpoint(self.prefill.settings)
        self.prefill.wait_registered(LIMIT_S)

    def one_range(self) -> None:
        """Let the write in flight place one range, and leave it paused and unsettled."""
        done = threading.Event()
        assert self.fabric is not None
        fabric = self.fabric
        self.prefill.do(lambda: (fabric.step(), done.set()))
        assert done.wait(LIMIT_S)
        assert fabric.under_way

    # -- whole steps of a request

    def admit(
        self, room: int | None = None, attempt: int | None = None, **decode: Any
    ) -> tuple[PrefillTransfer, DecodeTransfer]:
        """Admit one request on both sides, by default in a new room."""
        if room is None:
            room = next(self.rooms)
        source = self.prefill.admit(room, attempt)
        target = self.decode.admit(room, self.address, attempt, **decode)
        return source, target

    def ready(
        self, pages: tuple[int, ...] = (0, 1), after: Any = None, **options: Any
    ) -> tuple[PrefillTransfer, DecodeTransfer]:
        """Admit a request, publish decode's pages, and wait until prefill may send."""
        source, target = self.admit(**options)
        decode_poll = target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        assert decode_poll == KVPoll.WaitingForInput, target.failure
        target.publish(pages, after=after)
        prefill_poll = source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        assert prefill_poll == KVPoll.WaitingForInput, source.failure
        return source, target

    def served(self, pages: tuple[int, ...] = (0, 1), **options: Any) -> None:
        """Serve one whole request, and assert that its bytes and its aux row have arrived."""
        source, target = self.ready(pages, **options)
        fill(self.prefill, pages, source.pair[0])
        source.send(pages, last=True, first_token=source.pair[0], prompt_tokens=len(pages) * 4)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
        assert source.wait(timeout_s=LIMIT_S) == KVPoll.Success, source.failure
        assert same_bytes(self, pages, pages)
        aux = target.aux()
        assert aux is not None
        assert (aux.first_token, aux.pages) == (source.pair[0], len(pages))
        over(source, target)


def over(*transfers: PrefillTransfer | DecodeTransfer) -> None:
    """Release these transfers, and wait until their pages are free and they are over."""
    for transfer in transfers:
        transfer.release()
    for transfer in transfers:
        assert transfer.wait_pages_returned(LIMIT_S), transfer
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
    """Return whether these pages of prefill and of decode hold the same bytes."""
    return all(
        np.array_equal(
            stage.prefill.pool.get(*plane, source_page), stage.decode.pool.get(*plane, target_page)
        )
        for source_page, target_page in zip(source, target, strict=True)
        for plane in LAYOUT.planes
    )
