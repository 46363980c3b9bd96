"""Implements ``DecodeEndpoint.check``: takes a request's first steps, without opening a room."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from kvpoll.runtime.bootstrap.allowed import AllowedPrefills
from kvpoll.runtime.bootstrap.client import NOT_AN_ANSWER, BootstrapClient, ask
from kvpoll.runtime.bootstrap.rows import Coordinate, Topology
from kvpoll.runtime.control.messages import FitQuery, Ping, as_command
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.lookups import listing_of, plan_of
from kvpoll.runtime.hosting.releases import prefill_refusal
from kvpoll.runtime.system import clock
from kvpoll.runtime.system.log_escaping import escaped
from kvpoll.spec.node_name import OwnName
from kvpoll.spec.source import BadInput
from kvpoll.statemachine.groups import required_layers
from kvpoll.statemachine.mapping import Sizes, map_ranks, unwritten_layers
from kvpoll.statemachine.ranks.client import RankConfig
from kvpoll.statemachine.ranks.host import Listing, rank_name

POLL_S: Final = 0.01
POLLS_A_PING: Final = 50
"""A wrong secret shows as several failed handshakes between two pings."""


def look_up_ranks(
    client: BootstrapClient, topology: Topology, config: RankConfig, allowed: AllowedPrefills
) -> dict[OwnName, Listing]:
    """Return each prefill rank that a decode rank uses, by name. Raises BadInput."""
    sizes = plan_of(topology, mla=False).sizes
    ranks = {}
    for pipeline in _pipelines(sizes, config):
        stages = []
        for place in pipeline:
            rank = _look_up(client, place, allowed)
            default_name = rank_name(client.address, sizes, place.dp, place.pp, place.tp)
            ranks[rank.own_name or OwnName(default_name)] = rank
            stages.append(rank.layers)
        if all(stages):
            problem = unwritten_layers(required_layers(config.all_groups, stages), stages)
            if problem is not None:
                raise BadInput(f"{client.address}: {problem}")
    return ranks


def _pipelines(sizes: Sizes, config: RankConfig) -> Iterator[list[Coordinate]]:
    """Yield the stages of each DP and TP rank that this decode rank can be mapped to."""
    mapping = map_ranks(sizes, config.sizes, config.tp, decode_pp=config.pp)
    stages = range(sizes.pp) if mapping.stage is None else [mapping.stage]
    for dp, tp in itertools.product(range(sizes.dp), mapping.tp_ranks):
        yield [Coordinate(dp=dp, cp=0, tp=tp, pp=pp) for pp in stages]


def _look_up(client: BootstrapClient, place: Coordinate, allowed: AllowedPrefills) -> Listing:
    status, listed = ask(client, partial(BootstrapClient.endpoint, **place._asdict()))
    if status == NOT_AN_ANSWER:
        raise BadInput(f"{client.address}: {listed}")
    if status != 200:
        raise BadInput(f"{client.address}: no address of {place.name} ({status}); is that rank up?")
    problem = allowed.rank_problem(client.address, listed.rank_ip)
    if problem is not None:
        raise BadInput(f"{client.address}: {problem}")
    listing = listing_of(listed)
    if listing.problem is not None:
        raise BadInput(f"{client.address}: {listing.problem.reason}")
    too_old = prefill_refusal(listing.features)
    if too_old is not None:
        raise BadInput(f"{client.address}: {escaped(too_old)}")
    return listing


class RoundTrips:
    """Pings ranks from the endpoint's own port, so that an answer proves both directions.

    Each rank also compares decode's layout and transport with its own.
    Only ``problem`` runs in the caller's thread, and all else in the endpoint's.
    """

    def __init__(self, host: Host, ranks: dict[OwnName, Listing]) -> None:
        self._host = host
        self._addresses = {name: str(rank.address) for name, rank in ranks.items()}
        self._awaits_fit = set(ranks)
        self._polls = 0
        self._problem: str | None = "this endpoint is closed, or a callback blocks its thread"
        self._is_over = threading.Event()

    def problem(self, post: Callable[[Callable[[], None]], None], limit_s: float) -> str | None:
        """Wait for the answers. Returns why one is missing, or None."""
        end_s = clock.wall_s() + limit_s
        post(self._start)
        while not self._is_over.wait(POLL_S) and clock.wall_s() < end_s:
            post(self._poll)
        post(self._hang_up)
        return self._problem

    def _start(self) -> None:
        self._host.fit_listeners.append(self._take_fit)
        self._poll()

    def _poll(self) -> None:
        if self._is_over.is_set():
            return
        plane = self._host.plane
        silent = [name for name in self._addresses if name in self._awaits_fit]
        if not silent:
            self._end(None)
            return
        self._problem = (
            f"the rank at {self._addresses[silent[0]]} does not answer to {plane.endpoint}; "
            "check that it is up, and the settings host and advertise of both sides"
        )
        if self._polls % POLLS_A_PING == 0:
            for name in silent:
                self._ping(name, self._addresses[name])
        self._polls += 1

    def _ping(self, name: OwnName, address: str) -> None:
        plane = self._host.plane
        plane.send(address, name, None, Ping(0))
        query = FitQuery(self._host.pool.layout.to_bytes(), self._host.transport.name)
        plane.send(address, name, None, as_command(query))
        plane.is_refused(address)  # This counts the handshakes since the last ping.
        if plane.is_rejected(address):
            self._end(f"the rank at {address} rejects this rank's secret; give both the same one")

    def _take_fit(self, name: OwnName, problem: str | None) -> None:
        if name not in self._awaits_fit:
            return
        self._awaits_fit.remove(name)
        if problem is not None:
            self._end(escaped(problem))

    def _end(self, problem: str | None) -> None:
        self._problem = problem
        self._is_over.set()

    def _hang_up(self) -> None:
        self._host.fit_listeners.remove(self._take_fit)
        for address in self._addresses.values():
            self._host.peer_watch.hang_up_later(address)
