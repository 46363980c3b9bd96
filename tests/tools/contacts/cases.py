"""Draws a case from a seed: two engines, the names in their requests, delays and restarts."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any, Final, Literal, NamedTuple


class DataPath(NamedTuple):
    """A transport, and the way in which it is made to move KV.

    * needs: "libraries" for the real NIXL and Mooncake, "gpu" for those on the mock driver, and
      "double" for ``support.nixl_double``, with which both engines run in this process.
    * way: what decode's health must show as the way of the KV, if the transport has several.
    * options: those of decode's transport.
    * variables: are set in both engines.
    """

    transport: str
    needs: Literal["", "double", "libraries", "gpu"] = ""
    way: str = ""
    options: Mapping[str, Any] = {}
    variables: Mapping[str, str] = {}


_OVER_TCP: Final = {"MC_FORCE_TCP": "1"}
_WITHOUT_LISTS: Final = {"NIXL_PLUGIN_UCX_SGL_ENABLE": "0"}
"""0.10.0 does not set this itself, and the double then reads nothing."""

PATHS: Final = {
    "tcp": DataPath("tcp"),
    "shm": DataPath("shm"),
    "double-writes": DataPath("nixl", "double", "writes", {"reads": False}),
    "double-reads": DataPath("nixl", "double", "reads", {"reads": True}, _WITHOUT_LISTS),
    "nixl-writes": DataPath("nixl", "libraries", "writes", {"reads": False}, {"UCX_TLS": "tcp"}),
    "nixl-fallback": DataPath("nixl", "libraries", "tcp", {"reads": True}, {"UCX_TLS": "tcp"}),
    "mooncake-sends": DataPath("mooncake", "libraries", "sends", {}, _OVER_TCP),
    "mooncake-writes": DataPath("mooncake", "libraries", "writes", {"reads": False}, _OVER_TCP),
    "mooncake-reads": DataPath("mooncake", "libraries", "reads", {"reads": True}, _OVER_TCP),
    "gpu-cuda_ipc": DataPath("cuda_ipc", "gpu"),
    "gpu-nixl": DataPath("nixl", "gpu", "reads"),
    "gpu-mooncake": DataPath("mooncake", "gpu", "reads", {}, {"MC_INTRANODE_NVLINK": "1"}),
}

SERVER_NAMES: Final = ("127.0.0.1", "localhost")
"""Both reach the bootstrap server."""

HOSTS: Final = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
"""A prefill rank that does not listen on the first is on another node than its server."""

DELAYS_S: Final = (0.0, 0.0, 0.05, 0.3, 0.8)
HEARTBEATS_S: Final = (0.2, 1.0)
"""With the first, a late rank misses heartbeats, and messages are repeated once it answers."""

PAGES_MAX: Final = 4


class Shape(NamedTuple):
    """The parallel sizes of an engine."""

    tp: int
    pp: int

    @property
    def ranks(self) -> list[tuple[int, int]]:
        """Each rank as (stage, TP index)."""
        return [(pp, tp) for pp in range(self.pp) for tp in range(self.tp)]


class Request(NamedTuple):
    """server: what the request calls the host of prefill's bootstrap server."""

    room: int
    server: str
    pages: int


class Restart(NamedTuple):
    """The end of one engine, and the start of its successor.

    * is_killed: otherwise it closes its endpoints.
    * is_noticed: the successor starts only once the other side has released all of it.
    * keeps_ports: the successor listens where it did.
    * hangs: it is paused, with its connections open, until the other side has released all of it.
    """

    side: Literal["prefill", "decode"]
    is_killed: bool
    is_noticed: bool
    keeps_ports: bool
    hangs: bool = False


class Round(NamedTuple):
    """Requests that run at the same time, and the restart that follows them, if any.

    * prefill_delays_s: for how long each rank answers nothing, after decode has first published.
    * decode_delays_s: how late each rank admits the requests.
    """

    requests: tuple[Request, ...]
    prefill_delays_s: tuple[float, ...]
    decode_delays_s: tuple[float, ...]
    restart: Restart | None


class Case(NamedTuple):
    """Two engines, and their rounds. The last restart has no successor.

    * hosts: where each prefill rank listens.
    * moves: each successor of prefill listens on other hosts, and so has other own names.
    """

    is_mla: bool
    prefill: Shape
    decode: Shape
    hosts: tuple[str, ...]
    rounds: tuple[Round, ...]
    heartbeat_s: float
    moves: bool

    def after_restart(self) -> Case:
        """Return the case as prefill's successor sees it."""
        hosts = tuple(HOSTS[HOSTS.index(host) - 1] for host in self.hosts)
        return self._replace(hosts=hosts) if self.moves else self


def case_of(seed: int) -> Case:
    """Return the case of a seed, which is the same on every path."""
    rng = Random(seed)
    prefill = Shape(tp=rng.choice((1, 2, 2, 4)), pp=rng.choice((1, 1, 2)))
    if prefill.tp == 4:
        prefill = prefill._replace(pp=1)
    decode = Shape(tp=rng.choice((1, 1, 2, 4)), pp=1)
    if decode.tp < 4:
        decode = decode._replace(pp=rng.choice((1, prefill.pp)))
    is_mla = rng.random() < 0.5
    hosts = HOSTS if rng.random() < 0.3 else HOSTS[:1]
    count = rng.randint(1, 3)
    case = Case(
        is_mla=is_mla,
        prefill=prefill,
        decode=decode,
        hosts=tuple(rng.choice(hosts) for _ in prefill.ranks),
        rounds=tuple(
            _round(rng, number, prefill, decode, is_last=number == count - 1)
            for number in range(count)
        ),
        heartbeat_s=rng.choice(HEARTBEATS_S),
        moves=rng.random() < 0.3,
    )
    return case._replace(rounds=tuple(_with_hang(rng, each) for each in case.rounds))


def _with_hang(rng: Random, each: Round) -> Round:
    restart = each.restart
    if restart is None or not (restart.is_killed and restart.is_noticed):
        return each
    return each._replace(restart=restart._replace(hangs=rng.random() < 0.5))


def _round(rng: Random, number: int, prefill: Shape, decode: Shape, is_last: bool) -> Round:
    requests = tuple(
        Request(10 * number + index + 1, rng.choice(SERVER_NAMES), rng.randint(0, PAGES_MAX))
        for index in range(rng.choice((1, 1, 2, 3)))
    )
    restart = Restart(
        side="prefill" if rng.random() < 0.7 else "decode",
        is_killed=rng.random() < 0.6,
        is_noticed=is_last or rng.random() < 0.4,
        keeps_ports=rng.random() < 0.3,
    )
    return Round(
        requests=requests,
        prefill_delays_s=tuple(rng.choice(DELAYS_S) for _ in prefill.ranks),
        decode_delays_s=tuple(rng.choice(DELAYS_S[:-1]) for _ in decode.ranks),
        restart=restart if is_last or rng.random() < 0.8 else None,
    )
