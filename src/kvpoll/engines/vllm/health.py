"""Adds kvpoll's liveness to vLLM's ``/health``, and its readiness as ``/ready``; serves the option
``ready_port``.

vLLM's DP supervisor ends all ranks at the first 503 from ``/health``, and its Helm chart uses that
route for liveness.

Each engine's first worker has a board (``operations.readiness``), to which its ranks report. The
API server asks the engines once for these addresses, and then the boards, so a probe does not wait
for a step of the engine.

Only the HTTP routes are changed. Dynamo and others call ``check_health`` themselves, and end the
server if it raises.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from importlib import import_module
from typing import Any

from vllm.logger import init_logger

from kvpoll.engines import options, readiness
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.operations.readiness import READY, SILENCE_S, Board, Reporter
from kvpoll.runtime.system.addresses import Address, is_loopback, parse_address

logger = init_logger("vllm.kvpoll")


class Readiness:
    """A worker's part. endpoints: those that are reported; none while the server sleeps.

    With ``ready_port``, the DP ranks behind one API server share the board of the first. Where each
    node has an API server of its own, each DP rank has a board, at that port plus its number on the
    node.
    """

    def __init__(self, given: Mapping[str, Any], parallel: Any, worker: Any) -> None:
        self._given, self._parallel, self._worker = given, parallel, worker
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
            host = (
                readiness.board_host(given, True)
                if replica == on_node
                else parallel.data_parallel_master_ip
            )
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
            self._reporter = readiness.report(
                self.endpoints, self._given, place, parse_address(board)
            )
            if self._worker is not None:
                PATCHES.replace(self._worker, "Worker.kvpoll_board", board)

    def close(self) -> None:
        """Stop reporting, and close the board."""
        if self._reporter is not None:
            self._reporter.close()
        if self._board is not None:
            self._board.close()
        self._reporter = self._board = None


def answer_in_engine_core(core: Any, given: Mapping[str, Any]) -> None:
    """Give vLLM's ``EngineCore`` the method by which the API server asks for its board.

    An engine with a process of its own also reports its refusals to that board, for the life of the
    process.
    """
    PATCHES.replace(
        core,
        "EngineCore.kvpoll_board",
        lambda: next(iter(core.model_executor.collective_rpc(_board_of)), ""),
    )
    with logged("adding the scheduler's state to /ready"):
        if hasattr(core, "shutdown_state") and (board := core.kvpoll_board()):
            replica = core.vllm_config.parallel_config.data_parallel_index
            readiness.report_refusals(lambda: _refusal(core), given, replica, parse_address(board))


def _refusal(core: Any) -> str:
    """Why an engine refuses every new request, or "". Sleep, a pause that keeps, and any before
    0.36 queue them.
    """
    if core.shutdown_state.name != "RUNNING":
        return "is shutting down"
    return "is paused" if getattr(core, "reject_new_requests", False) else ""


def _board_of(worker: Any) -> str:
    return str(getattr(worker, "kvpoll_board", ""))


class Probe:
    """The API server's part. boards: the question for each engine's address. remotes: the boards,
    by address.
    liveness: the latest inquiry about that.
    """

    def __init__(self) -> None:
        self.boards: dict[Any, asyncio.Future[str]] = {}
        self.remotes: dict[str, readiness.RemoteBoard] = {}
        self.liveness: asyncio.Future[str] | None = None
        self._logged: dict[str, str] = {}

    async def problem(self, core: Any) -> str:
        """Why the engines of this ``EngineCoreClient`` are not ready; "" if they are."""
        boards, is_complete = await self._find_boards(core)
        found = await _ask(each.problems for each in boards)
        return self._log(
            "is not ready", [*found, *["an engine does not answer"] * (not is_complete)]
        )

    async def fault(self, core: Any) -> str:
        """Why these engines need a restart; "" if they do not.

        A probe that is late fails too, so this waits for no worker, except to confirm what the last
        inquiry has found.
        """
        last = self.liveness
        if last is not None and not last.done():
            return ""
        self.liveness = asyncio.ensure_future(self._inquire(core))
        return (
            await self.liveness
            if last is not None and not last.cancelled() and last.result()
            else ""
        )

    async def _inquire(self, core: Any) -> str:
        boards, _ = await self._find_boards(core)
        return self._log(
            "needs a restart of this server", await _ask(each.faults for each in boards)
        )

    async def _find_boards(self, core: Any) -> tuple[list[readiness.RemoteBoard], bool]:
        """The boards, and whether every engine has answered."""
        for engine in set(core.core_engines) - self.boards.keys():
            self.boards[engine] = asyncio.ensure_future(
                core._call_utility_async("kvpoll_board", engine=engine)
            )
        done, waiting = await asyncio.wait(
            [self.boards[each] for each in core.core_engines], timeout=SILENCE_S
        )
        addresses = sorted({each.result() for each in done if each.exception() is None} - {""})
        return [
            self.remotes.setdefault(each, readiness.RemoteBoard(each)) for each in addresses
        ], not waiting

    def _log(self, state: str, reasons: Sequence[str]) -> str:
        """Join the reasons, and log them if they are new."""
        text = "; ".join(reasons)
        if text and text != self._logged.get(state):
            logger.warning("kvpoll %s: %s", state, text)
        self._logged[state] = text
        return text


async def _ask(checks: Iterable[Callable[[], dict[str, str]]]) -> list[str]:
    """The problems that these checks find. They run at once, outside the event loop."""
    answers = await asyncio.gather(*map(asyncio.to_thread, checks))
    return [f"{rank}: {problem}" for each in answers for rank, problem in each.items()]


class _Checked:
    """vLLM's engine client as the route ``/health`` sees it."""

    def __init__(self, client: Any, probe: Probe) -> None:
        self._client, self._probe = client, probe

    def __getattr__(self, name: str) -> Any:
        return getattr(self._client, name)

    async def check_health(self) -> None:
        await self._client.check_health()
        problem = ""
        with logged("checking the health"):
            is_strict = _wants_readiness(
                self._client.vllm_config.kv_transfer_config.kv_connector_extra_config
            )
            problem = await (self._probe.problem if is_strict else self._probe.fault)(
                self._client.engine_core
            )
        if problem:  # the route turns only this exception into a 503
            raise import_module("vllm.v1.engine.exceptions").EngineDeadError()


def _wants_readiness(extra: Mapping[str, Any]) -> bool:
    """The option ``health``, also inside a MultiConnector."""
    members = (each.get("kv_connector_extra_config", {}) for each in extra.get("connectors", ()))
    return readiness.is_on_health(extra) or any(map(_wants_readiness, members))


def join_route() -> None:
    """Make vLLM's ``/health`` ask kvpoll too, and add ``/ready``, should this process
    serve them.
    """
    if not releases.has(releases.HEALTH):
        return
    route: Any = import_module("vllm.entrypoints.serve.instrumentator.health")
    find, probe = route.engine_client, Probe()
    PATCHES.replace(
        route,
        "health.engine_client",
        lambda request: None if (client := find(request)) is None else _Checked(client, probe),
    )

    async def ready(request: Any) -> Any:
        problem, client = "", find(request)
        if client is not None:
            problem = (
                "the engine has died" if client.errored else await probe.problem(client.engine_core)
            )
        status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
        body = {"ok": not problem, "problems": {"server": problem} if problem else {}}
        return import_module("starlette.responses").JSONResponse(body, status)

    with logged("adding the route /ready; use the option ready_port"):
        route.router.add_route(READY, ready, ["GET"], include_in_schema=False)
