"""Adds kvpoll's liveness to vLLM's ``/health``, and its readiness as ``/ready``; serves the option
``ready_port``.

vLLM's DP supervisor ends all ranks at the first 503 from ``/health``, and its Helm chart uses that
route for liveness.

Each engine's first worker runs a small HTTP server, the *board* (``operations.readiness``), to
which its ranks report. The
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
from typing import TYPE_CHECKING, Any

from vllm.logger import init_logger

from kvpoll.engines import options, readiness
from kvpoll.engines.containment import logged
from kvpoll.engines.vllm import releases, transfer_config
from kvpoll.engines.vllm.patches import PATCHES
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.operations.readiness import READY, SILENCE_S, Board, Reporter
from kvpoll.runtime.system.addresses import Address, is_loopback, parse_address

if TYPE_CHECKING:
    from vllm.config import ParallelConfig
    from vllm.v1.engine.async_llm import AsyncLLM
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.engine.core_client import AsyncMPClient
    from vllm.v1.worker.gpu_worker import Worker


logger = init_logger("vllm.kvpoll")


class Readiness:
    """Reports the health of a worker's ``endpoints``, of which a sleeping server has none.

    With ``ready_port``, the DP ranks behind one API server share the board of the first. Where each
    node has an API server of its own, each DP rank has a board, at that port plus its number on the
    node.
    """

    def __init__(
        self, given: Mapping[str, Any], parallel: ParallelConfig, worker: Worker | None
    ) -> None:
        self._given = given
        self._parallel = parallel
        self._worker = worker
        is_balanced_outside = parallel.data_parallel_external_lb or parallel.data_parallel_hybrid_lb
        self._is_shared = "ready_port" in given and not is_balanced_outside
        self.endpoints: list[Endpoint] = []
        self._board: Board | None = None
        self._reporter: Reporter | None = None

    def open_board(self) -> str:
        """Open the board in an engine's first worker, and return its address. Raises BadInput."""
        given = dict(self._given)
        parallel = self._parallel
        replica = parallel.data_parallel_index
        on_node = parallel.data_parallel_rank_local or 0
        if self._is_shared and replica:
            is_on_first_node = replica == on_node
            if is_on_first_node:
                host = readiness.board_host(given, has_one_node=True)
            else:
                host = parallel.data_parallel_master_ip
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
        self._reporter = None
        self._board = None


def answer_in_engine_core(core: EngineCore, given: Mapping[str, Any]) -> None:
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
        has_own_process = hasattr(core, "shutdown_state")
        board = core.kvpoll_board() if has_own_process else ""
        if board:
            replica = core.vllm_config.parallel_config.data_parallel_index
            readiness.report_refusals(lambda: _refusal(core), given, replica, parse_address(board))


def _refusal(core: EngineCore) -> str:
    """Return why an engine refuses every new request, or "" if it does not.

    Requests are only queued during sleep, a pause in the mode "keep", and any pause before 0.33.
    """
    if core.shutdown_state.name != "RUNNING":
        return "is shutting down"
    return "is paused" if getattr(core, "reject_new_requests", False) else ""


def _board_of(worker: Worker) -> str:
    return str(getattr(worker, "kvpoll_board", ""))


class Probe:
    """Checks the engines' health from the API server.

    * boards: by engine, the RPC that asks for its board's address.
    * remotes: the boards, by address.
    * liveness: the latest liveness check, which may still be running.
    """

    def __init__(self) -> None:
        self.boards: dict[bytes, asyncio.Future[str]] = {}
        self.remotes: dict[str, readiness.RemoteBoard] = {}
        self.liveness: asyncio.Future[str] | None = None
        self._logged: dict[str, str] = {}

    async def problem(self, core: AsyncMPClient) -> str:
        """Return why the engines of this ``EngineCoreClient`` are not ready; "" if they are."""
        boards, is_complete = await self._find_boards(core)
        reasons = await _ask(board.problems for board in boards)
        if not is_complete:
            reasons.append("an engine does not answer")
        return self._log("is not ready", reasons)

    async def fault(self, core: AsyncMPClient) -> str:
        """Return why these engines need a restart; "" if they do not.

        A probe that is late fails too, so this waits for no worker, except to confirm what the last
        inquiry has found.
        """
        last = self.liveness
        if last is not None and not last.done():
            return ""
        self.liveness = asyncio.ensure_future(self._inquire(core))
        had_fault = last is not None and not last.cancelled() and last.result()
        if had_fault:
            return await self.liveness
        return ""

    async def _inquire(self, core: AsyncMPClient) -> str:
        boards, _ = await self._find_boards(core)
        return self._log(
            "needs a restart of this server", await _ask(board.faults for board in boards)
        )

    async def _find_boards(self, core: AsyncMPClient) -> tuple[list[readiness.RemoteBoard], bool]:
        """Return the boards, and whether every engine has answered."""
        for engine in set(core.core_engines) - self.boards.keys():
            self.boards[engine] = asyncio.ensure_future(
                core._call_utility_async("kvpoll_board", engine=engine)
            )
        done, waiting = await asyncio.wait(
            [self.boards[engine] for engine in core.core_engines], timeout=SILENCE_S
        )
        addresses = sorted({reply.result() for reply in done if reply.exception() is None} - {""})
        for address in addresses:
            self.remotes.setdefault(address, readiness.RemoteBoard(address))
        return [self.remotes[address] for address in addresses], not waiting

    def _log(self, state: str, reasons: Sequence[str]) -> str:
        """Join the reasons, and log them if they are new."""
        text = "; ".join(reasons)
        if text and text != self._logged.get(state):
            logger.warning("kvpoll %s: %s", state, text)
        self._logged[state] = text
        return text


async def _ask(checks: Iterable[Callable[[], dict[str, str]]]) -> list[str]:
    """Return the problems that these checks find. They run at once, outside the event loop."""
    answers = await asyncio.gather(*map(asyncio.to_thread, checks))
    return [f"{rank}: {problem}" for answer in answers for rank, problem in answer.items()]


class _CheckedClient:
    """Wraps vLLM's engine client for the route ``/health``, and adds kvpoll's check."""

    def __init__(self, client: AsyncLLM, probe: Probe) -> None:
        self._client = client
        self._probe = probe

    def __getattr__(self, name: str) -> object:
        return getattr(self._client, name)

    async def check_health(self) -> None:
        await self._client.check_health()
        problem = ""
        with logged("checking the health"):
            is_strict = _wants_readiness(vars(self._client.vllm_config.kv_transfer_config))
            check = self._probe.problem if is_strict else self._probe.fault
            problem = await check(self._client.engine_core)
        if problem:  # The route turns only this exception into a 503.
            raise import_module("vllm.v1.engine.exceptions").EngineDeadError()


def _wants_readiness(config: transfer_config.Config) -> bool:
    """Return whether the option ``health`` asks for readiness, also inside a MultiConnector."""
    members = transfer_config.members(config)
    return any(readiness.is_on_health(transfer_config.options_of(member)) for member in members)


def patch_routes() -> None:
    """Add kvpoll's check to ``/health``, and add ``/ready``, if this process serves the API."""
    if not releases.has(releases.HEALTH):
        return
    route = import_module("vllm.entrypoints.serve.instrumentator.health")
    find = route.engine_client
    probe = Probe()

    def checked_client(request: object) -> _CheckedClient | None:
        client = find(request)
        return None if client is None else _CheckedClient(client, probe)

    PATCHES.replace(route, "health.engine_client", checked_client)

    async def ready(request: object) -> object:
        problem = ""
        client = find(request)
        if client is not None:
            problem = (
                "the engine has died" if client.errored else await probe.problem(client.engine_core)
            )
        status = HTTPStatus.SERVICE_UNAVAILABLE if problem else HTTPStatus.OK
        body = {"ok": not problem, "problems": {"server": problem} if problem else {}}
        return import_module("starlette.responses").JSONResponse(body, status)

    with logged("adding the route /ready; use the option ready_port"):
        route.router.add_route(READY, ready, ["GET"], include_in_schema=False)
