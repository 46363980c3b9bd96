"""Test servers of any engine: one server with its processes, a group of them, and a pair.

A server is two or three processes that each import the whole engine, which takes minutes on a
laptop. Here one process imports it once, and every server is forked from that process within
seconds. The engines themselves require "spawn", so this is only for tests. A command that needs a
new interpreter starts in the same way, through ``run_python``.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import multiprocessing
import os
import random
import re
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Any, ClassVar, Final, Self, TypeVar

import aiohttp
import requests

from kvpoll.harness.servers.failure import NotStarted
from kvpoll.harness.servers.process_tree import kill_session
from kvpoll.harness.workers.ports import free_port
from kvpoll.statemachine.mapping import Sizes

START_S: Final = 600.0
"""How long a server may take to start."""
ANSWER_S: Final = 120.0
"""How long a client waits for a response."""

WORDS: Final = 1000
"""The size of the model's vocabulary. The first four tokens are special."""

DELAY: Final = "STAGED_STEP_DELAY_FILE"
"""The environment variable that names the file from which ``delayed`` reads its delay."""

TRANSFERS_METRIC: Final = re.compile(
    r'^kvpoll_transfers_total\{.*cause="([^"]*)".*\} (\S+)', re.MULTILINE
)

IMPORTER: Final = multiprocessing.get_context("forkserver")
"""The fork server. Its process starts with the first server, and ends with this process."""

Tokens = list[int]
ShowStatus = Callable[[str], None]
Main = Callable[..., None]
"""The main function of a server. It takes the command line, and then any further strings."""

Variables = Mapping[str, str | None]
"""Changes to an environment. None removes a variable."""


class Refused(Exception):
    """A request has ended with an error response, or without any."""


class Rejected(Refused):
    """The server has rejected the request as invalid (HTTP 400)."""


class Unreached(Refused):
    """The connection to the server has failed."""


def prompt(length: int, seed: int | str = 0, begin: Tokens | None = None) -> Tokens:
    """Return ``begin`` and ``length`` random tokens, which depend only on seed and length."""
    draw = random.Random(f"{seed}/{length}")
    return [*(begin or []), *(draw.randrange(4, WORDS) for _ in range(length))]


@dataclass(frozen=True)
class Launch:
    """How the process of a server differs from the usual one of its class.

    * main: runs in place of the usual main function, with the same arguments.
    * variables: changes to its environment.
    * source: a folder with another release of kvpoll. The server then imports its main function in
      a new interpreter, so that function may use only what that release has.
    * name: of the server and its log, if several servers have the same role.
    """

    main: Main | None = None
    variables: Variables = field(default_factory=dict)
    source: str = ""
    name: str = ""


USUAL: Final = Launch()


def run_python(arguments: list[str]) -> None:
    """A main function that replaces the forked process by ``python`` with these arguments.

    ``subprocess`` would not do: SGLang has Linux kill it when the thread that started it ends.
    """
    os.execv(sys.executable, [sys.executable, *arguments])


def _code_that_calls(main: Main, more: Sequence[str]) -> str:
    """Write a program for ``python -c``."""
    statements = [
        "import sys",
        "import kvpoll.harness.servers.plain_cpu",
        f"from {main.__module__} import {main.__name__} as main",
        f"main(sys.argv[1:], *{more!r})",
    ]
    return "; ".join(statements)


def _run(
    main: Main, log: Path, arguments: list[str], environment: Variables, more: Sequence[str]
) -> None:
    """The main process of a server, from which its other processes are forked."""
    gc.freeze()  # A collection would visit, and so copy, all that the fork server has imported.
    os.setsid()
    out = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)
    os.dup2(out, 1)
    os.dup2(out, 2)
    os.environ[DELAY] = str(log.with_suffix(".delay"))
    for name, value in environment.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    sys.argv = ["server", *arguments]
    enable_fault_injection()
    main(arguments, *more)


def enable_fault_injection() -> None:
    """Make the engine option ``stage`` work in this process and in those forked from it."""
    # Imported here, so that the engine is loaded before the libraries that it configures, such as
    # prometheus_client.
    from kvpoll.engines import options
    from kvpoll.harness.cluster.injection import join

    options.stage_hook = join


def delayed(step: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an engine's forward pass, so that it takes the extra time of ``Server.slow_down``."""

    @functools.wraps(step)
    def slow_step(*arguments: Any, **more: Any) -> Any:
        setting = Path(os.environ[DELAY])
        with contextlib.suppress(FileNotFoundError, ValueError):
            if delay_s := float(setting.read_text(encoding="ascii")):
                with setting.with_suffix(".slowed").open("ab") as passes:
                    passes.write(b".")  # The file's size is the count, for all ranks together.
                time.sleep(delay_s)
        return step(*arguments, **more)

    return slow_step


class Server:
    """One server or router, whose processes form a session of their own.

    * LOADS: the route that reports its KV cache usage.
    * nodes: the further nodes of a multi-node engine.
    * log: the file that takes the output of all its processes.
    """

    LOADS: ClassVar[str]

    def __init__(
        self, name: str, folder: Path, launch: Launch = USUAL, port: int | None = None
    ) -> None:
        self.name = launch.name or name
        self.launch = launch
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = folder / f"{self.name}.log"
        self.nodes: list[Server] = []
        self._log_offset = self.log.stat().st_size if self.log.exists() else 0
        self._is_closed = False

    def start(self, main: Main, arguments: list[str], environment: Variables, *more: str) -> None:
        """Run ``main(arguments, *more)`` in a new process, with the changes of ``launch``."""
        main = self.launch.main or main
        environment = {**environment, **self.launch.variables}
        if self.launch.source:
            code = _code_that_calls(main, more)
            folders = [self.launch.source, os.environ.get("PYTHONPATH")]
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
            main = run_python
            arguments = ["-P", "-c", code, *arguments]
            more = ()
        self.process = IMPORTER.Process(
            target=_run, args=(main, self.log, arguments, environment, more)
        )
        try:
            self.process.start()
        except (EOFError, ConnectionError) as error:
            cause = "importing the engine has failed, and the traceback is on standard error"
            raise RuntimeError(f"{self.name} did not start: {cause}") from error
        self.pid = self.process.pid or 0

    def has_ended(self) -> bool:
        """Whether the main process has exited."""
        return self.process.exitcode is not None

    def held(self) -> int | None:
        """Return the tokens of KV cache that requests hold, or None without an answer."""
        try:
            answer = requests.get(self.url + self.LOADS, timeout=5)
        except requests.RequestException:
            return None
        return self.read_held(answer.text)

    def transfers(self) -> Counter[str]:
        """The transfers that have ended on all of its ranks, by cause, as its /metrics has them."""
        counts = Counter[str]()
        metrics = requests.get(f"{self.url}/metrics", timeout=ANSWER_S).text
        for cause, count in TRANSFERS_METRIC.findall(metrics):
            counts[cause] += round(float(count))
        return counts

    def read_held(self, text: str) -> int:
        """Parse the number of held tokens from the response of ``LOADS``.

        Only an engine's subclass can.
        """
        raise NotImplementedError(f"{self.name} does not report its KV cache usage")

    def wait_ready(self, show_status: ShowStatus = lambda text: None) -> None:
        """Block until the server is healthy.

        Raises NotStarted, with the cause, if it exits or times out.
        """
        self._wait(self.is_ready, show_status)

    def wait_live(self) -> None:
        """Wait for a server that cannot become ready, such as prefill without its bootstrap."""
        self._wait(self.is_live, lambda text: None)

    def _wait(self, has_started: Callable[[], bool], show_status: ShowStatus) -> None:
        began_s = time.monotonic()
        while not has_started():
            taken_s = time.monotonic() - began_s
            exited = [node for node in (self, *self.nodes) if node.has_ended()]
            if exited:
                ending = f"it exited with status {exited[0].process.exitcode} after {taken_s:.0f} s"
                raise NotStarted(f"{self.name} did not start: {ending}", self.log, self._log_offset)
            if taken_s > START_S:
                raise NotStarted(
                    f"{self.name} did not start within {START_S:g} s", self.log, self._log_offset
                )
            show_status(f"{self.name} starts, {taken_s:.0f} s")
            time.sleep(0.5)

    def is_live(self) -> bool:
        """Whether ``/health`` succeeds."""
        return self._status("health") == HTTPStatus.OK

    def is_ready(self) -> bool:
        """Whether ``/health`` succeeds, and ``/ready`` too if the server has that route."""
        if not self.is_live():
            return False
        return self._status("ready") not in (None, HTTPStatus.SERVICE_UNAVAILABLE)

    def _status(self, route: str) -> int | None:
        try:
            return requests.get(f"{self.url}/{route}", timeout=5).status_code
        except requests.RequestException:
            return None

    async def post(self, route: str, body: Mapping[str, Any]) -> Any:
        """POST a JSON body, and return the JSON response.

        Cancelling closes the connection. Raises Refused.
        """
        limit = aiohttp.ClientTimeout(total=ANSWER_S)
        try:
            async with aiohttp.request(
                "POST", f"{self.url}{route}", json=body, timeout=limit
            ) as answer:
                found = await answer.json(content_type=None)
        except TimeoutError:
            raise Refused(f"no answer in {ANSWER_S:g} s") from None
        except aiohttp.ClientConnectorError as error:
            raise Unreached(f"{self.name}: {type(error).__name__}") from None
        except (aiohttp.ClientError, ValueError) as error:
            raise Refused(f"{self.name}: {type(error).__name__}") from None
        if not answer.ok:
            # Some routes nest their message under "error".
            message = found.get("error", found).get("message", found)
            text = without_request_ids(str(message))
            raise Rejected(text) if answer.status == HTTPStatus.BAD_REQUEST else Refused(text)
        return found

    def slow_down(self, step_s: float) -> None:
        """Add this much to every forward pass that begins from now on."""
        self.log.with_suffix(".delay").write_text(str(step_s), encoding="ascii")

    def slowed_passes(self) -> int:
        """Count the forward passes of all ranks that ``slow_down`` has delayed so far."""
        passes = self.log.with_suffix(".slowed")
        return passes.stat().st_size if passes.exists() else 0

    def signal(self, number: int) -> None:
        """Send a signal to the process group of each of the server's nodes."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)
        for node in self.nodes:
            node.signal(number)

    def close(self) -> None:
        """Kill all processes of the server, and wait for their exit."""
        for node in self.nodes:
            node.close()
        # A main process that has ended may have left workers behind, unless its number has been
        # given out again.
        is_pid_reused = self.has_ended() and Path(f"/proc/{self.pid}").exists()
        if not self._is_closed and not is_pid_reused:
            kill_session(self.pid)
            self.signal(signal.SIGKILL)  # For a system on which that finds no process.
        self._is_closed = True
        while not self.has_ended():
            time.sleep(0.01)


class Command(Server):
    """A server or router that runs ``main(arguments, *more)``, and listens on their ``--port``."""

    def __init__(
        self,
        name: str,
        folder: Path,
        main: Main,
        arguments: list[str],
        *more: str,
        launch: Launch = USUAL,
    ) -> None:
        super().__init__(name, folder, launch, flag(arguments, "--port", 0))
        self.start(main, arguments, {}, *more)


AnyServer = TypeVar("AnyServer", bound=Server)


class ServerGroup:
    """Servers that are stopped together.

    As a context manager, it stops them at the end of the block.

    ``started`` lists every server that was added, including those that have been closed since.
    """

    def __init__(self, *servers: Server) -> None:
        self.started = list(servers)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def adopt(self, server: AnyServer) -> AnyServer:
        """Add a server that has been started, and return it."""
        self.started.append(server)
        return server

    def wait_ready(self, show_status: ShowStatus = lambda text: None) -> None:
        """Block until all servers are healthy. Raises NotStarted."""
        for server in self.started:
            server.wait_ready(show_status)

    def close(self) -> None:
        """Kill all servers with their children, even if this call is interrupted."""
        with contextlib.ExitStack() as stack:
            for server in self.started:
                stack.callback(server.close)


Startable = TypeVar("Startable", bound=Server | ServerGroup)


@contextlib.contextmanager
def running(servers: Startable) -> Iterator[Startable]:
    """Wait until a server or a group is healthy, yield it, and kill it afterwards.

    Raises NotStarted.
    """
    with contextlib.closing(servers):
        servers.wait_ready()
        yield servers


def without_request_ids(message: str) -> str:
    """Drop the start of an engine's error message, which names the request in parentheses."""
    return message.rpartition("): ")[2]


def flag(arguments: Sequence[str], name: str, default: int = 1) -> int:
    """The number that follows a flag on a command line."""
    return int(arguments[arguments.index(name) + 1]) if name in arguments else default


def on_node(options: Mapping[str, Any], node: int) -> dict[str, Any]:
    """Return kvpoll's options for a node of an engine.

    Each further node stands for another host, and gets its own loopback address.
    """
    if node == 0:
        return dict(options)
    return {**options, "host": f"127.0.0.{node + 1}"}


class Pair(ServerGroup, ABC):
    """A prefill and a decode server, and a client that behaves like the engine's own proxies.

    * CONNECTORS: the supported connectors, kvpoll first.
    * ROOMLESS: those whose requests carry no room.
    * CAN_DISTURB_BOOTSTRAP: whether faults can reach the bootstrap server alone.
    * LONGEST: the most tokens in a prompt.
    * CAN_ABORT: whether a request can be aborted on one side alone.
    * bootstrap: the address of prefill's bootstrap server, if it has one.
    * folder: holds the logs and kvpoll's traces.
    * rust: the names of the servers that run behind the engine's Rust frontend.
    * before_decode: called after prefill's response, if decode is asked only then.
    """

    CONNECTORS: ClassVar[tuple[str, ...]]
    ROOMLESS: ClassVar[tuple[str, ...]] = ()
    LONGEST: ClassVar[int]
    CAN_ABORT: ClassVar[bool]
    CAN_DISTURB_BOOTSTRAP: ClassVar = False

    model: Path
    folder: Path
    bootstrap: str
    prefill: Server
    decode: Server
    rust: Collection[str] = ()

    def __init__(self) -> None:
        super().__init__()
        self.before_decode: Callable[[], None] = lambda: None

    @property
    def servers(self) -> list[Server]:
        """The servers that are in use now."""
        return [self.prefill, self.decode]

    @classmethod
    def arguments_for(
        cls, prefill: Sizes, decode: Sizes, load_balance: str
    ) -> dict[str, list[str]] | None:
        """Return the arguments of "prefill" and "decode" for these sizes, if there are any.

        The sizes are scaled down to fit on one small machine.
        """
        return {} if prefill == decode == Sizes() else None

    @abstractmethod
    def start(self, name: str, *more: str) -> Server:
        """Start "prefill" or "decode", or restart it with the same bootstrap address.

        more: arguments of the engine.
        """

    @abstractmethod
    async def single(self, prompt: Tokens, count: int) -> Tokens:
        """Generate ``count`` tokens without disaggregation, as a reference."""

    @abstractmethod
    async def answer(
        self, prompt: Tokens, count: int, room: int | None = None, **more: Any
    ) -> dict[str, Any]:
        """Send a request through prefill and decode.

        Cancelling closes the connections. Raises Refused.
        """

    async def abort(self, name: str, rid: str) -> None:
        """Abort a request on one side alone, where that is possible."""
        raise AssertionError(f"{rid} cannot be aborted on {name}")

    @abstractmethod
    def tokens(self, answer: dict[str, Any]) -> Tokens:
        """Extract the generated tokens from a response."""

    def wait_ready(self, show_status: ShowStatus = lambda text: None) -> None:
        """Block until the servers that are in use are healthy. Raises NotStarted."""
        ServerGroup(*self.servers).wait_ready(show_status)

    def close(self) -> None:
        """Kill all servers, including any that the pair did not start itself."""
        ServerGroup(*self.started, *self.servers).close()
