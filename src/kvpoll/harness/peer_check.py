"""Checks the path to a running prefill engine, in the steps that a decode rank would take."""

from __future__ import annotations

import itertools
import os
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.harness.cluster.child import Child
from kvpoll.runtime import transports
from kvpoll.runtime.bootstrap.client import BootstrapClient, ask
from kvpoll.runtime.bootstrap.rows import Endpoint, Topology
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.memory import PROBE
from kvpoll.runtime.hosting.probes import LIMIT_S as WRITE_LIMIT_S
from kvpoll.runtime.hosting.probes import PROBE_ROOM
from kvpoll.runtime.hosting.releases import prefill_refusal
from kvpoll.runtime.system.addresses import (
    Address,
    advertised,
    is_loopback,
    listening_host,
    parse_host,
    resolve,
)
from kvpoll.runtime.system.own_host import next_epoch, own_secret
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.reading.paths import GPU_ONLY
from kvpoll.runtime.transports.shm.memory import allocate, as_array
from kvpoll.spec import RELEASE
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

STEPS: Final = (
    "bootstrap server",
    "wire version",
    "control port",
    "secret",
    "return path",
    "data path",
)
CHILD_LIMIT_S: Final = 120.0
STEP_LIMIT_S: Final = 5.0
LOOK_S: Final = 0.5


class Step(NamedTuple):
    """One check.

    * result: "ok", "failed" or "skipped".
    * note: what was found, or the cause and the remedy.
    """

    step: str
    result: str
    note: str


class Failed(Exception):
    """A step has failed. The message is one line with the cause and the fix."""


class Skipped(Exception):
    """A step cannot be checked. The message is one line with the reason."""


@dataclass
class PeerCheck:
    """One run of the checks.

    * server: the engine's bootstrap server.
    * secret: by default this user's own, as on loopback.
    * host, advertise, options: as in ``Settings``; by default it listens only on the address that
      leads to the engine.
    """

    server: Address
    secret: bytes | None = None
    host: str | None = None
    advertise: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)

    def steps(self) -> Iterator[Step]:
        """Run the steps in order, up to the first that fails.

        They run in a child process, since a transfer library may crash or hang.
        """
        results, child_end = Pipe(duplex=False)
        child = Child()
        with results, tempfile.NamedTemporaryFile(prefix="kvpoll-doctor-") as log:
            child.begin(Path(log.name), self._run, child_end)
            child_end.close()
            try:
                for name in STEPS:
                    step = _receive_step(name, results, Path(log.name))
                    yield step
                    if step.result == "failed":
                        return
            finally:
                child.kill()

    def _run(self, results: Connection) -> None:
        checks = (
            self._list_ranks,
            self._compare_versions,
            self._connect,
            self._authenticate,
            self._await_answers,
            self._receive_pattern,
        )
        for name, check in zip(STEPS, checks, strict=True):
            try:
                results.send(Step(name, "ok", check()))
            except Skipped as error:
                results.send(Step(name, "skipped", str(error)))
            except (Failed, BadInput, TransportError) as error:
                results.send(Step(name, "failed", str(error)))
                return

    def _list_ranks(self) -> str:
        resolve(self.server.host)
        topology: Topology = self._ask_server(BootstrapClient.topology)
        if topology.size_problem is not None:
            raise Failed(topology.size_problem)
        sizes = topology.dp_size, topology.attn_cp_size, topology.attn_tp_size, topology.pp_size
        self._ranks: list[Endpoint] = [
            self._ask_server(partial(BootstrapClient.endpoint, dp=dp, cp=cp, tp=tp, pp=pp))
            for dp, cp, tp, pp in itertools.product(*map(range, sizes))
        ]
        if any(rank.rank_name is None for rank in self._ranks):
            raise Failed(
                "its ranks are not kvpoll's, or the server is SGLang's own; "
                "start prefill with kvpoll"
            )
        return (
            f"{len(self._ranks)} registered, page size {topology.page_size}, "
            f"{topology.kv_cache_dtype}"
        )

    def _ask_server(self, request: Any) -> Any:
        status, body = ask(BootstrapClient(str(self.server), load().profile("reference")), request)
        if status in ("refused", "timeout"):
            raise Failed(
                f"{self.server}: {status}; check that prefill runs, listens beyond loopback, "
                "and the firewall"
            )
        if status != 200:
            raise Failed(
                f"{self.server} answers {status} ({body}); "
                "wait until every prefill rank has registered"
            )
        return body

    def _compare_versions(self) -> str:
        for rank in self._ranks:
            problem = wire.version_problem(str(rank.rank_name), rank.wire_version)
            problem = problem or prefill_refusal(tuple(rank.features or ()))
            if problem is not None:
                raise Failed(problem)
        return f"{wire.VERSION} on both sides"

    def _connect(self) -> str:
        for rank in self._ranks:
            address = _address(rank)
            if is_loopback(address.host) and not is_loopback(resolve(self.server.host)):
                raise Failed(
                    f"{rank.rank_name} advertises {address}, which is loopback; "
                    "set its host or advertise"
                )
            try:
                with socket.create_connection(address, STEP_LIMIT_S) as connection:
                    self._local_host = connection.getsockname()[0]
            except OSError as error:
                problem = f"{rank.rank_name} at {address}: {error.strerror or error}"
                raise Failed(
                    f"{problem}; check that it runs, its advertised address, and the firewall"
                ) from None
        return ", ".join(sorted({_address(rank).host for rank in self._ranks}))

    def _authenticate(self) -> str:
        self._host = listening_host(self.host or self._local_host, self.advertise)
        self._advertised = advertised(self._host, self.advertise, self.server.host)
        name = f"doctor@{os.getpid()}"
        secret = self.secret or own_secret()
        self._plane = ControlPlane(
            name, next_epoch(), self._host, advertise=self._advertised, secret=secret
        )
        self._silent = {rank.rank_name: rank for rank in self._ranks}
        for rank in self._ranks:
            self._send(rank, wire.Ping(0))
        until_s = time.monotonic() + STEP_LIMIT_S
        while self._silent and time.monotonic() < until_s:
            for rank in self._silent.values():
                self._plane.is_refused(_endpoint(rank))
                if self._plane.is_rejected(_endpoint(rank)):
                    advice = "give the cluster's with --secret-file"
                    if self.secret:
                        advice = "give both sides the same one"
                    raise Failed(f"{rank.rank_name} rejects this secret; {advice}")
            self._listen(LOOK_S, self._note_answer)
        return "not rejected" if self._silent else "accepted"

    def _note_answer(self, envelope: wire.Envelope, message: wire.Message) -> bool:
        """Record that a rank has answered. Return whether it was the last one."""
        was_silent = self._silent.pop(envelope.node, None) is not None
        return was_silent and not self._silent

    def _await_answers(self) -> str:
        for name in self._silent:
            raise Failed(
                f"{name} does not answer at {self._plane.endpoint}; it cannot connect back (check "
                "--advertise and the firewall), is paused, "
                f"or has a wire version other than {wire.VERSION}"
            )
        self._transport = self._probe(self._ranks[0], b"", STEP_LIMIT_S)
        features = {feature for rank in self._ranks for feature in rank.features or ()}
        runs = sorted(feature for feature in features if feature.startswith(wire.RUNS))
        release = ", ".join(feature.removeprefix(wire.RUNS) for feature in runs)
        return (
            f"every rank reaches {self._advertised}; prefill runs kvpoll {release}, "
            f"this is {RELEASE}"
        )

    def _receive_pattern(self) -> str:
        name = self._transport
        if name is None:
            raise Skipped(f"prefill has not named its transport in {STEP_LIMIT_S:g} s; try again")
        if name not in transports.installed_names():
            raise Skipped(f"prefill uses the transport {name}; install its package here too")
        if not transports.properties_of(name).moves_host_memory:
            raise Skipped(f"the transport {name} has no test pattern; see `make test-gpu`")
        if any(GPU_ONLY in (rank.features or ()) for rank in self._ranks):
            raise Skipped(
                "prefill uses Mooncake's NVLink, which moves only GPU memory; "
                "use `kvpoll doctor --hosts`"
            )
        if name == "shm" and not is_loopback(self._advertised):
            name = "tcp"  # What prefill falls back to for a peer on another host.
        options = {**transports.listens(name, self._host, self._advertised), **self.options}
        transport = transports.make(
            name, self._plane.node, self._plane.epoch, lambda: None, lambda *_: None, **options
        )
        with closing(transport):
            region = allocate(len(PROBE))
            descriptor = transport.register([region])
            transport.accept(PROBE_ROOM, lambda target, nbytes: True)
            for rank in self._ranks:
                as_array(region)[:] = 0
                if self._probe(rank, descriptor, WRITE_LIMIT_S + STEP_LIMIT_S) is None:
                    raise Failed(
                        f"{rank.rank_name} did not report the end of its write over {name}; "
                        "see its log"
                    )
                if as_array(region).tobytes() != PROBE:
                    raise Failed(
                        f"{rank.rank_name} reported success over {name}, but the bytes are wrong"
                    )
        return f"every rank wrote {len(PROBE)} bytes over {name}"

    def _probe(self, rank: Endpoint, descriptor: bytes, limit_s: float) -> str | None:
        """Have a rank write the test pattern, or without ``descriptor`` name its transport.

        Returns that name, or None without an answer. Raises Failed.
        """
        self._send(rank, wire.as_command(wire.Probe(descriptor)))
        result = self._listen(limit_s, self._take_hint)
        if not isinstance(result, wire.ProbeResult):
            return None
        if result.problem is not None:
            problem = f"{rank.rank_name} cannot write over {result.transport}: {result.problem}"
            raise Failed(f"{problem}; check the firewall and the transport's options on both sides")
        return result.transport

    def _take_hint(self, envelope: wire.Envelope, message: wire.Message) -> Any:
        """The answer to a probe, if this message has one."""
        hint = wire.hint_in(message) if isinstance(message, wire.Command) else None
        return hint if isinstance(hint, wire.ProbeResult) else None

    def _send(self, rank: Endpoint, message: wire.Message) -> None:
        self._plane.send(_endpoint(rank), OwnName(str(rank.rank_name)), None, message)

    def _listen(self, limit_s: float, take: Callable[[wire.Envelope, wire.Message], Any]) -> Any:
        """Pass messages to ``take`` until it returns something true, or the time is over."""
        until_s = time.monotonic() + limit_s
        while (left_s := until_s - time.monotonic()) > 0:
            self._plane.wait(left_s)
            results = [take(envelope, message) for envelope, message in self._plane.receive()]
            if result := next(filter(None, results), None):
                return result
        return None


def _receive_step(name: str, results: Connection, log: Path) -> Step:
    """Return the child's next result. If it hangs or crashes, the step has failed."""
    if not results.poll(CHILD_LIMIT_S):
        return Step(name, "failed", "timed out")
    try:
        step: Step = results.recv()
    except EOFError:
        last_line = log.read_bytes().decode(errors="replace").strip().rpartition("\n")[2]
        return Step(name, "failed", f"the test process crashed: {last_line}")
    return step


def _address(rank: Endpoint) -> Address:
    return Address(parse_host(rank.rank_ip), rank.rank_port)


def _endpoint(rank: Endpoint) -> str:
    return f"tcp://{_address(rank)}"
