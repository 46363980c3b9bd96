"""The health report of an endpoint."""

from __future__ import annotations

from typing import Any

from kvpoll.runtime.host import Host
from kvpoll.spec import RELEASE
from kvpoll.statemachine.ranks.receiver import Receiver
from kvpoll.statemachine.ranks.sender import Sender


def report(host: Host, ending: str | None, transfers: int, waiting: int) -> dict[str, Any]:
    """The result of ``Endpoint.health``. ending: "draining" or "closed", if so. waiting: transfers without an aux row.

    ok: a request can finish here.
    state: prefill's registration ("registered", "registering", "exhausted"), "serving", "draining" or "closed".
    transfers, quarantined_pages, waiting_writes (for an aux row): counts.
    defects: the first unexpected exceptions in the endpoint's threads; each failed only the requests that it affected.
    broken_threads: threads that have died of one, or fail at every step.
    bootstrap_down: this prefill rank's bootstrap server does not answer, so no new decode rank can find it.
    used_up: "aux_rows"; "quarantine" if all aux rows or all pages wait for proof that a write has ended; and limits at
    which messages were just dropped. With "too_many_peers" there are no files left for another peer (``ulimit -n``).
    waiting_for: the engines and epochs for which pages are quarantined, as ``declare_dead`` takes them, and how many.
    stalled: the engine holds requests and has reported no progress for ``engine_stall_s``.
    version, peer_versions: the kvpoll release of this rank and of its peers; None for 0.1.0, which reports none.
    """
    rank = host.rank
    is_blocked = isinstance(rank, Sender | Receiver) and rank.is_starved
    is_stalled = rank.is_stalled and transfers > 0
    used_up = host.plane.used_up + ["aux_rows"] * bool(waiting) + ["quarantine"] * is_blocked
    is_able = rank.can_serve() and not is_blocked and not is_stalled and "too_many_peers" not in used_up
    broken, is_bootstrap_down = host.loop.defects.broken_names(), host.is_bootstrap_down
    return {
        "ok": is_able and ending is None and not broken and not is_bootstrap_down,
        "state": ending or (rank.registrar.state.lower() if isinstance(rank, Sender) else "serving"),
        "used_up": used_up,
        "transfers": transfers,
        "quarantined_pages": rank.quarantined_pages(),
        "defects": list(host.loop.failed),
        "broken_threads": broken,
        "bootstrap_down": is_bootstrap_down,
        "waiting_writes": waiting,
        "waiting_for": [
            {"engine": engine, "epoch": epoch, "pages": pages}
            for (engine, epoch), pages in sorted(rank.quarantined_by_peer().items())
        ],
        "stalled": is_stalled,
        "version": RELEASE,
        "peer_versions": host.peer_releases(),
    }
