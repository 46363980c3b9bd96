"""The operator's HTTP interface to the endpoints inside a serving engine: health, metrics and
``declare_dead``.
"""

from __future__ import annotations

import hmac
import json
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any, Final

import msgspec
from prometheus_client import CollectorRegistry, make_wsgi_app
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.api.metrics import serve
from kvpoll.runtime.system.decoding import decodable

BODY_BYTES_MAX: Final = 4096
ROUTES: Final = {"/health": "GET", "/declare_dead": "POST"}


@decodable
class _Death(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ``POST /declare_dead``: an entry of ``waiting_for`` in the health report."""

    engine: str
    epoch: int
    pages: int = 0


class Admin(Collector):
    """Serves the endpoints of one process from a background thread, until ``close()``.

    ``/health`` and ``/declare_dead`` need ``Authorization: Bearer <token>``, and are refused if
    there is no token. Port 0 picks a free one; the attribute ``port`` has the result. Raises
    BadInput if it cannot listen.
    """

    def __init__(
        self, endpoints: Sequence[Endpoint], token: str | None, port: int, host: str = "127.0.0.1"
    ) -> None:
        self._endpoints, self._token = endpoints, token
        registry = CollectorRegistry(auto_describe=True)
        registry.register(self)
        self._metrics = make_wsgi_app(registry)
        defects = endpoints[0].host.loop.defects if endpoints else None
        self.port, self.close = serve(registry, port, host, self._answer, defects=defects)

    def collect(self) -> list[Metric]:
        """The metrics of all endpoints, each name once."""
        families: dict[str, Metric] = {}
        for endpoint in self._endpoints:
            for family in endpoint.metrics.collect():
                if families.setdefault(family.name, family) is not family:
                    families[family.name].samples += family.samples
        return list(families.values())

    def _answer(self, request: dict[str, Any], start: Callable[..., Any]) -> Any:
        if request["PATH_INFO"] not in ROUTES:
            return self._metrics(request, start)
        status, body = self._operate(request)
        start(f"{status.value} {status.phrase}", [("Content-Type", "application/json")])
        return [json.dumps(body).encode() + b"\n"]

    def _operate(self, request: dict[str, Any]) -> tuple[HTTPStatus, Any]:
        path, shown = request["PATH_INFO"], request.get("HTTP_AUTHORIZATION", "")
        if ROUTES[path] != request["REQUEST_METHOD"]:
            return HTTPStatus.METHOD_NOT_ALLOWED, {"error": f"use {ROUTES[path]} {path}"}
        if self._token is None:
            return HTTPStatus.FORBIDDEN, {
                "error": f"{path} needs a token; start the server with the option token_file"
            }
        if not hmac.compare_digest(shown.encode(), f"Bearer {self._token}".encode()):
            return HTTPStatus.UNAUTHORIZED, {
                "error": "send the contents of token_file as 'Authorization: Bearer ...'"
            }
        if path == "/health":
            ranks = {each.node: each.health() for each in self._endpoints}
            is_ok = all(each["ok"] for each in ranks.values())
            return HTTPStatus.OK if is_ok else HTTPStatus.SERVICE_UNAVAILABLE, {
                "ok": is_ok,
                "ranks": ranks,
            }
        try:
            length = min(max(0, int(request.get("CONTENT_LENGTH") or 0)), BODY_BYTES_MAX)
            death = msgspec.json.decode(request["wsgi.input"].read(length), type=_Death)
        except (ValueError, msgspec.MsgspecError) as error:
            return HTTPStatus.BAD_REQUEST, {
                "error": f'{error}; send {{"engine": NAME, "epoch": NUMBER}}'
            }
        return self._declare_dead(death)

    def _declare_dead(self, death: _Death) -> tuple[HTTPStatus, Any]:
        named = {"engine": death.engine, "epoch": death.epoch}
        concerned = [
            each
            for each in self._endpoints
            if any(named.items() <= peer.items() for peer in each.health()["waiting_for"])
        ]
        if not concerned:
            return HTTPStatus.NOT_FOUND, {
                "error": "no page of this rank waits for that peer; see GET /health"
            }
        for endpoint in concerned:
            endpoint.declare_dead(death.engine, death.epoch)
        return HTTPStatus.ACCEPTED, named
