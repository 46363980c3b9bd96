"""What pairs of real servers have in common, whatever the engine: one server with its processes, and a client.

A server is two or three processes that each import all of its engine, which takes minutes on a laptop. Here one process
does it once, and every server is forked from it, within seconds. The engines themselves want "spawn": this is no way to
serve people.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
import random
import re
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Any, ClassVar, Final

import aiohttp
import requests

from kvpoll.staging.cluster.launcher import free_port
from kvpoll.statemachine.mapping import Sizes

START_S: Final = 600.0
ANSWER_S: Final = 120.0
"""So long a client waits for an answer."""

WORDS: Final = 1000
"""How many words the model has; the first four mean something."""

DELAY: Final = "STAGED_STEP_DELAY_FILE"

IMPORTER: Final = multiprocessing.get_context("forkserver")
"""Where servers are forked. Its process begins with the first of them and ends with this one."""

Tokens = list[int]
Tell = Callable[[str], None]


class Refused(Exception):
    """What a client was told instead of an answer, or that it was told nothing."""


class Rejected(Refused):
    """The server says that the request is wrong (HTTP 400)."""


class Unreached(Refused):
    """Nobody listens there."""


def prompt(length: int, seed: int | str = 0, begin: Tokens | None = None) -> Tokens:
    """So many words, the same for the same seed, behind this beginning."""
    draw = random.Random(f"{seed}/{length}")
    return [*(begin or []), *(draw.randrange(4, WORDS) for _ in range(length))]


def _run(main: Callable[..., None], log: Path, arguments: list[str], environment: Mapping[str, str], more: Any) -> None:
    """The main process of a server. Its others are forked from it."""
    os.setsid()
    out = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)
    os.dup2(out, 1)
    os.dup2(out, 2)
    os.environ.update(environment, **{DELAY: str(log.with_suffix(".delay"))})
    sys.argv = ["server", *arguments]
    enable_fault_injection()
    main(arguments, *more)


def enable_fault_injection() -> None:
    """Make the engine option ``stage`` work in this process and in the workers that are forked from it."""
    # Imported here, so that the engine is loaded before the libraries that it configures, such as prometheus_client.
    from kvpoll.engines import options
    from kvpoll.staging.cluster.staged import join

    options.stage_hook = join


def delayed(step: Callable[..., Any]) -> Callable[..., Any]:
    """An engine's forward pass, which takes as much longer as ``Server.slow_down`` has asked for."""

    @functools.wraps(step)
    def slow_step(*arguments: Any, **more: Any) -> Any:
        with contextlib.suppress(FileNotFoundError, ValueError):
            time.sleep(float(Path(os.environ[DELAY]).read_text(encoding="ascii")))
        return step(*arguments, **more)

    return slow_step


class Server(ABC):
    """One server with all its processes, which are a session of their own. LOADS: where it says what it holds.

    nodes: the further nodes of an engine that has several.
    """

    LOADS: ClassVar[str]

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.log = folder / f"{name}.log"
        self.nodes: list[Server] = []
        self._is_closed = False

    def start(
        self, main: Callable[..., None], arguments: list[str], environment: Mapping[str, str], *more: str
    ) -> None:
        """Run ``main(arguments, *more)`` in a process of its own, with these on its command line."""
        self.process = IMPORTER.Process(target=_run, args=(main, self.log, arguments, environment, more))
        self.process.start()
        self.pid = self.process.pid or 0

    def has_ended(self) -> bool:
        """Is its main process gone?"""
        return self.process.exitcode is not None

    def held(self) -> int | None:
        """How many tokens of its KV cache requests hold. None: it does not answer."""
        try:
            answer = requests.get(self.url + self.LOADS, timeout=5)
        except requests.RequestException:
            return None
        return self.read_held(answer.text)

    def transfers(self) -> Counter[str]:
        """The transfers that have ended on all of its ranks, by cause, as its /metrics has them."""
        found = Counter[str]()
        text = requests.get(f"{self.url}/metrics", timeout=ANSWER_S).text
        for cause, count in re.findall(r'^kvpoll_transfers_total\{.*cause="([^"]*)".*\} (\S+)', text, re.MULTILINE):
            found[cause] += round(float(count))
        return found

    @abstractmethod
    def read_held(self, text: str) -> int:
        """How many tokens of its KV cache requests hold, from what LOADS answers."""

    def wait_ready(self, tell: Tell = lambda text: None) -> None:
        """Until it answers. Raises RuntimeError with the end of its log when it ends, or does not in time."""
        begun = time.monotonic()
        while not self.is_ready():
            taken_s = time.monotonic() - begun
            if any(each.has_ended() for each in (self, *self.nodes)) or taken_s > START_S:
                lines = self.log.read_text(errors="replace").splitlines()
                raise RuntimeError(f"{self.name} did not start after {taken_s:.0f} s:\n" + "\n".join(lines[-25:]))
            tell(f"{self.name} starts, {taken_s:.0f} s")
            time.sleep(0.5)

    def is_ready(self) -> bool:
        """Does it answer?"""
        try:
            return requests.get(f"{self.url}/health", timeout=5).ok
        except requests.RequestException:
            return False

    async def post(self, route: str, body: Mapping[str, Any]) -> Any:
        """What it answers, as JSON. Whoever cancels this hangs up. Raises Refused."""
        limit = aiohttp.ClientTimeout(total=ANSWER_S)
        try:
            async with aiohttp.request("POST", f"{self.url}{route}", json=body, timeout=limit) as answer:
                found = await answer.json(content_type=None)
        except TimeoutError:
            raise Refused(f"no answer in {ANSWER_S:g} s") from None
        except aiohttp.ClientConnectorError as error:
            raise Unreached(f"{self.name}: {type(error).__name__}") from None
        except (aiohttp.ClientError, ValueError) as error:
            raise Refused(f"{self.name}: {type(error).__name__}") from None
        if not answer.ok:
            text = str(found.get("error", found).get("message", found)).rpartition("): ")[2]  # ids come first
            raise Rejected(text) if answer.status == HTTPStatus.BAD_REQUEST else Refused(text)
        return found

    def slow_down(self, step_s: float) -> None:
        """Add this much to every forward pass that begins from now on."""
        self.log.with_suffix(".delay").write_text(str(step_s), encoding="ascii")

    def signal(self, number: int) -> None:
        """All of its processes get a signal, if there are any."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, number)
        for node in self.nodes:
            node.signal(number)

    def close(self) -> None:
        """End it, at once."""
        if not self._is_closed:  # also if its main process has ended: that may have left workers behind
            self.signal(signal.SIGKILL)
        self._is_closed = True
        while not all(each.has_ended() for each in (self, *self.nodes)):
            time.sleep(0.01)


def flag(arguments: Sequence[str], name: str, default: int = 1) -> int:
    """The number that follows a flag on a command line."""
    return int(arguments[arguments.index(name) + 1]) if name in arguments else default


def on_node(options: Mapping[str, Any], node: int) -> dict[str, Any]:
    """kvpoll's options on a node of an engine. Each further node stands for another host, by a loopback address."""
    return {**options, "host": f"127.0.0.{node + 1}"} if node else dict(options)


class Pair(ABC):
    """Prefill and decode, with a connector between them, and a client that does what the engine's own proxies do.

    CONNECTORS: what can be between them, kvpoll first; ROOMLESS: those to which a request brings no room number.
    LONGEST: tokens of a prompt. CAN_ABORT: can a request be aborted on one side alone? bootstrap: address of prefill's
    bootstrap server, where it has one. folder: of logs, and of kvpoll's traces. before_decode: called when prefill has
    answered, where decode is asked after it.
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

    def __init__(self) -> None:
        self.before_decode: Callable[[], None] = lambda: None

    @property
    def servers(self) -> list[Server]:
        """All of them."""
        return [self.prefill, self.decode]

    @classmethod
    def arguments_for(cls, prefill: Sizes, decode: Sizes, load_balance: str) -> dict[str, list[str]] | None:
        """The arguments that give "prefill" and "decode" these sizes, scaled down to fit on one
        small machine. None if this engine cannot be run so.
        """
        return {} if prefill == decode == Sizes() else None

    @abstractmethod
    def start(self, name: str, *more: str) -> Server:
        """Start "prefill" or "decode", or its next life at the same address. more: arguments of the engine."""

    @abstractmethod
    async def single(self, prompt: Tokens, count: int) -> Tokens:
        """What a single server generates."""

    @abstractmethod
    async def answer(self, prompt: Tokens, count: int, room: int | None = None, **more: Any) -> dict[str, Any]:
        """A request through both. Whoever cancels this hangs up. Raises Refused."""

    async def abort(self, name: str, rid: str) -> None:
        """Abort a request on one side alone, where that is possible."""
        raise AssertionError(f"{rid} cannot be aborted on {name}")

    @abstractmethod
    def tokens(self, answer: dict[str, Any]) -> Tokens:
        """What an answer says."""

    def wait_ready(self, tell: Tell = lambda text: None) -> None:
        """Until all answer."""
        for server in self.servers:
            server.wait_ready(tell)

    def close(self) -> None:
        """End all, also when somebody interrupts this."""
        with contextlib.ExitStack() as stack:
            for server in self.servers:
                stack.callback(server.close)
