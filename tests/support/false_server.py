"""A listener on loopback that poses as a bootstrap server, with answers made from a real one's."""

from __future__ import annotations

import http.server
import json
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple, Self
from urllib.parse import parse_qsl, urlsplit

import msgspec

from kvpoll.runtime import BootstrapServer
from kvpoll.runtime.bootstrap.rows import EPOCH_HEADER, Coordinate, Place, read
from support.bootstrap_stage import Client

Fields = dict[str, Any]


class ReceivedRequest(NamedTuple):
    """An HTTP request that the false server has answered."""

    method: str
    headers: dict[str, str]
    body: bytes


class FalseServer(http.server.HTTPServer):
    """Repeats the real server's epoch, topology and first rank, and knows no DP entry.

    * rank: returns the fields to replace in the listing of a rank.
    * topology: the fields to replace in the topology.

    ``received`` lists the requests so far.
    """

    def __init__(
        self,
        real: BootstrapServer,
        rank: Callable[[Coordinate], Fields] = lambda place: {},
        **topology: Any,
    ) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.received: list[ReceivedRequest] = []
        self.epoch = str(real.epoch)
        self.rank = rank
        self.dp_ranks: Fields = {}
        self.topology = msgspec.to_builtins(Client(real.address).topology().body) | topology
        self.first_rank = msgspec.to_builtins(Client(real.address).endpoint(0, 0, 0, 0).body)

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *exception: object) -> None:
        self.shutdown()
        self.server_close()


class _Handler(http.server.BaseHTTPRequestHandler):
    """Answers GET with the topology or a rank's listing, and POST with the DP ranks."""

    server: FalseServer

    def do_GET(self) -> None:
        place = read(Place, parse_qsl(urlsplit(self.path).query)).coordinate
        if place.dp < 0:
            self._answer(self.server.topology)
        else:
            self._answer(self.server.first_rank | self.server.rank(place))

    def do_POST(self) -> None:
        self._answer(self.server.dp_ranks)

    def _answer(self, fields: Fields) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.received.append(ReceivedRequest(self.command, dict(self.headers), body))
        self.send_response(200)
        self.send_header(EPOCH_HEADER, self.server.epoch)
        self.end_headers()
        with suppress(ConnectionError):  # The client hangs up on an answer that is too long.
            self.wfile.write(json.dumps(fields).encode())

    def log_message(self, *arguments: Any) -> None:
        pass
