"""Defines an endpoint's configuration, and makes the checks that need no socket."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from kvpoll.runtime.pools.layout import ROW_BYTES, Layout
from kvpoll.runtime.pools.pool import KVPool
from kvpoll.runtime.system.addresses import (
    WILDCARDS,
    advertised,
    is_loopback,
    listening_host,
    parse_address,
    resolve,
)
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.mapping import Sizes

_log = logging.getLogger("kvpoll.runtime")


class _Default(str):
    """Marks a default value, so that ``is`` can tell it from the same text given by the user."""


DEFAULT_TRANSPORT: Final = _Default("shm")
"""The default is shm on loopback, and tcp if ``host`` is reachable from other machines."""


@dataclass(frozen=True)
class Settings:
    """Configures one rank's endpoint.

    It is immutable. The endpoint validates it, and raises BadInput.

    The rank and its memory:
    * layout: the layout of this rank's KV cache.
    * pool: the engine's own KV memory. If None, the endpoint allocates host memory.
    * sizes: the engine's parallel sizes.
    * dp, pp, tp, cp: this rank's index in each dimension, from 0.
    * follows_room: a request runs on DP rank ``room % sizes.dp`` (SGLang's
      "follow_bootstrap_room").

    Identity:
    * bootstrap: prefill only. "host:port" of the engine's bootstrap server, which is also the
      engine's name.
    * name: decode only. Keep it across restarts, so that peers recognize a restart. The default is
      unique to the endpoint.
    * epoch: identifies this instance of the engine. It must be the same on all its ranks and grow
      with each restart. Optional for an engine with one rank.
    * http_port: the port of prefill's own API, which the bootstrap server lists as
      ``prefill_http_port``.

    Network (hosts and addresses may have any form that ``runtime.system.addresses`` accepts):
    * host, port: where the rank listens. The transport uses the same host. Port 0 picks a free one.
    * advertise: the address or name that peers connect to. The default is ``host``; for 0.0.0.0 and
      :: it is this machine's address on the route to the bootstrap server, or on the default route.
    * transport: a name (``kvpoll doctor`` lists the usable ones), or a class that implements
      ``transports.interface.Transport``. The default is shm on loopback, otherwise tcp.
    * options: keyword arguments for the transport.
    * secret: 1 to 64 bytes, the same on all ranks of both sides. It authenticates and encrypts
      control messages.
    * token: the bearer token of the bootstrap server. On loopback, secret and token default to
      values that this user's processes share through a file (``own_host``).
    * allowed_prefills: the addresses that decode may contact, as networks ("10.0.0.0/24"), hosts,
      domains ("*.example.com") or servers ("10.0.0.1:8998"). A request that names another fails
      with "bad_address". On loopback the default is loopback; elsewhere decode needs this list.
      Prefill ignores it.

    Protocol and diagnostics:
    * profile: the protocol variant. Keep "reference" unless you have a reason.
    * defects: the paths of defect files that change it (docs/change.md). Ranks whose files differ
      in rows or declared words refuse each other.
    * numbers: overrides of timeouts and limits by name (``kvpoll list numbers``). Names that end in
      ``_s`` are in seconds.
    * skip_checks: with "prompt", ``publish`` needs no digest. That is safe only if no two
      requests ever have the same room and attempt, or if the engine compares prompts itself.
    * monitored: check the protocol's invariants on this rank at run time; see
      ``Endpoint.violations``.
    * trace: a JSON Lines file for this rank's events. If it exists, a numbered file beside it is
      used.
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
    http_port: int | None = None
    skip_checks: Sequence[str] = ()
    allowed_prefills: Sequence[str] | None = None
    defects: Sequence[Path | str] = ()


def resolved(settings: Settings) -> Settings:
    """Normalize the addresses, and choose the default transport. Raises BadInput.

    Names are resolved once, here: ZeroMQ cannot bind to a name, and would look one up for every
    connection.
    """
    server = parse_address(settings.bootstrap) if settings.bootstrap else None
    host = listening_host(settings.host, settings.advertise)
    if settings.secret is None and not is_loopback(host):
        raise BadInput(
            f"host {settings.host} can be reached by others and there is no secret; make one with "
            f"secrets.token_bytes(32) and give the same to every rank of both sides"
        )
    own = advertised(host, settings.advertise, server and server.host)
    # A wildcard is an address to listen on, so the server runs on this machine.
    if server is not None and server.host in WILDCARDS:
        server = server._replace(host=own)
    needs_network = settings.transport is DEFAULT_TRANSPORT and not is_loopback(host)
    bootstrap = str(server or "")
    return replace(
        settings,
        layout=settings.layout if settings.pool else settings.layout.with_payload_room(),
        host=host,
        advertise=None if own == host else own,
        bootstrap=bootstrap,
        name=bootstrap if server and settings.name == settings.bootstrap else settings.name,
        transport="tcp" if needs_network else settings.transport,
    )


def warn_of_unreachable_address(settings: Settings) -> None:
    """Warn if only one of ``host`` and ``advertise`` is loopback. settings: resolved ones."""
    host = settings.host
    own = settings.advertise
    if own is None:
        return
    if is_loopback(own) and not is_loopback(host):
        text = "kvpoll listens on %s but advertises %s, which no other host reaches; fix advertise"
        _log.warning(text, host, own)
    elif is_loopback(host) and not _leads_to_loopback(own):
        text = "kvpoll advertises %s but listens only on %s; set host, for example to 0.0.0.0"
        _log.warning(text, own, host)


def _leads_to_loopback(host: str) -> bool:
    with suppress(BadInput):  # Only the peers may be able to resolve a name.
        return is_loopback(resolve(host))
    return False


def check(settings: Settings, side: str) -> None:
    """Raise BadInput for the first inconsistency in the settings of "prefill" or "decode"."""
    problem = (
        _rank_problem(settings)
        or _memory_problem(settings)
        or _name_problem(settings, side)
        or _prefills_problem(settings, side)
        or _weights_problem(settings.layout, side)
    )
    if problem is not None:
        raise BadInput(f"{side} endpoint: {problem}")


def _rank_problem(settings: Settings) -> str | None:
    for label, size in settings.sizes._asdict().items():
        index = getattr(settings, label)
        if size < 1:
            return f"{label} size {size}; a size counts ranks, from 1"
        if not 0 <= index < size:
            return (
                f"{label} rank {index} does not exist where the {label} size is {size}; "
                "ranks count from 0"
            )
    ranks = math.prod(settings.sizes)
    if ranks > 1 and settings.epoch is None:
        return (
            f"an engine of {ranks} ranks needs an epoch, since its ranks live and die together; "
            f"give all of them the same, larger than before the restart (a start time will do)"
        )
    return None


def _memory_problem(settings: Settings) -> str | None:
    layout = settings.layout
    tp = settings.tp
    size = settings.sizes.tp
    pool = settings.pool
    if (layout.tp_rank, layout.tp_size) != (tp, size):
        return (
            f"the layout is of TP rank {layout.tp_rank} of {layout.tp_size}, "
            f"the endpoint of TP rank {tp} of {size}; give both the same tp_rank and tp_size"
        )
    if layout.rows and layout.row_bytes < ROW_BYTES:
        return f"row_bytes is {layout.row_bytes}; an aux row has {ROW_BYTES} bytes or more"
    if pool is not None and pool.layout != layout:
        return "the pool was made for another layout than the one that is given; give pool.layout"
    return None


def _name_problem(settings: Settings, side: str) -> str | None:
    if side == "prefill" and not settings.bootstrap:
        return "its engine's bootstrap server is not given; give bootstrap = 'HOST:PORT'"
    if side == "prefill" and settings.name not in ("", settings.bootstrap):
        return (
            f"the name {settings.name!r}: a prefill engine is named by its bootstrap address; "
            "leave name out"
        )
    if side == "decode" and settings.bootstrap:
        return (
            "bootstrap is for prefill; "
            "a decode endpoint is given the address with each request (admit)"
        )
    if "/" in settings.name or "/" in settings.bootstrap:
        name = settings.name or settings.bootstrap
        return (
            f"the name {name!r} has a slash, and ranks are named below their engine; "
            "give one without"
        )
    return None


def _prefills_problem(settings: Settings, side: str) -> str | None:
    if side == "prefill" or settings.allowed_prefills is not None or is_loopback(settings.host):
        return None
    return (
        f"host {settings.host} is not loopback, so a request could name any address; "
        'set allowed_prefills to the network of your prefill servers, such as ["10.0.0.0/24"]'
    )


def _weights_problem(layout: Layout, side: str) -> str | None:
    """Decode alone needs this check, because it refuses a prefill that names no weights."""
    if side == "prefill" or layout.weights or layout.stamped:
        return None
    return (
        "the layout names no weights, so KV of another model could be served; "
        "give the Layout of both sides weights=weights_digest(model_folder), "
        "from kvpoll.engines.identity, or the same label of your own"
    )
