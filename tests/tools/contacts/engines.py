"""The engines of a case: real endpoints, all ranks of one side in one process.

Each rank serves each request in a thread of its own, and waits for no other, as vLLM's workers do.
This module uses only what 0.10.0 has.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
from support import nixl_double
from support.emulated_cuda import driver
from tools.contacts.cases import PAGES_MAX, Case, DataPath, Request, Shape

from kvpoll.runtime import (
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)

LAYERS: Final = (0, 1)
NUMBERS: Final = {
    "heartbeat_max_silent": 300,
    "drain_timeout_s": 0.5,
    "topology_retry_s": 0.1,
    "topology_attempts": 1200,
}
"""A rank that waits for a core is not taken for lost."""

LIMIT_S: Final = 120.0
SUCCESS: Final = "Success"

HUNG_AFTER_S: Final = 8.0
"""The silence after which a peer is lost, in a case in which one hangs."""

THREADS_FOR_PEERS: Final = ("-to-", "-lane")
"""The name of a thread that belongs to one peer has one of these."""


class Start(NamedTuple):
    """What an engine is started with. ports: those of its ranks, or 0 for any."""

    case: Case
    path: DataPath
    server: str
    epoch: int
    ports: Sequence[int]


class Engine:
    """What both sides have in common. ``outcomes`` has an entry for each room and rank."""

    def __init__(self, start: Start, shape: Shape) -> None:
        self.start = start
        self.outcomes: dict[tuple[int, tuple[int, int]], str | None] = {}
        self._gpu = driver.install() if start.path.needs == "gpu" else None
        self._shape = shape
        self.endpoints: dict[tuple[int, int], Any] = {}

    def _settings(self, index: int, **of_rank: Any) -> Settings:
        start = self.start
        pp, tp = self._shape.ranks[index]
        layout = Layout(
            LAYERS if self._shape.pp == 1 else LAYERS[pp : pp + 1],
            pages=4 * PAGES_MAX,
            page_tokens=16,
            heads=1 if start.case.is_mla else 4,
            head_dim=128,
            dtype="uint8",
            kind="mla" if start.case.is_mla else "mha",
            tp_rank=tp,
            tp_size=self._shape.tp,
            rows=8,
            weights="test",
        )
        pool = None if self._gpu is None else _gpu_pool(layout)
        options = dict(of_rank.pop("options", {}))
        if start.path.needs == "double":
            options |= nixl_double.OPTIONS
        if start.path.transport == "mooncake":
            options["allow_all_interfaces"] = True
        return Settings(
            layout if pool is None else pool.layout,
            pool=pool,
            sizes=Sizes(tp=self._shape.tp, pp=self._shape.pp),
            tp=tp,
            pp=pp,
            epoch=start.epoch,
            port=start.ports[index],
            transport=start.path.transport,
            options=options,
            numbers=_numbers(start.case),
            **of_rank,
        )

    def _run(
        self, room: int, rank: tuple[int, int], serve: Callable[..., str], *given: Any
    ) -> None:
        def run() -> None:
            try:
                self.outcomes[room, rank] = serve(*given)
            except Exception as error:
                self.outcomes[room, rank] = f"raised {error!r}"

        self.outcomes[room, rank] = None
        threading.Thread(target=run, name="request", daemon=True).start()

    def results(self) -> dict[tuple[int, tuple[int, int]], str | None]:
        """Return how each request has ended on each rank, or None if it holds something yet."""
        return dict(self.outcomes)

    def ports(self) -> list[int]:
        return [
            int(each.host.plane.endpoint.rpartition(":")[2]) for each in self.endpoints.values()
        ]

    def troubles(self) -> list[str]:
        """Return what the health of the ranks shows, although no request is open."""
        keys = ("transfers", "quarantined_pages", "defects", "broken_threads", "obstacles")
        reports = [each.health() for each in self.endpoints.values()]
        return [f"{key}: {report[key]}" for report in reports for key in keys if report[key]]

    def ways(self) -> dict[str, str]:
        """Return the ways in which KV has arrived, each with a reason."""
        reports = [each.health() for each in self.endpoints.values()]
        return {
            path["way"]: path["reason"] for report in reports for path in report["paths"].values()
        }

    def kept_for_peers(self) -> list[str]:
        """Return the paths, threads and mappings that belong to ranks of the other side."""
        kept = [
            f"path {name}" for each in self.endpoints.values() for name in each.health()["paths"]
        ]
        for thread in threading.enumerate():
            if any(part in thread.name for part in THREADS_FOR_PEERS):
                kept.append(f"thread {thread.name}")
        if self._gpu is not None and self._gpu.imported_bytes:
            kept.append(f"{self._gpu.imported_bytes} mapped bytes of GPU memory")
        # The libraries map shared memory for themselves too.
        if self.start.path.transport in ("shm", "cuda_ipc") and _mappings() > self._own_mappings:
            kept.append(f"{_mappings() - self._own_mappings} shared mappings")
        return kept

    def _started(self) -> None:
        self._own_mappings = _mappings()

    def close(self) -> None:
        for endpoint in self.endpoints.values():
            endpoint.close()


class Prefill(Engine):
    """Sends each prompt as soon as decode has published."""

    def __init__(self, report: object, start: Start) -> None:
        super().__init__(start, start.case.prefill)
        for index, rank in enumerate(start.case.prefill.ranks):
            settings = self._settings(index, bootstrap=start.server, host=start.case.hosts[index])
            self.endpoints[rank] = PrefillEndpoint(settings)
        for endpoint in self.endpoints.values():
            endpoint.wait_registered(timeout_s=LIMIT_S)
        self._resumes: list[threading.Timer] = []
        self._started()

    def begin(self, requests: Sequence[Request], delays_s: Sequence[float]) -> None:
        """Admit requests. A rank with a delay then answers nothing until after ``resume``."""
        self.outcomes.clear()
        for (rank, endpoint), delay_s in zip(self.endpoints.items(), delays_s, strict=True):
            for index, request in enumerate(requests):
                transfer = endpoint.admit(request.room)
                self._run(request.room, rank, self._serve, endpoint, transfer, request, index)
            if delay_s:
                resumed = threading.Event()
                endpoint.do(resumed.wait, LIMIT_S)
                self._resumes.append(threading.Timer(delay_s, resumed.set))

    def resume(self) -> None:
        """Start the delays."""
        while self._resumes:
            self._resumes.pop().start()

    def _serve(self, endpoint: Any, transfer: Any, request: Request, index: int) -> str:
        with transfer:
            if transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput:
                pages = _pages(index, transfer.wanted)
                for plane, page, kv in _kv(endpoint.pool.layout, request.room, pages):
                    endpoint.pool.put(*plane, page, kv)
                if self._gpu is not None:
                    _synchronize()
                transfer.send(pages, last=True, first_token=request.room, payload=_digest(request))
            outcome = _outcome(transfer)
        transfer.wait_pages_reusable(timeout_s=LIMIT_S)
        return outcome


class Decode(Engine):
    """Publishes pages for each request, and compares the KV that arrives."""

    def __init__(self, report: object, start: Start) -> None:
        super().__init__(start, start.case.decode)
        for index, rank in enumerate(start.case.decode.ranks):
            settings = self._settings(index, name="D", options=start.path.options)
            self.endpoints[rank] = DecodeEndpoint(settings)
        self._has_published = threading.Event()
        self._started()

    def begin(self, requests: Sequence[Request], delays_s: Sequence[float]) -> None:
        """Admit requests on each rank after its delay. Returns once one has published or failed."""
        self.outcomes.clear()
        self._has_published.clear()
        for (rank, endpoint), delay_s in zip(self.endpoints.items(), delays_s, strict=True):
            for index, request in enumerate(requests):
                self._run(request.room, rank, self._serve, endpoint, request, index, delay_s)
        self._has_published.wait(LIMIT_S / 4)

    def _serve(self, endpoint: Any, request: Request, index: int, delay_s: float) -> str:
        time.sleep(delay_s)
        pages = _pages(index, request.pages)[::-1]
        server = f"{request.server}:{self.start.server.rpartition(':')[2]}"
        with endpoint.admit(request.room, server) as transfer:
            if transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput:
                transfer.publish(pages, expect=_digest(request))
            self._has_published.set()
            outcome = _outcome(transfer)
            if outcome == SUCCESS:
                transfer.commit()
                is_right = transfer.aux().first_token == request.room and all(
                    np.array_equal(endpoint.pool.get(*plane, page), kv)
                    for plane, page, kv in _kv(endpoint.pool.layout, request.room, pages)
                )
                outcome = SUCCESS if is_right else "wrong KV"
        transfer.wait_pages_reusable(timeout_s=LIMIT_S)
        return outcome


def _outcome(transfer: Any) -> str:
    poll = transfer.wait(timeout_s=LIMIT_S)
    return transfer.failure if poll == KVPoll.Failed else poll.name


def _digest(request: Request) -> bytes:
    return f"prompt {request.room}".encode()


def _pages(index: int, count: int) -> list[int]:
    """Return pages that no other request of the round has."""
    return list(range(index * PAGES_MAX, index * PAGES_MAX + count))


def _kv(layout: Layout, room: int, pages: Sequence[int]) -> list[tuple[Any, int, Any]]:
    """Return each plane and page with its bytes, which depend on room, plane, position and head."""
    heads = layout.first_head + np.arange(layout.local_heads)[:, None]
    found = []
    for plane in layout.planes:
        for position, page in enumerate(pages):
            values = 7 * room + 37 * plane.layer + ord(plane.part[0]) + 13 * heads + position
            kv = np.broadcast_to(1 + values % 255, layout.page_shape).astype(np.uint8)
            found.append((plane, page, kv.ravel()))
    return found


def _numbers(case: Case) -> dict[str, float]:
    numbers = NUMBERS | {"heartbeat_interval_s": case.heartbeat_s}
    if any(each.restart and each.restart.hangs for each in case.rounds):
        numbers["heartbeat_max_silent"] = round(HUNG_AFTER_S / case.heartbeat_s)
    return numbers


def _mappings() -> int:
    return Path("/proc/self/maps").read_bytes().count(b" rw-s ")


def _gpu_pool(layout: Layout) -> KVPool:
    import torch

    shape = (layout.pages, layout.page_bytes)
    tensors = {each: torch.zeros(shape, dtype=torch.uint8, device="cuda") for each in layout.planes}
    _synchronize()
    return KVPool.adopt(layout, tensors)


def _synchronize() -> None:
    import torch

    torch.cuda.synchronize()
