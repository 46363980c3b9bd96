"""A real bootstrap server in a thread, and the requests that SGLang's ranks send to it."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import methodcaller
from typing import Any

import requests

from kvpoll.runtime.bootstrap import client
from kvpoll.runtime.bootstrap.rows import RankInfo
from kvpoll.runtime.bootstrap.server import BootstrapServer
from kvpoll.spec.protocol import Profile, load

PROTOCOL = load()
REFERENCE = PROTOCOL.profile("reference")
SGLANG = PROTOCOL.profile("sglang-0.5.23")
WAIT_S = 20.0
HURRIED = REFERENCE.with_values({"http_timeout_s": 0.3})


class Clock:
    """A monotonic clock that a test moves."""

    def __init__(self) -> None:
        self.now_s = 1000.0

    def __call__(self) -> float:
        return self.now_s


class Client:
    """A ``BootstrapClient`` whose calls wait for their replies."""

    def __init__(
        self, address: str, profile: Profile = REFERENCE, token: str | None = None
    ) -> None:
        self._client = client.BootstrapClient(address, profile, token)

    def __getattr__(self, name: str) -> Callable[..., client.Reply]:
        return lambda *arguments: client.ask(self._client, methodcaller(name, *arguments))


def server(profile: Profile = REFERENCE, **options: Any) -> BootstrapServer:
    """A server on any free port of the loopback address, open to anyone unless it has a token."""
    options.setdefault("is_open", "token" not in options)
    return BootstrapServer(PROTOCOL, profile, port=0, **options)


def rank(tp: int = 0, tp_size: int = 2, **fields: Any) -> RankInfo:
    """One tensor-parallel rank of a small engine."""
    all_fields: dict[str, Any] = {
        "rank_ip": "127.0.0.1",
        "rank_port": 30000 + tp,
        "page_size": 16,
        "kv_cache_dtype": "bfloat16",
        "attn_tp_size": tp_size,
        "attn_tp_rank": tp,
        **fields,
    }
    return RankInfo(**all_fields)


def ask(target: BootstrapServer, method: str, path: str, **options: Any) -> requests.Response:
    """Send one HTTP request directly, without kvpoll's client."""
    with requests.Session() as session:
        # searching the environment for proxies takes longer than the request
        session.trust_env = False
        return session.request(method, f"http://{target.address}{path}", timeout=WAIT_S, **options)


def put(target: BootstrapServer, info: RankInfo, **extra: Any) -> requests.Response:
    """Register a rank with PUT /route. ``extra`` adds or replaces fields of the body."""
    return ask(target, "PUT", "/route", json={**info.as_json(), **extra})


def route(target: BootstrapServer, tp: int = -1, **others: int) -> requests.Response:
    """Send GET /route as SGLang does. A ``tp`` of -1 asks for the engine's topology."""
    other_ranks = ("prefill_dp_rank", "prefill_cp_rank", "target_pp_rank")
    query = dict.fromkeys(other_ranks, min(tp, 0))
    return ask(target, "GET", "/route", params={**query, "target_tp_rank": tp, **others})


def leave(target: BootstrapServer, tp: int, epoch: int | None = None) -> requests.Response:
    """Unregister one rank with DELETE /route."""
    query = {"prefill_dp_rank": 0, "prefill_cp_rank": 0, "target_tp_rank": tp, "target_pp_rank": 0}
    if epoch is not None:
        query["process_epoch"] = epoch
    return ask(target, "DELETE", "/route", params=query)


def gauges(target: BootstrapServer) -> dict[str, float]:
    """Return the values of /metrics, by name with labels."""
    values = {}
    for line in ask(target, "GET", "/metrics").text.splitlines():
        if not line.startswith("#"):
            name, _, value = line.rpartition(" ")
            values[name] = float(value)
    return values


@contextmanager
def answering(*parts: bytes, gap_s: float = 0.0) -> Iterator[str]:
    """Run a server that sends these parts to every client, and yield its address.

    It pauses for ``gap_s`` between two parts. Without parts it accepts, but never answers.
    """
    listener = socket.create_server(("127.0.0.1", 0))
    stopped = threading.Event()

    def serve() -> None:
        while not stopped.is_set():
            try:
                peer, _ = listener.accept()
            except OSError:
                return
            threading.Thread(target=answer, args=(peer,), daemon=True).start()

    def answer(peer: socket.socket) -> None:
        try:
            with peer:
                if not parts:
                    stopped.wait()
                    return
                peer.recv(65536)
                for number, part in enumerate(parts):
                    if number and stopped.wait(gap_s):
                        return
                    peer.sendall(part)
        except OSError:
            return

    threading.Thread(target=serve, daemon=True).start()
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
    finally:
        stopped.set()
        listener.close()
