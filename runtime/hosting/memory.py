"""Sets up a rank's KV memory, and the transport that moves it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

import numpy as np

from kvpoll.runtime.pools.layout import Layout
from kvpoll.runtime.pools.plan import has_short_pages
from kvpoll.runtime.pools.pool import KVPool, bytes_of, zeros
from kvpoll.runtime.transports import allocate, checked, make
from kvpoll.runtime.transports.agents import nics
from kvpoll.runtime.transports.capabilities import capabilities_of
from kvpoll.runtime.transports.interface import Death, Transport, TransportError, Wake
from kvpoll.runtime.transports.shm.or_tcp import FOLLOWED, ShmOrTcpWriter
from kvpoll.spec.source import BadInput

PROBE: Final = bytes(range(251)) * 256
"""A prefill rank writes this test pattern to ``kvpoll doctor --peer``.

It lies outside the pool, so no KV leaks.
"""

_log = logging.getLogger("kvpoll.runtime")


class RankMemory(NamedTuple):
    """Describes a rank's pages, and the transport that is to move them.

    options: the keyword arguments of the transport.
    pool: the engine's own pool, if it has one.
    listens: the options for tcp, in case it has to stand in for shm.
    """

    layout: Layout
    transport: str | type
    options: Mapping[str, Any]
    pool: KVPool | None = None
    listens: Mapping[str, Any] = {}


class Opened(NamedTuple):
    """Holds a transport, and the pool that is registered with it.

    mirrored: the engine's pool, if a transport of the user's own cannot reach it; ``pool`` is then
        a copy on the host.
    probe_at: the offset of ``PROBE``, where there is one.
    """

    transport: Transport
    pool: KVPool
    mirrored: KVPool | None
    probe_at: int | None


def open_memory(
    memory: RankMemory, node: str, epoch: int, writes: bool, wake: Wake, on_death: Death
) -> Opened:
    """Start the transport and register the pool. Raises BadInput.

    writes: this is a prefill rank.
    """
    kind = memory.transport
    options = memory.options
    checked(kind, options)
    is_shm_target = kind == "shm" and not writes
    if is_shm_target and memory.pool is not None and not _is_shareable(memory.pool):
        _log.info(
            "%s: this KV memory cannot be shared, so it is written over tcp in place of shm", node
        )
        kind = "tcp"
        options = {**memory.listens, **options}
    try:
        with ExitStack() as undo:
            transport: Transport
            if writes and isinstance(kind, str) and kind in FOLLOWED:
                # Any decode may have fallen back as above, so prefill must be able to do both.
                transport = ShmOrTcpWriter(
                    str(kind), node, epoch, wake, options.get("copy_kernel", False)
                )
            else:
                transport = make(kind, node, epoch, wake, on_death, **options)
            undo.callback(transport.close)
            pool = memory.pool or KVPool.on_host(
                memory.layout, allocate(kind, memory.layout.total_bytes)
            )
            opened = _register(transport, kind, pool, node, writes)
            undo.pop_all()
    except (TransportError, OSError) as error:
        raise BadInput(f"{kind}: {error}") from None
    if kind == "tcp" and pool.kind == "cuda":
        _warn_of_unused_rdma(node)
    return opened


def _warn_of_unused_rdma(node: str) -> None:
    unused = nics.present()
    if unused:
        text = (
            "%s: tcp moves GPU memory through the host, although this machine has RDMA (%s); "
            'to use it, set the option "transport": "nixl" or "mooncake" on both sides'
        )
        _log.warning(text, node, ", ".join(unused))


def _is_shareable(pool: KVPool) -> bool:
    return all(region.file is not None for region in pool.regions())


def _register(
    transport: Transport, kind: str | type, pool: KVPool, node: str, writes: bool
) -> Opened:
    """Register the pool with the transport, or a mirror of it if the transport cannot reach it."""
    mirrored = None
    probe_at = None
    can = capabilities_of(transport)
    is_mapped = not writes and can.needs_shared_memory
    if pool.kind not in transport.caps.memory or (is_mapped and not _is_shareable(pool)):
        mirrored = pool
        nbytes = sum(region.nbytes for region in pool.regions())
        pool = KVPool(pool.layout, [allocate(kind, nbytes) or zeros(nbytes)])
        text = (
            "%s: %s does not reach this %s memory: KV goes through a copy of it on the host, %d MiB"
        )
        _log.warning(text, node, kind, mirrored.kind, nbytes >> 20)
    elif "host" not in transport.caps.memory:
        pool = pool.all_on_device()
    regions = list(pool.regions())
    if writes and can.takes_test_pattern:
        probe_at = sum(region.nbytes for region in regions)
        regions.append(zeros(len(PROBE)))
        bytes_of(regions[-1])[:] = np.frombuffer(PROBE, np.uint8)
    if can.agents is not None:
        can.agents.is_written_to = not writes
    if can.reads is not None:
        can.reads.has_short_pages = not writes and has_short_pages(pool.layout)
    transport.register(regions)
    return Opened(transport=transport, pool=pool, mirrored=mirrored, probe_at=probe_at)
