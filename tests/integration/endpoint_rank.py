"""An endpoint in a worker process that a test drives, and decode's side of a request."""

from __future__ import annotations

from typing import Any

from support.slow_transports import SLOW

from kvpoll.harness.workers.worker import Report, Worker
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)

PAGES = 64
LAYOUT = Layout(
    (0,), pages=64, page_tokens=16, heads=8, head_dim=256, dtype="bfloat16", rows=4, weights="test"
)
"""Pages of 64 KiB in two planes: 8 MiB, more than one frame of tcp and one piece of shm."""

POOL_BYTES = PAGES * LAYOUT.page_bytes * 2

WRITTEN = 0xAB
"""The value of every byte in prefill's pool."""
UNTOUCHED = 0x11
LIMIT_S = 60.0
ALL = range(PAGES)
NUMBERS = {
    "heartbeat_interval_s": 0.6,
    "drain_timeout_s": 0.5,
    "topology_retry_s": 0.2,
    "topology_attempts": 200,
    "register_backoff_first_s": 0.1,
}


def fill(pool: Any, pages: range, value: int) -> None:
    """Set every byte of these pages."""
    for page in pages:
        for layer, part in LAYOUT.planes:
            pool.get(layer, part, page)[:] = value


def count(pool: Any, pages: range, value: int) -> int:
    """Count the bytes of these pages that have this value."""
    return sum(
        int((pool.get(*plane, page) == value).sum()) for page in pages for plane in LAYOUT.planes
    )


class Rank:
    """The endpoint and its transfers, by room."""

    def __init__(self, report: Report, role: str, address: str, settings: dict[str, Any]) -> None:
        self.address = address
        self.transfers: dict[int, Any] = {}
        if "options" in settings:  # The only option sets the speed of a slowed transport.
            settings["transport"] = SLOW[settings.get("transport", "shm")]
        if role == "prefill":
            self.endpoint: Any = PrefillEndpoint(Settings(LAYOUT, bootstrap=address, **settings))
            self.endpoint.wait_registered(LIMIT_S)
            fill(self.endpoint.pool, range(PAGES), WRITTEN)
        else:
            self.endpoint = DecodeEndpoint(
                Settings(LAYOUT, name="D", skip_checks=["prompt"], **settings)
            )
        report("ready")

    def admit(self, room: int) -> None:
        if isinstance(self.endpoint, PrefillEndpoint):
            self.transfers[room] = self.endpoint.admit(room)
        else:
            self.transfers[room] = self.endpoint.admit(room, self.address)

    def await_pages(self, room: int) -> int:
        return int(self.transfers[room].wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S))

    def send(self, room: int) -> int:
        reached = self.await_pages(room)
        self.transfers[room].send(list(range(PAGES)), last=True, first_token=room)
        return reached

    def publish(self, room: int) -> int:
        reached = self.transfers[room].wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        self.transfers[room].publish(list(range(PAGES)))
        return int(reached)

    def end(self, room: int) -> dict[str, Any]:
        """Release a transfer once it has ended, wait for its pages, and return the result."""
        transfer = self.transfers.pop(room)
        poll = transfer.wait(timeout_s=LIMIT_S)
        transfer.release()
        free = transfer.wait_pages_returned(LIMIT_S)
        health = self.endpoint.health()
        return {
            "poll": int(poll),
            "failure": transfer.failure,
            "free": free,
            "defects": health["defects"],
        }

    def close(self) -> bool:
        self.endpoint.close()
        return True


def start_rank(role: str, address: str, **settings: Any) -> Worker:
    """Start a ``Rank`` in another process. A prefill has registered when this returns."""
    worker = Worker(role, limit_s=LIMIT_S)
    worker.start(Rank, role, address, {"numbers": NUMBERS, **settings})
    try:
        worker.receive()
    except TimeoutError:
        worker.kill()
        raise
    return worker


def published(decode: DecodeEndpoint, server: BootstrapServer, room: int) -> Any:
    """Admit a request on decode, and publish the whole pool for it."""
    transfer = decode.admit(room, server.address)
    reached = transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
    assert reached == KVPoll.WaitingForInput, transfer.failure
    transfer.publish(list(ALL))
    return transfer


def assert_served(
    child: Worker, decode: DecodeEndpoint, server: BootstrapServer, room: int
) -> None:
    """Run one request from the prefill in ``child``, and check every byte and both results."""
    fill(decode.pool, ALL, UNTOUCHED)
    child.call("admit", room)
    transfer = published(decode, server, room)
    child.call("send", room)
    assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Success, transfer.failure
    assert count(decode.pool, ALL, WRITTEN) == POOL_BYTES
    aux = transfer.aux()
    assert aux is not None
    assert aux.first_token == room
    transfer.release()
    assert transfer.wait_pages_returned(LIMIT_S)
    assert child.call("end", room) == {
        "poll": KVPoll.Success,
        "failure": None,
        "free": True,
        "defects": [],
    }
