"""kvpoll's options, which are the same in every serving engine (``docs/engine-options.md``)."""

from __future__ import annotations

import json
import logging
import math
import socket
import sys
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.runtime import BootstrapServer, KVPool, Settings
from kvpoll.runtime.api.endpoint import Endpoint
from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.operations.admin import Admin
from kvpoll.runtime.system.addresses import (
    WILDCARDS,
    Address,
    advertised,
    is_loopback,
    parse_address,
    parse_host,
)
from kvpoll.spec import file_limits
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.source import BadInput, nearest
from kvpoll.statemachine.mapping import Sizes

_log = logging.getLogger("kvpoll.runtime")

AS_THEY_ARE: Final = (
    "transport",
    "options",
    "numbers",
    "host",
    "advertise",
    "skip_checks",
    "allowed_prefills",
)
"""The options that are passed to ``Settings`` under the same name."""

OPTIONS: Final = (
    *AS_THEY_ARE,
    "name",
    "model",
    "secret_file",
    "token_file",
    "monitored",
    "trace",
    "port",
    "ready_port",
    "health",
    "metrics_port",
    "metrics_host",
    "stage",
)

CHECKS: Final = ("weights", "extensions", "images")
"""What the option ``skip_checks`` may list."""

HEALTHS: Final = ("liveness", "readiness")
"""What the option ``health`` may make the engine's ``/health`` report. The first is the default."""

PORTS: Final = ("port", "ready_port", "metrics_port")
PORT_MAX: Final = 65_535

HOSTS: Final = ("host", "advertise", "metrics_host")

SWITCH_S: Final = 0.0005
"""The interpreter's switch interval: how long a busy scheduler keeps the GIL from the endpoint's
thread. Python's default is ten times as long, and a transfer needs several turns on each side.
"""

stage_hook: Callable[[Host, str], None] | None = None
"""Implements the option ``stage``: called in each endpoint's thread with its host and the option's
value. The launcher of test servers sets it, so that production code need not import fault
injection.
"""


class Place(NamedTuple):
    """Locates a rank in its server. Its TP rank is in its layout.

    epoch: the same on all ranks of the engine, and higher after a restart.
    follows_room: a request's DP rank can be derived from its room.
    replica: the DP rank, if each one is an engine of its own (vLLM).
    replicas: how many such engines the server has.
    """

    sizes: Sizes
    epoch: int | None = None
    dp: int = 0
    pp: int = 0
    follows_room: bool = True
    replica: int = 0
    cp: int = 0
    replicas: int = 1

    @property
    def ranks(self) -> int:
        """How many ranks the server has."""
        return math.prod(self.sizes) * max(self.replicas, self.replica + 1)

    def rank(self, tp: int) -> int:
        """Return the number of a rank in its server.

        It counts TP ranks first, then CP ranks, stages and DP ranks.
        """
        stage = (self.dp + self.replica) * self.sizes.pp + self.pp
        return (stage * self.sizes.cp + self.cp) * self.sizes.tp + tp


def check(given: Mapping[str, Any], where: str, *more: str) -> None:
    """Raise BadInput for an unknown or malformed option.

    * where: the source of the options, for messages.
    * more: the names of the options that only this engine has.
    """
    if not isinstance(given.get("numbers", {}), dict):
        raise BadInput(
            f'{where}: numbers is {given["numbers"]!r}; write {{"waiting_timeout_s": 30}}'
        )
    if not isinstance(given.get("options", {}), dict):
        raise BadInput(f'{where}: options is {given["options"]!r}; write {{"port": 7200}}')
    ports = {name: given[name] for name in PORTS if name in given}
    ports["port in options"] = given.get("options", {}).get("port", 0)
    for name, port in ports.items():
        # Port 0 means any free port, where no readiness probe would find the server.
        port_min = 1 if name == "ready_port" else 0
        if type(port) is not int or not port_min <= port <= PORT_MAX:
            raise BadInput(f"{where}: {name} is {port!r}; give a port number, without quotes")
    skipped = given.get("skip_checks", [])
    if not isinstance(skipped, list | tuple) or any(name not in CHECKS for name in skipped):
        raise BadInput(
            f"{where}: skip_checks is {skipped!r}; give a list with any of {json.dumps(CHECKS)}"
        )
    if given.get("health", HEALTHS[0]) not in HEALTHS:
        raise BadInput(
            f"{where}: health is {given['health']!r}; give {' or '.join(map(json.dumps, HEALTHS))}"
        )
    try:
        AllowedPrefills(given.get("allowed_prefills"))
    except BadInput as error:
        raise BadInput(f"{where}: {error}") from None
    known = (*OPTIONS, *more)
    for name in given:
        if name not in known:
            raise BadInput(f"{where}: unknown option {name!r}{nearest(name, known)}")
        if name in HOSTS and given[name] is not None:
            parse_host(str(given[name]), f"{where}: {name}")


def host(given: Mapping[str, Any], option: str = "host") -> str:
    """Return the host that kvpoll listens on.

    It is independent of the engine's ``--host``, which API clients can reach.
    """
    return parse_host(str(given.get(option) or "127.0.0.1"), option)


def bootstrap_hosts(given: Mapping[str, Any]) -> tuple[str, str]:
    """Return the hosts that prefill's bootstrap server binds and advertises. Raises BadInput."""
    named = None
    if given.get("bootstrap") is not None:
        named = parse_address(str(given["bootstrap"]), 0).host
    if named is not None and named not in WILDCARDS:
        return named, named
    listens = named or host(given)
    return listens, advertised(given.get("host") or listens, given.get("advertise"))


def check_node(given: Mapping[str, Any], first_machine: str) -> None:
    """Raise BadInput if this rank listens on loopback, but is not on its engine's first node."""
    if first_machine != socket.gethostname() and is_loopback(host(given)):
        raise BadInput(
            f"this server spans several nodes, and kvpoll listens on {host(given)}; "
            "set the options host (such as 0.0.0.0), secret_file, token_file and allowed_prefills "
            "on every node"
        )


def start_bootstrap(given: Mapping[str, Any], address: Address, option: str) -> BootstrapServer:
    """Start prefill's bootstrap server.

    Raises BadInput, which names the option that sets its port.
    """
    server = BootstrapServer(load(), load().profile(REFERENCE), *address, read(given, "token"))
    try:
        server.start()
    except BadInput as error:
        raise BadInput(
            f"{error}; each prefill server needs a port of its own: set {option}"
        ) from None
    if is_loopback(address.host) and not is_loopback(host(given)):
        _log.warning(
            "kvpoll listens on %s, but its bootstrap server only on %s, where no decode on another "
            "host finds it; to serve those, give 0.0.0.0 as the host in %s",
            host(given),
            address.host,
            option,
        )
    return server


def settings(
    given: Mapping[str, Any],
    pool: KVPool,
    bootstrap: str = "",
    name: str = "",
    place: Place | None = None,
) -> Settings:
    """Build the settings of one endpoint.

    * bootstrap: on prefill, the address of its own bootstrap server.
    * name: on decode, its default name.
    """
    secret = read(given, "secret")
    tp = pool.layout.tp_rank
    place = place or Place(Sizes())
    more = {option: given[option] for option in AS_THEY_ARE if option in given}
    more |= _ports(given, place, tp)
    name = "" if bootstrap else given.get("name", name)
    if name and place.replica:
        name += f".dp{place.replica}"
    trace = Path(given["trace"]) if given.get("trace") else None
    indices = {"dp": place.dp + place.replica, "pp": place.pp, "cp": place.cp, "tp": tp}
    rank = "".join(f".{label}{at}" for label, at in indices.items() if at)
    return Settings(
        pool.layout,
        pool=pool,
        bootstrap=bootstrap,
        name=name,
        secret=secret.encode(errors="surrogateescape") if secret else None,
        token=read(given, "token"),
        monitored=bool(given.get("monitored")),
        trace=trace and trace.with_name(f"{trace.stem}{rank}{trace.suffix}"),
        sizes=place.sizes,
        dp=place.dp,
        pp=place.pp,
        tp=tp,
        epoch=place.epoch,
        follows_room=place.follows_room,
        cp=place.cp,
        **more,
    )


def _ports(given: Mapping[str, Any], place: Place, tp: int) -> dict[str, Any]:
    """Return the settings for the fixed ports of one endpoint.

    Raises BadInput if the server's ports do not fit.
    """
    firsts = {name: given.get(name) for name in PORTS}
    firsts["port in options"] = given.get("options", {}).get("port")
    # A server has one readiness port. Of each other kind, every rank takes one.
    counts = {"ready_port": 1}
    blocks = sorted(
        (first, first + counts.get(name, place.ranks) - 1, name)
        for name, first in firsts.items()
        if first
    )
    blocks.append((PORT_MAX + 1, 0, "the last port"))
    for (first, last, name), (next_first, _, other) in pairwise(blocks):
        if last >= next_first:
            text = f"{name}: this server's {place.ranks} ranks need the ports {first} to {last}"
            raise BadInput(
                f"{text}, which reach {other} ({min(next_first, PORT_MAX)}); choose others"
            )
    found: dict[str, Any] = {}
    first = firsts["port"]
    if first:
        found["port"] = first + place.rank(tp)
    first = firsts["port in options"]
    if first:
        found["options"] = {**given["options"], "port": first + place.rank(tp)}
    return found


def begin(endpoints: Sequence[Endpoint], given: Mapping[str, Any], place: Place) -> Admin | None:
    """Start fault injection and the operator's HTTP interface, if chosen. Returns the latter.

    It also lowers the switch interval to ``SWITCH_S``. Raises BadInput.
    """
    sys.setswitchinterval(min(SWITCH_S, sys.getswitchinterval()))
    if "stage" in given:
        if stage_hook is None:
            raise BadInput(
                "the option stage works only in servers that `kvpoll run --engine` starts; "
                "remove it"
            )
        for endpoint in endpoints:
            endpoint.do(stage_hook, endpoint.host, given["stage"])
    if "metrics_port" not in given:
        return None
    rank = place.rank(endpoints[0].settings.tp)
    return Admin(
        endpoints, read(given, "token"), given["metrics_port"] + rank, host(given, "metrics_host")
    )


def read(given: Mapping[str, Any], what: str) -> str | None:
    """Return the secret or token in the file that the options name. Raises BadInput."""
    path = given.get(f"{what}_file")
    if path is None:
        return None
    try:
        return file_limits.CREDENTIAL.read(Path(path)).decode(errors="surrogateescape").strip()
    except OSError as error:
        raise BadInput(
            f"{what}_file: {path}: {error.strerror}; give one that the server can read"
        ) from None
