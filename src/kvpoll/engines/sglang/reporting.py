"""Connects a scheduler's endpoint to the readiness board, SGLang's metrics and ``metrics_port``."""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from sglang.srt.runtime_context import get_observability

from kvpoll.engines import options, readiness
from kvpoll.engines.containment import logged
from kvpoll.runtime.operations.metrics_export import Exporter, snapshot
from kvpoll.runtime.system import logs
from kvpoll.runtime.system.addresses import parse_address
from kvpoll.spec.source import BadInput

if TYPE_CHECKING:
    from kvpoll.runtime.api.endpoint import Endpoint

EXPORT_S: Final = 1.0
"""Metrics are copied to SGLang's at this interval."""


class Reporting:
    """Reports on one rank's endpoint, which the memory saver may replace. Raises BadInput.

    given: kvpoll's options.
    board: the address of the readiness board, if the main process has opened one.
    """

    def __init__(
        self, endpoint: Endpoint, given: dict[str, Any], place: options.Place, board: str | None
    ) -> None:
        # SGLang already logs a line for each request.
        logging.getLogger(logs.NAME).setLevel(logging.WARNING)
        self._given = given
        self._place = place
        self._endpoints: list[Endpoint] = []
        self._exporter = Exporter() if get_observability().enable_metrics else None
        self._export_lock = threading.Lock()
        self.attach(endpoint)
        if board:
            readiness.report(self._endpoints, given, place, parse_address(board))
        elif "ready_port" in given:
            raise BadInput(
                "ready_port: SGLang's main process has not started this scheduler; "
                "use metrics_port instead"
            )
        if self._exporter is not None:
            threading.Thread(
                target=self._keep_exporting, name="kvpoll metrics", daemon=True
            ).start()

    def attach(self, endpoint: Endpoint) -> None:
        """Start to report on a new endpoint."""
        self._admin = options.begin([endpoint], self._given, self._place)
        self._endpoints.append(endpoint)

    def detach(self) -> None:
        """Stop before the endpoint closes. A supervisor would otherwise restart the server."""
        self._export()
        self._endpoints.clear()
        if self._admin is not None:
            self._admin.close()

    def _keep_exporting(self) -> None:
        while True:
            self._export()
            time.sleep(EXPORT_S)

    def _export(self) -> None:
        if self._exporter is None:
            return
        with self._export_lock, logged("exporting metrics"):
            for endpoint in self._endpoints:
                self._exporter.apply(snapshot(endpoint.metrics, endpoint.node))
