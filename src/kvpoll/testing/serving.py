"""One side of a request between two endpoints on a transport that is being tested."""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.runtime.pools.pool import to_host
from kvpoll.runtime.transports.gpu.cuda_device import index_of, torch_with_cuda
from kvpoll.runtime.transports.interface import Death, Wake
from kvpoll.spec.protocol import REFERENCE, load

LAYOUT: Final = Layout((0,), pages=64, page_tokens=4, heads=1, head_dim=32, rows=2, weights="test")
SENT: Final = range(40)
PUBLISHED: Final = range(63, 23, -1)
TOKEN: Final = 7


class Serving:
    """An endpoint with the transport and the memory of a ``TransportConformance``.

    Without the address of a bootstrap server it starts one, since a suite may put its processes in
    a network namespace.
    """

    def __init__(self, suite: Any, bootstrap: str, is_prefill: bool) -> None:
        self._server: BootstrapServer | None = None
        if not bootstrap:
            self._server = BootstrapServer(load(), load().profile(REFERENCE), port=0).start()
            bootstrap = self._server.address
        self.bootstrap = bootstrap

        class Tested:
            """Stands for the suite's ``make``, because ``Settings`` takes a transport's class."""

            def __new__(cls, node: str, epoch: int, wake: Wake, on_death: Death) -> Any:
                return suite.make(node, epoch, wake, on_death)

            def __init__(self, node: str, epoch: int, wake: Wake, on_death: Death) -> None:
                """It has no options."""

        self._pool = KVPool(LAYOUT, [suite.allocate(LAYOUT.total_bytes)])
        self._is_prefill = is_prefill
        self._has_begun = False
        self.endpoint: PrefillEndpoint | DecodeEndpoint
        self._transfer: Any
        if is_prefill:
            for page in SENT:
                self._pool.put(0, "v", page, np.full(LAYOUT.page_bytes, page + 1, np.uint8))
        if self._pool.kind == "cuda":  # Transports copy on streams of their own.
            torch_with_cuda("CUDA memory").cuda.synchronize(index_of(self._pool.regions()))
        if is_prefill:
            self.endpoint = PrefillEndpoint(
                Settings(LAYOUT, pool=self._pool, transport=Tested, bootstrap=bootstrap)
            )
            self._transfer = self.endpoint.admit(1)
        else:
            self.endpoint = DecodeEndpoint(
                Settings(LAYOUT, pool=self._pool, transport=Tested, skip_checks=["prompt"])
            )
            self._transfer = self.endpoint.admit(1, bootstrap)

    def close(self) -> None:
        """End the endpoint and the bootstrap server."""
        self.endpoint.close()
        if self._server is not None:
            self._server.close()

    def outcome(self) -> str | None:
        """Take the request's next step.

        Returns None until it has ended; then what went wrong, or "".
        """
        transfer = self._transfer
        poll = self._transfer.poll()
        if poll is KVPoll.WaitingForInput and not self._has_begun:
            self._has_begun = True
            if self._is_prefill:
                transfer.send(SENT, last=True, first_token=TOKEN)
            else:
                transfer.publish(PUBLISHED)
        if problem := "; ".join(self.endpoint.health()["defects"]) or transfer.failure:
            return str(problem)
        if poll is not KVPoll.Success:
            return None
        return "" if self._is_prefill or self._has_arrived() else "wrong bytes at Success"

    def _has_arrived(self) -> bool:
        row = self._transfer.aux()
        if row is None or row.first_token != TOKEN:
            return False
        return all(
            (to_host(self._pool.get(0, "v", target)) == source + 1).all()
            for source, target in zip(SENT, PUBLISHED, strict=True)
        )
