"""Makes vLLM's ``/health`` fail while a rank of kvpoll is not ready, and serves the option ``ready_port``.

Each engine's first worker has a board (``runtime.readiness``), to which its ranks report. The API server asks the
engines once for these addresses, and then the boards, so a probe does not wait for a step of the engine.

Only the HTTP route is changed. Dynamo and others call ``check_health`` themselves, and end the server if it raises.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import time
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, Final

from vllm.logger import init_logger

from kvpoll.engines import options, readiness
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.observability.readiness import SILENCE_S, Board, Reporter
from kvpoll.runtime.system.addresses import Address, is_loopback, parse_address

logger = init_logger("vllm.kvpoll")

ASK_LIMIT_S: Final = 0.5
"""How long a probe waits for a board. Until ``SILENCE_S`` have passed, its last answer then counts."""


class Readiness:
    """A worker's part. endpoints: those that are reported; none while the server sleeps.

    With ``ready_port``, the DP ranks behind one API server share the board of the first. Where each node has an API
    server of its own, each DP rank has a board, at that port plus its number on the node.
    """

    def __init__(self, given: Mapping[str, Any], parallel: Any) -> None:
        self._given, self._parallel = given, parallel
        is_balanced_outside = parallel.data_parallel_external_lb or parallel.data_parallel_hybrid_lb
        self._is_shared = "ready_port" in given and not is_balanced_outside
        self.endpoints: list[Endpoint] = []
        self._board: Board | None = None
        self._reporter: Reporter | None = None

    def open_board(self) -> str:
        """In an engine's first worker. Returns the address to report to. Raises BadInput."""
        given, parallel = dict(self._given), self._parallel
        replica, on_node = parallel.data_parallel_index, parallel.data_parallel_rank_local or 0
        if self._is_shared and replica:
            host = readiness.board_host(given, True) if replica == on_node else parallel.data_parallel_master_ip
            return str(Address(host, given["ready_port"]))
        if "ready_port" in given:
            given["ready_port"] += on_node
        is_spread = parallel.nnodes > 1 or "ray" in str(parallel.distributed_executor_backend)
        is_local = not is_spread and is_loopback(parallel.data_parallel_master_ip)
        self._board = readiness.open_board(given, is_local)
        return str(Address(readiness.board_host(given, is_local), self._board.port))

    def report(self, endpoints: Sequence[Endpoint], place: options.Place, board: str) -> None:
        """Report these endpoints from now on."""
        self.endpoints[:] = endpoints
        if self._reporter is None:
            place = place if self._is_shared else place._replace(replica=0, replicas=1)
            self._reporter = readiness.report(self.endpoints, self._given, place, parse_address(board))
            if (worker := releases.caller_with("get_model", "initialize_from_config")) is not None:
                worker.kvpoll_board = board

    def close(self) -> None:
        """Stop reporting, and close the board."""
        if self._reporter is not None:
            self._reporter.close()
        if self._board is not None:
            self._board.close()
        self._reporter = self._board = None


def answer_in_engine_core(core: Any) -> None:
    """Give vLLM's ``EngineCore`` the method by which the API server asks for its board."""
    core.kvpoll_board = lambda: next(iter(core.model_executor.collective_rpc(_board_of)), "")


def _board_of(worker: Any) -> str:
    return str(getattr(worker, "kvpoll_board", ""))


class Probe:
    """The API server's part. boards: the question for each engine's address. answers: the last one of each board."""

    def __init__(self) -> None:
        self.boards: dict[Any, asyncio.Future[str]] = {}
        self.answers: dict[str, tuple[float, str]] = {}
        self._logged = ""

    async def problem(self, core: Any) -> str:
        """Why the engines of this ``EngineCoreClient`` are not ready; "" if they are."""
        for engine in set(core.core_engines) - self.boards.keys():
            self.boards[engine] = asyncio.ensure_future(core._call_utility_async("kvpoll_board", engine=engine))
        asked = {engine: self.boards[engine] for engine in core.core_engines}
        done, waiting = await asyncio.wait(asked.values(), timeout=SILENCE_S)
        boards = {each.result() for each in done if each.exception() is None} - {""}
        found = await asyncio.gather(*(asyncio.to_thread(self._ask, each) for each in sorted(boards)))
        problem = "; ".join(filter(None, [*found, *["an engine does not answer"] * bool(waiting)]))
        if problem and problem != self._logged:
            logger.warning("/health fails, because kvpoll is not ready: %s", problem)
        self._logged = problem
        return problem

    def _ask(self, board: str) -> str:
        connection, now_s = http.client.HTTPConnection(*parse_address(board), timeout=ASK_LIMIT_S), time.monotonic()
        try:
            connection.request("GET", "/ready")
            problems = json.load(connection.getresponse())["problems"]
            self.answers[board] = now_s, "; ".join(f"{rank}: {each}" for rank, each in problems.items())
        except (OSError, http.client.HTTPException, ValueError, KeyError):
            if board not in self.answers or now_s - self.answers[board][0] > SILENCE_S:
                return f"the worker at {board} does not answer"
        finally:
            connection.close()
        return self.answers[board][1]


class _Checked:
    """vLLM's engine client as the route sees it."""

    def __init__(self, client: Any, probe: Probe) -> None:
        self._client, self._probe = client, probe

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    async def check_health(self) -> None:
        await self._client.check_health()
        problem = ""
        with logged("checking the health"):
            problem = await self._probe.problem(self._client.engine_core)
        if problem:  # the route turns only this exception into a 503
            raise import_module("vllm.v1.engine.exceptions").EngineDeadError()


def join_route() -> None:
    """Make vLLM's ``/health`` ask kvpoll too, should this process serve it."""
    if not releases.has(releases.HEALTH):
        return
    route: Any = import_module("vllm.entrypoints.serve.instrumentator.health")
    find, probe = route.engine_client, Probe()
    route.engine_client = lambda request: None if (client := find(request)) is None else _Checked(client, probe)
