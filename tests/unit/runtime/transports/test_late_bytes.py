"""Bytes that were sent before a request failed never enter pages that are in use again."""

from __future__ import annotations

import socket
import threading

import numpy as np
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage, fill, over

from kvpoll.runtime import KVPoll

PAGES = tuple(range(32))


def test_a_proxy_that_ends_prefill_s_connection_delivers_nothing_into_freed_pages() -> None:
    """Prefill said that its write was quiet, decode gave the pages back, and a service mesh
    delivered what it held.
    """
    delivered = threading.Event()
    go_on = threading.Event()

    def carry(listener: socket.socket, port: int) -> None:
        there, _ = listener.accept()
        with socket.create_connection(("127.0.0.1", port)) as here:
            here.sendall(there.recv(1 << 12))  # hello
            there.sendall(here.recv(1 << 12))  # welcome
            held = b""
            while len(held) < len(PAGES) * len(LAYOUT.planes) * LAYOUT.page_bytes:
                held += there.recv(1 << 20)
            there.close()
            listener.close()
            go_on.wait(LIMIT_S)
            here.sendall(held)
            here.recv(1 << 12)  # decode has placed it, or thrown it away
        delivered.set()

    with Stage(transport="tcp", decode={"options": {"advertise": "127.0.0.9"}}) as stage:
        port = stage.decode.transport._receiver.port  # type: ignore[attr-defined]
        listener = socket.create_server(("127.0.0.9", port))
        threading.Thread(target=carry, args=(listener, port), daemon=True).start()
        source, target = stage.ready(PAGES)
        fill(stage.prefill, PAGES, 1)
        source.send(PAGES, last=True)
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed and target.wait_pages_returned(
            LIMIT_S
        )
        for page in PAGES:  # they belong to another request now
            for plane in LAYOUT.planes:
                stage.decode.pool.put(*plane, page, np.full(LAYOUT.page_bytes, 0x11, np.uint8))
        go_on.set()
        assert delivered.wait(LIMIT_S)
        kept = [(stage.decode.pool.get(*LAYOUT.planes[0], page) == 0x11).all() for page in PAGES]
        assert all(kept), f"{kept.count(False)} pages of the next request were overwritten"
        over(source, target)
