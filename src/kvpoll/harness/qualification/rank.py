"""The test process of one host: a real endpoint with one request at a time."""

from __future__ import annotations

import hashlib
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from kvpoll.engines import options
from kvpoll.harness.qualification import allocators
from kvpoll.harness.qualification.bare import BareLibrary, BareSocket
from kvpoll.harness.qualification.pages import Pages
from kvpoll.harness.qualification.server import Server
from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings
from kvpoll.runtime.bootstrap.allowed import EVERY_ADDRESS
from kvpoll.runtime.system.addresses import Address
from kvpoll.runtime.transports.capabilities import FALLBACKS
from kvpoll.spec.protocol import REFERENCE, load

NUMBERS: Final = {"drain_timeout_s": 1, "heartbeat_interval_s": 0.5, "heartbeat_max_silent": 60}
"""Shorter waits than the defaults.

They change when pages return, but not the proof that is needed.
"""

PORTS: Final = ("link", "bootstrap", "prefill", "decode", "socket")
"""What listens at consecutive ports."""


@dataclass(frozen=True)
class Setup:
    """What a host's own command line decides.

    * role: "prefill" or "decode".
    * host: its address in ``--hosts``.
    * first_port: the first of ``PORTS``, or 0 if any free ports will do.
    * limit_s: the longest that any one wait may take.
    * memory: one of ``allocators.KINDS``, or None for the engine's default.
    """

    role: str
    host: str
    first_port: int
    secret: bytes = field(repr=False)
    server: Server
    devices: tuple[str, ...]
    limit_s: float
    memory: str | None = None

    @property
    def transport(self) -> str:
        return str(self.server.options["transport"])

    def port(self, use: str) -> int:
        """The port for one of ``PORTS``."""
        return self.first_port + PORTS.index(use) if self.first_port else 0


class Rank:
    """What a ``Worker`` serves.

    It reports its bootstrap address, or "" on decode, when it is ready.
    """

    def __init__(self, report: Callable[[str], None], setup: Setup, device: str, mib: int) -> None:
        sys.setswitchinterval(options.SWITCH_S)
        self._limit_s = setup.limit_s
        self._is_prefill = setup.role == "prefill"
        self._memory = "host"
        self._setup = setup
        self._device = device
        self._pages = Pages(device, mib, self._is_prefill, self._allocate)
        settings, bootstrap = self._settings(setup)
        endpoint_class = PrefillEndpoint if self._is_prefill else DecodeEndpoint
        self._endpoint: Any = endpoint_class(settings)
        if isinstance(self._endpoint, PrefillEndpoint):
            self._endpoint.wait_registered(setup.limit_s)
        self._socket: BareSocket | None = None
        self._nbytes = mib << 20
        self._is_bare_target = False
        self._is_reclaimed = False
        report(bootstrap)

    def _allocate(self, torch: Any, shape: tuple[int, ...]) -> list[Any]:
        setup = self._setup
        self._memory = setup.memory or allocators.default_kind(setup.server.engine, setup.transport)
        planes, self._allocator = allocators.allocate(
            torch, self._memory, setup.transport, self._device, shape
        )
        return planes

    def _settings(self, setup: Setup) -> tuple[Settings, str]:
        """Return the server's settings with short timeouts, and the bootstrap address for decode.

        On prefill, this starts the bootstrap server. On decode, the address is "".
        """
        has_own_options = bool(setup.server.source)
        given = {**setup.server.options, "numbers": dict(NUMBERS), "trace": None}
        if setup.first_port:
            given["port"] = given.get("port") or setup.port(setup.role)
        else:
            given["port"] = 0
        token = options.read(given, "token")
        if not has_own_options:
            token = hashlib.sha256(b"kvpoll doctor" + setup.secret).hexdigest()

        own_address = ""
        address_for_decode = ""
        if self._is_prefill:
            listens, reachable = options.bootstrap_hosts(given)
            self._server = BootstrapServer(
                load(), load().profile(REFERENCE), listens, setup.port("bootstrap"), token
            )
            port = self._server.start().port
            own_address = str(Address(reachable, port))
            # vLLM's prefill names the address in its response. SGLang's router names the host of
            # its own list.
            routed_host = reachable if setup.server.engine == "vllm" else setup.host
            address_for_decode = str(Address(routed_host, port))

        settings = options.settings(given, self._pages.pool, own_address, "doctor")
        if not has_own_options:
            # Only the other side of this check names a prefill.
            settings = replace(settings, secret=setup.secret, allowed_prefills=[EVERY_ADDRESS])
        # Each room is used once, and every byte is compared.
        skip_checks = [*settings.skip_checks, "prompt"]
        return replace(settings, token=token, skip_checks=skip_checks), address_for_decode

    def facts(self) -> dict[str, Any]:
        """Return this rank's advertised address, its kind of memory, and its GPU's free bytes."""
        settings = self._endpoint.settings
        return {
            "address": settings.advertise or settings.host,
            "memory": self._memory,
            "free": self._pages.free_bytes(),
        }

    # -- a request

    def admit(self, room: int, bootstrap: str) -> None:
        """Begin a request: prefill fills its pages, and decode clears and publishes its own."""
        self._room = room
        self._is_bare_target = False
        self._is_reclaimed = False
        if self._is_prefill:
            self._pages.fill(room)
            self._transfer = self._endpoint.admit(room)
            return
        self._pages.clear()
        self._transfer = self._endpoint.admit(room, bootstrap)
        if self._is_ready():
            self._transfer.publish(self._pages.numbers)

    def _is_ready(self) -> bool:
        return self._wait(KVPoll.WaitingForInput) is KVPoll.WaitingForInput

    def _wait(self, poll: KVPoll) -> Any:
        return self._transfer.wait(poll, timeout_s=self._limit_s)

    def send(self, waits: bool) -> float:
        """Send all pages. With ``waits``, returns the seconds until the transfer has ended."""
        is_ready = self._is_ready()
        began_s = time.perf_counter()
        if is_ready:
            self._transfer.send(self._pages.numbers, last=True, first_token=self._room)
            if waits:
                self._wait(KVPoll.Success)
        return time.perf_counter() - began_s

    def await_first_bytes(self) -> bool:
        """Return as soon as KV has begun to arrive; False if it does not."""
        until_s = time.monotonic() + self._limit_s
        while not self._pages.written_bytes():
            if self._transfer.failure or time.monotonic() > until_s:
                return False
            time.sleep(0.0001)
        return True

    def failure(self) -> str | None:
        """The cause, if the request has failed by now."""
        cause: str | None = self._transfer.failure
        return cause

    def finish(self, aborts: bool) -> dict[str, Any]:
        """Wait for the end of decode's request, and reuse its pages as soon as that is allowed.

        Returns the fields of ``checks.Outcome``.
        """
        transfer = self._transfer
        began_s = time.monotonic()
        if aborts:
            transfer.abort()
        arrived = self._pages.written_bytes()
        poll = self._wait(KVPoll.Success)
        if poll is KVPoll.Success:
            wrong = self._pages.wrong_bytes(self._room)
            failure = None
        else:
            wrong = 0
            failure = transfer.failure or f"no end within {self._limit_s:g} s"
        is_free = self.reclaim(self._limit_s)
        took_s = time.monotonic() - began_s
        return {
            "failure": failure,
            "wrong": wrong,
            "is_free": is_free,
            "arrived": arrived,
            "took_s": took_s,
        }

    def reclaim(self, limit_s: float) -> bool:
        """End the request, and overwrite its pages once they are free. Returns whether they are."""
        self._transfer.release()
        if not self._is_reclaimed and self._transfer.wait_pages_returned(limit_s):
            self._is_reclaimed = True
            self._pages.clear_marks()
        return self._is_reclaimed

    def late_bytes(self) -> int:
        """About how many bytes have been written since ``reclaim``."""
        return self._pages.written_bytes()

    # -- the path

    def path(self) -> list[str]:
        """Return decode's protection from late writes, the way that the bytes took, and why."""
        host = self._endpoint.host
        prefill = next(iter(host.peer_watch.watched.copy()))
        protection, reason, _ = host.data_path(prefill.name, prefill.epoch)
        paths = list(self._endpoint.health().get("paths", {}).values())
        if not paths:
            return [protection, "tcp", reason]
        way = paths[0]["way"]
        return [protection, way, paths[0]["reason"] if way in (*FALLBACKS, "sends") else reason]

    def _bare_of(self, way: str) -> BareLibrary | BareSocket:
        """Return the baseline for a way.

        A library that kvpoll has stopped using is not called: its read may be emulated, or stale.
        """
        if way not in ("tcp", "sends"):
            return BareLibrary(self._endpoint.host.transport, self._pages.addresses, self._nbytes)
        settings = self._endpoint.settings
        self._socket = self._socket or BareSocket(
            settings.host,
            settings.advertise or settings.host,
            self._setup.port("socket"),
            self._nbytes,
        )
        return self._socket

    def bare_target(self, way: str) -> list[Any]:
        """Become the target of a transfer without kvpoll, until the next request."""
        self._is_bare_target = True
        self._bare = self._bare_of(way)
        return self._bare.target()

    def bare_seconds(self, target: list[Any], way: str) -> float:
        """The duration of a transfer without kvpoll."""
        return self._bare_of(way).seconds(target, way)

    def step(self) -> None:
        """Drive the library of a bare transfer's target. The worker calls this while it is idle."""
        until_s = time.monotonic() + 0.05
        while self._is_bare_target and self._bare.progress() and time.monotonic() < until_s:
            time.sleep(0)
