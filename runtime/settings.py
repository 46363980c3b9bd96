"""What an endpoint is told, and what is wrong with it: everything that can be known before a socket is opened."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.addresses import WILDCARDS, advertised, is_loopback, listening_host, parse_address
from kvpoll.runtime.pools.aux_row import ROW_BYTES
from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.spec.protocol import labelled
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes


class _Default(str):
    """A default that equals its text, and can be told from the same text given on purpose."""


DEFAULT_TRANSPORT: Final = _Default("shm")
"""shm on loopback, and tcp where ``host`` can be reached from other machines."""


@dataclass(frozen=True)
class Settings:
    """What an endpoint is told.

    layout: this rank's memory. bootstrap: "host:port" of the prefill engine's bootstrap server; prefill only.
    name: of a decode engine, the same in every life of it, so that peers see a restart as one (by default one that
    nobody else has); a prefill engine is named by its bootstrap address. sizes: parallel sizes of this engine (dp, pp,
    tp, cp), and dp, pp, tp, cp this rank's place. follows_room: requests find their DP rank by room number (SGLang's
    load balancing "follow_bootstrap_room"). pool: the engine's own memory; made here where it is None.

    profile: of the protocol; reference unless there is a reason. numbers: those of it that are set otherwise, such as
    waiting_timeout_s (`kvpoll list numbers`). host, port: where the control plane and the transport listen; 0 is any
    free port. advertise: the address or name by which peers reach this rank; by default ``host``, or for 0.0.0.0 and ::
    this machine's address on the default route. Hosts and addresses may have any form of ``runtime.addresses``.
    transport, options: a name (``kvpoll doctor`` shows which work here) or a class that follows
    ``transports.interface``, and what it takes; by default shm on loopback, otherwise tcp. epoch: this life of the
    engine, larger after every restart, and the same for all its ranks; an engine of one rank may leave it out. secret:
    1 to 64 bytes that every rank of both sides has; nobody else is heard, or hears them. token: bearer token of the
    bootstrap server. Both may be left out on loopback, where this user's processes share them in a file (``own_host``).
    monitored: check the invariants on what this rank does, as it does it. trace: what happens is written here, or to
    another file beside it where one is. http_port: the port of the prefill engine's own API, which the bootstrap
    server lists as ``prefill_http_port``.

    From release 324105f: rules become part of ``profile``. destinations has no effect, since decode reports it.
    """

    layout: Layout
    bootstrap: str = ""
    name: str = ""
    sizes: Sizes = field(default_factory=Sizes)
    dp: int = 0
    pp: int = 0
    tp: int = 0
    cp: int = 0
    follows_room: bool = True
    pool: KVPool | None = None
    profile: str = "reference"
    numbers: dict[str, float] = field(default_factory=dict)
    host: str = "127.0.0.1"
    port: int = 0
    advertise: str | None = None
    transport: str | type = DEFAULT_TRANSPORT
    options: dict[str, Any] = field(default_factory=dict)
    epoch: int | None = None
    token: str | None = field(default=None, repr=False)
    secret: bytes | None = field(default=None, repr=False)
    monitored: bool = False
    trace: Path | str | None = None
    rules: dict[str, Any] = field(default_factory=dict)
    destinations: int = 1
    http_port: int | None = None

    def __post_init__(self) -> None:
        if self.rules:
            changes = [f"{name}={value}" for name, value in self.rules.items()]
            object.__setattr__(self, "profile", labelled(self.profile, changes))


def resolved(settings: Settings) -> Settings:
    """The settings with addresses in one form, a host that can be bound, and the transport chosen. Raises BadInput.

    Names are resolved here, once: ZeroMQ cannot bind to a name, and would look one up for every connection.
    """
    server = parse_address(settings.bootstrap) if settings.bootstrap else None
    host = listening_host(settings.host, settings.advertise)
    if settings.secret is None and not is_loopback(host):
        raise BadInput(
            f"host {settings.host} can be reached by others and there is no secret; make one with "
            f"secrets.token_bytes(32) and give the same to every rank of both sides"
        )
    own = advertised(host, settings.advertise, server and server.host)
    if server is not None and server.host in WILDCARDS:  # the address that it listens on: it runs on this machine
        server = server._replace(host=own)
    is_far = settings.transport is DEFAULT_TRANSPORT and not is_loopback(host)
    bootstrap = str(server or "")
    return replace(
        settings,
        host=host,
        advertise=None if own == host else own,
        bootstrap=bootstrap,
        name=bootstrap if server and settings.name == settings.bootstrap else settings.name,
        transport="tcp" if is_far else settings.transport,
    )


def check(settings: Settings, side: str) -> None:
    """Raises BadInput for the first thing that cannot be: a place outside the sizes, a layout of another rank or of
    another pool. ``side`` is "prefill" or "decode".
    """
    problem = _place(settings) or _memory(settings) or _name(settings, side)
    if problem is not None:
        raise BadInput(f"{side} endpoint: {problem}")


def _place(settings: Settings) -> str | None:
    for label, size in settings.sizes._asdict().items():
        index = getattr(settings, label)
        if size < 1:
            return f"{label} size {size}; a size counts ranks, from 1"
        if not 0 <= index < size:
            return f"{label} rank {index} does not exist where the {label} size is {size}; ranks count from 0"
    ranks = math.prod(settings.sizes)
    if ranks > 1 and settings.epoch is None:
        return (
            f"an engine of {ranks} ranks needs an epoch, since its ranks live and die together; "
            f"give all of them the same, larger than in their last life (a start time will do)"
        )
    return None


def _memory(settings: Settings) -> str | None:
    layout, tp, size, pool = settings.layout, settings.tp, settings.sizes.tp, settings.pool
    if (layout.tp_rank, layout.tp_size) != (tp, size):
        return (
            f"the layout is of TP rank {layout.tp_rank} of {layout.tp_size}, the endpoint of TP rank {tp} of {size}; "
            f"give both the same tp_rank and tp_size"
        )
    if layout.rows and layout.row_bytes < ROW_BYTES:
        return f"row_bytes is {layout.row_bytes}; an aux row has {ROW_BYTES} bytes or more"
    if pool is not None and pool.layout != layout:
        return "the pool was made for another layout than the one that is given; give pool.layout"
    return None


def _name(settings: Settings, side: str) -> str | None:
    if side == "prefill" and not settings.bootstrap:
        return "its engine's bootstrap server is not given; give bootstrap = 'HOST:PORT'"
    if side == "prefill" and settings.name not in ("", settings.bootstrap):
        return f"the name {settings.name!r}: a prefill engine is named by its bootstrap address; leave name out"
    if side == "decode" and settings.bootstrap:
        return "bootstrap is for prefill; a decode endpoint is given the address with each request (admit)"
    if "/" in settings.name or "/" in settings.bootstrap:
        name = settings.name or settings.bootstrap
        return f"the name {name!r} has a slash, and ranks are named below their engine; give one without"
    return None
