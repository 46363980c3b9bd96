"""The status of an endpoint, measured in its thread, and the health report that is made from it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple, TypedDict

from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.system.open_files import can_open_file
from kvpoll.runtime.transports.capabilities import PathTaken
from kvpoll.spec import RELEASE
from kvpoll.spec.trace import Pair, engine_of
from kvpoll.statemachine.decode.failing_peers import Streak
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender


class Status(NamedTuple):
    """A rank and its host at one moment. ``Health`` describes most fields.

    last_answer: of a bootstrap server. rooms, writes: how many are kept. The fields from ``ending``
    to ``obstacles`` do not depend on the endpoint's thread, so they are current even if it is stuck
    or gone.
    lost_rows: the number of decode's aux rows, if dropped transfers hold them all.
    """

    can_serve: bool
    is_drained: bool
    is_blocked: bool
    is_stalled: bool
    is_bootstrap_down: bool
    state: str
    last_answer: str | None
    used_up: tuple[str, ...]
    quarantined_pages: int
    waiting_for: dict[tuple[str, int], int]
    waiting_writes: int
    peer_versions: dict[str, str | None]
    rooms: int
    writes: int
    bytes_written: int
    ending: str | None = None
    transfers: int = 0
    defects: tuple[str, ...] = ()
    broken_threads: tuple[str, ...] = ()
    obstacles: tuple[str, ...] = ()
    lost_rows: int = 0
    paths: Mapping[str, PathTaken] = {}
    failing_peers: Mapping[str, Streak] = {}
    gpu_copies: str | None = None


def counts(host: Host, dropped: Collection[Pair] = ()) -> dict[str, Any]:
    """The fields of ``Status`` that change with single requests. In the loop's thread, and cheap.

    dropped: the transfers that nobody will release.
    """
    rank = host.rank
    quarantine = rank.quarantine
    return {
        "lost_rows": _lost_rows(rank, dropped) if dropped else 0,
        "quarantined_pages": quarantine.pages if quarantine else 0,
        "waiting_for": quarantine.by_peer.copy() if quarantine else {},
        "waiting_writes": len(rank.rowless) if type(rank) is Receiver else host.writes.waiting,
        "rooms": len(rank.rooms),
        "writes": len(host.writes),
        "bytes_written": host.writes.bytes_done,
    }


def _lost_rows(rank: object, dropped: Collection[Pair]) -> int:
    if not isinstance(rank, Receiver) or rank.aux.free or len(dropped) < rank.aux.size:
        return 0
    return rank.aux.size if all(pair in dropped for pair in rank.aux.held) else 0


def measure(host: Host) -> Status:
    """The status of a host's rank, to be ``completed``. In the loop's thread."""
    rank = host.rank
    is_blocked = isinstance(rank, Sender | Receiver) and rank.is_starved
    return Status(
        can_serve=rank.can_serve(),
        is_drained=rank.is_drained,
        is_blocked=is_blocked,
        is_stalled=rank.is_stalled and bool(rank.entries),  # an idle engine takes no steps
        is_bootstrap_down=host.lookups.is_bootstrap_down,
        last_answer=host.last_answer,
        state=rank.registrar.state.lower() if isinstance(rank, Sender) else "serving",
        used_up=(),
        peer_versions={},
        failing_peers=rank.failing_peers.named() if isinstance(rank, Receiver) else {},
        **counts(host),
    )


def completed(status: Status, host: Host) -> Status:
    """A measured status with the fields that need no look at the rank. Any thread."""
    lacks_rows = bool(status.waiting_writes or status.lost_rows)
    used_up = (*host.plane.used_up, *["aux_rows"] * lacks_rows, *["quarantine"] * status.is_blocked)
    versions, obstacles = host.peer_watch.releases.copy(), tuple(_obstacles(host))
    if status.lost_rows:
        obstacles += (
            f"all {status.lost_rows} aux rows are held by transfers that were dropped without "
            "release()",
        )
    return status._replace(
        used_up=used_up,
        peer_versions=versions,
        obstacles=obstacles,
        paths=host.capabilities.paths(),
        gpu_copies=host.capabilities.gpu_copies(),
    )


def _obstacles(host: Host) -> Iterator[str]:
    """Why the rank refuses or cannot advance work. What affects only some of its living peers is
    their fault.
    """
    if (obstacle := host.capabilities.obstacle()) is not None:
        yield obstacle
    if not can_open_file():
        yield "no file descriptor is left for a connection; raise ulimit -n"
    if host.refusals or host.writes.outages:
        peers = host.peer_watch.watched.copy()
        answering = [peer for peer in peers if not peer.is_replaced and not peer.state.misses]
        living = {engine_of(peer.name) for peer in answering}
        if host.refusals.affect_all(living):
            yield "it refuses the requests of every peer at a limit; see used_up"
        # Engines on one host, such as the DP ranks of a vLLM server, fail together.
        hosts = {peers[peer].rpartition(":")[0] for peer in answering}
        if len(hosts) > 1 and host.writes.outages.affect_all(living):
            yield (
                f"KV transfers fail with all {len(living)} peer engines, "
                "although they answer heartbeats"
            )


class WaitingFor(TypedDict):
    """An engine and epoch for which pages are quarantined, as ``declare_dead`` takes them, and how
    many.
    """

    engine: str
    epoch: int
    pages: int


class FailingPeer(TypedDict):
    """A prefill engine with which every request fails: how many have in a row, and the last one's
    cause.
    """

    engine: str
    failures: int
    cause: str


class Health(TypedDict):
    """The result of ``Endpoint.health``: a dictionary that can be sent as JSON.

    docs/monitoring.md describes the keys.
    """

    ok: bool
    """A request can finish here."""
    state: str
    """Prefill's registration ("registered", "registering", "exhausted"), "serving", "draining" or
    "closed".
    """
    used_up: list[str]
    """What is exhausted: "aux_rows" if a transfer waits for one, or dropped transfers hold them
    all; "quarantine" if all aux rows or all pages wait for proof that a write has ended; and limits
    at which messages were just dropped. With "too_many_peers" no file is left for another peer
    (``ulimit -n``).
    """
    transfers: int
    """How many transfers are not over."""
    quarantined_pages: int
    """How many pages of failed transfers a write may still reach."""
    defects: list[str]
    """The first unexpected exceptions in the endpoint's threads. Each failed only the requests that
    it affected.
    """
    broken_threads: list[str]
    """Threads that have died of one, or fail at every step."""
    obstacles: list[str]
    """Why this rank refuses or cannot advance work for any peer, in words."""
    bootstrap_down: bool
    """This prefill rank's bootstrap server does not answer, so no new decode rank can find it."""
    waiting_writes: int
    """How many transfers wait for an aux row."""
    waiting_for: list[WaitingFor]
    """The engines for which pages are quarantined."""
    stalled: bool
    """The engine holds requests and has reported no progress for ``engine_stall_s``."""
    version: str
    """The kvpoll release of this rank."""
    peer_versions: dict[str, str | None]
    """The release of each peer; None until it has reported one."""
    paths: dict[str, PathTaken]
    """On decode with NIXL or Mooncake, how KV has arrived from each prefill rank, and why."""
    gpu_copies: str | None
    """What gathers and scatters GPU memory: "kernel" or "strided". None for host memory."""
    uncompared_weights: dict[str, int]
    """On decode, by part of the weights: how many transfers were refused because it could not be
    compared.
    """
    failing_peers: list[FailingPeer]
    """On decode, the prefill engines with which every request has failed for 10 seconds or more.
    They do not affect ``ok``.
    """


def report(status: Status, uncompared: dict[str, int] | None = None) -> Health:
    """The result of ``Endpoint.health``."""
    is_stalled = status.is_stalled and status.transfers > 0
    is_able = (
        status.can_serve
        and not status.is_blocked
        and not is_stalled
        and "too_many_peers" not in status.used_up
    )
    is_broken = bool(status.broken_threads or status.obstacles)
    return {
        "ok": is_able and status.ending is None and not is_broken,
        "state": status.ending or status.state,
        "used_up": list(status.used_up),
        "transfers": status.transfers,
        "quarantined_pages": status.quarantined_pages,
        "defects": list(status.defects),
        "broken_threads": list(status.broken_threads),
        "obstacles": list(status.obstacles),
        "bootstrap_down": status.is_bootstrap_down,
        "waiting_writes": status.waiting_writes,
        "waiting_for": [
            {"engine": engine, "epoch": epoch, "pages": pages}
            for (engine, epoch), pages in sorted(status.waiting_for.items())
        ],
        "stalled": is_stalled,
        "version": RELEASE,
        "peer_versions": dict(status.peer_versions),
        "paths": dict(status.paths),
        "gpu_copies": status.gpu_copies,
        "uncompared_weights": dict(uncompared or {}),
        "failing_peers": [
            {"engine": engine, "failures": streak.failures, "cause": streak.cause}
            for engine, streak in sorted(status.failing_peers.items())
        ],
    }
