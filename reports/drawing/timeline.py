"""Reads a trace once into states, links, page ownership and faults, for every request in it.

The HTML page, the matplotlib figure and the Perfetto export all draw from a `Timeline`. Positions
are indexes into ``Timeline.events``, so simultaneous events keep their order. Nothing is checked
here: the violations are the ``Violated`` events of the trace.
"""

from __future__ import annotations

import re
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from typing import Any, Final, NamedTuple

from kvpoll.spec import trace
from kvpoll.spec.trace import Pair

ROLES: Final = {"R": "router", "B": "bootstrap", "P": "prefill", "D": "decode"}
"""The first letter of a simulated node's name -> its role, in the order of the lanes."""

FINAL_STATES: Final = ("Success", "Failed")

_NAMED_BY_ROLE: Final = re.compile(r"[RBPD]\d*(/|$)")

_ABOUT_A_TARGET: Final = (
    trace.FaultBegan,
    trace.FaultEnded,
    trace.Violated,
    trace.Marked,
    trace.Healed,
)
"""Events whose ``node`` need not be a process: it may be an engine, a group or the network."""


class Span(NamedTuple):
    """A request stays in one state on one rank. machine: "poll" or "lease"."""

    node: str
    pair: Pair
    machine: str
    state: str
    begin: int
    end: int


class Link(NamedTuple):
    """Something sent from one node to another. kind: "message", "request" (HTTP, there and back) or
    "write".

    outcome: "arrived", "lost", "failed" or "pending" (the trace ends first; ``end`` is then its
        last event).
    pair: None for HTTP. ``begin`` equals ``end`` for a message whose sender was not recorded.
    """

    kind: str
    label: str
    source: str
    target: str
    pair: Pair | None
    begin: int
    end: int
    outcome: str


class Hold(NamedTuple):
    """A request owns these pages of a pool. is_open: it still owns them when the trace ends."""

    node: str
    pair: Pair
    pool: str
    pages: frozenset[int]
    begin: int
    end: int
    is_open: bool = False


class Outage(NamedTuple):
    """An injected fault: the lanes that it struck, and those that it cut off."""

    kind: str
    node: str
    struck: tuple[str, ...]
    severed: tuple[str, ...]
    begin: int
    end: int


def pair_of(event: Any) -> Pair | None:
    """The (room, attempt) that an event names, or None."""
    incarnation = getattr(event, "incarnation", None)
    return incarnation.pair if incarnation is not None else getattr(event, "pair", None)


def lane_order(node: str, role: str = "") -> tuple[int, tuple[int | str, ...]]:
    """Sort key of lanes: router, bootstrap servers, prefill ranks, decode ranks; numbers as
    numbers.
    """
    roles = [*ROLES.values(), ""]
    pieces = re.split(r"(\d+)", node)
    place = roles.index(role or ROLES.get(node[:1], ""))
    return place, tuple(int(piece) if index % 2 else piece for index, piece in enumerate(pieces))


class Timeline:
    """The events of one run, in order of time, and what they add up to. Each part is computed on
    first use.
    """

    def __init__(self, events: Sequence[Any]) -> None:
        self.events = events
        self.last = len(events) - 1

    def _of(self, *kinds: type[Any]) -> Iterator[tuple[int, Any]]:
        return (
            (index, event) for index, event in enumerate(self.events) if isinstance(event, kinds)
        )

    @cached_property
    def pairs(self) -> list[Pair | None]:
        """The request of each event, including those that name only a request id or a write."""
        known: dict[int | str, Pair] = {}
        found = []
        for event in self.events:
            pair, key = pair_of(event), getattr(event, "rid", getattr(event, "write", None))
            if key is not None:
                if pair is not None and isinstance(event, trace.Admitted | trace.WritePosted):
                    known[key] = pair
                pair = pair or known.get(key)
            found.append(pair if pair and pair[0] else None)  # messages within a group carry room 0
        return found

    @cached_property
    def blamed(self) -> dict[int, Pair | None]:
        """The request that each violation is about, by event index; None if it is only about its
        node.

        A violation that names no request belongs to the event that caused it. A leak, which is
        found when a node is inspected, belongs to the oldest request that is stuck there. A
        mismatched collective belongs to the request that its ranks have queued differently.
        """
        surveyed = {(event.t, event.node) for _, event in self._of(trace.Surveyed)}
        found: dict[int, Pair | None] = {}
        for index, event in self._of(trace.Violated):
            before, where = self.events[index - 1], (event.t, event.node)
            cause = (
                found.get(index - 1, self.pairs[index - 1])
                if (before.t, before.node) == where
                else None
            )
            found[index] = (
                event.pair
                or cause
                or self._disputed(index)
                or (self._stuck(event.node, index) if where in surveyed else None)
            )
        return found

    def collective_before(self, violation: int) -> list[int]:
        """Return each rank's entry into the mismatched collective that a violation reports."""
        if violation - 1 not in self.mismatches:
            return []
        return next(entries for entries in self._mismatched if violation - 1 in entries)

    def _disputed(self, violation: int) -> Pair | None:
        """Return the request that changed queues last, preferably one on which the ranks differ."""
        entries = {self.events[index].node: index for index in self.collective_before(violation)}
        if not entries:
            return None
        queues: dict[Pair | None, dict[str, str]] = {}
        for index, event in self._of(trace.Queued):
            if index < entries.get(event.node, 0):
                by_rank = queues.pop(self.pairs[index], dict.fromkeys(entries, ""))
                queues[self.pairs[index]] = by_rank | {event.node: event.entered}
        differing = [pair for pair, by_rank in queues.items() if len(set(by_rank.values())) > 1]
        return next(reversed(differing or list(queues)), None)

    @cached_property
    def unreleased(self) -> list[tuple[str, Pair]]:
        """Each rank and request whose state or pages are left after the final check for leaks.

        A trace that ends before that check has none, since its requests may still finish.
        """
        leaking = {
            event.node
            for _, event in self._of(trace.Surveyed)
            if any(entries for _, entries in event.tables)
        }
        states = {
            (event.node, event.incarnation.pair): event.poll_after
            for _, event in self._of(trace.Stepped)
        }
        ended = {"Absent", "Retired"}
        if ended.isdisjoint(states.values()):
            # The trace of a connector does not record that a finished request is cleared.
            ended.update(FINAL_STATES)
        lasting = {(span.node, span.pair) for span in self.spans if span.end == self.last}
        left = {key for key in lasting if states[key] not in ended}
        left |= {(hold.node, hold.pair) for hold in self.holds if hold.is_open and hold.pages}
        return sorted((node, pair) for node, pair in left if node in leaking)

    def _stuck(self, node: str, index: int) -> Pair | None:
        live = (
            span
            for span in self.spans
            if span.begin <= index <= span.end and span.state != "Retired"
        )
        stuck = [span for span in live if span.machine == "poll" and trace.is_of(span.node, node)]
        return min(stuck, key=_begin).pair if stuck else None

    @cached_property
    def focus(self) -> Pair | None:
        """The request to show first: the first that a violation is about, else the first that
        fails, else the first.
        """
        if pair := next(filter(None, self.blamed.values()), None):
            return pair
        failed = (span.pair for span in self.spans if span.state == "Failed")
        return next(failed, None) or next(iter(self.names), None)

    @cached_property
    def names(self) -> dict[Pair, str]:
        """A unique name for each request, in order of appearance: its id if a router was recorded,
        else its room.
        """
        rids = {event.pair: event.rid for _, event in self._of(trace.Admitted)}
        names: dict[Pair, str] = {}
        taken: set[str] = set()
        for pair in dict.fromkeys(filter(None, self.pairs)):
            room = f"room {pair[0]}" + (f" attempt {pair[1]}" if pair[1] else "")
            name = rids.get(pair, room)
            names[pair] = f"{name} ({room})" if name in taken else name
            taken.add(name)
        return names

    @cached_property
    def roles(self) -> dict[str, str]:
        """Every process in lane order, with its role; "" where the trace does not show it."""
        roles = {event.node: "" for event in self.events if not isinstance(event, _ABOUT_A_TARGET)}
        for _, event in self._of(trace.Stepped):
            roles[event.node] = "prefill" if event.role == "sender" else "decode"
        for _, event in self._of(trace.Admitted):
            roles |= dict.fromkeys(event.prefill, "prefill") | dict.fromkeys(event.decode, "decode")
        opposite = {"prefill": "decode", "decode": "prefill"}
        for link in self.links:
            if link.kind == "request":
                roles[link.target] = "bootstrap"
            for near, far in ((link.source, link.target), (link.target, link.source)):
                roles[far] = roles.get(far) or opposite.get(roles.get(near, ""), "")
        roles |= {node: ROLES[node[0]] for node in roles if _NAMED_BY_ROLE.match(node)}
        engines = {trace.engine_of(node) for node in roles if "/" in node}
        lanes = sorted(roles.keys() - engines, key=lambda node: lane_order(node, roles[node]))
        return {node: roles[node] for node in lanes}

    def lanes_of(self, node: str) -> tuple[str, ...]:
        """The lanes that a name stands for: one process, or all ranks of an engine."""
        return tuple(lane for lane in self.roles if trace.is_of(lane, node))

    @cached_property
    def spans(self) -> list[Span]:
        """Poll and lease states in order of their end.

        A state ends when its process stops, or with the trace. One that predates the first step
        begins with the trace, unless the trace has the request's admission: then it was the state
        of an earlier request with the same room.
        """
        current: dict[tuple[str, Pair, str], tuple[str, int]] = {}
        done: list[Span] = []
        admitted = {event.pair for _, event in self._of(trace.Admitted)}

        def close(key: tuple[str, Pair, str], index: int) -> None:
            done.append(Span(*key, *current.pop(key), index))

        for index, event in self._of(trace.Stepped, trace.NodeStopped):
            if isinstance(event, trace.NodeStopped):
                for key in [key for key in current if trace.is_of(key[0], event.node)]:
                    close(key, index)
                continue
            steps = (
                ("poll", event.poll_before, event.poll_after),
                ("lease", event.lease_before, event.lease_after),
            )
            for machine, before, after in steps:
                key = (event.node, event.incarnation.pair, machine)
                if (
                    after
                    != current.setdefault(key, (before, index if key[1] in admitted else 0))[0]
                ):
                    close(key, index)
                    current[key] = (after, index)
        for key in list(current):
            close(key, self.last)
        return [span for span in done if span.state not in ("Absent", "Unreserved")]

    @cached_property
    def links(self) -> list[Link]:
        """Messages, HTTP requests and writes in order of departure."""
        return sorted(
            [*self._messages(), *self._requests(), *self._writes()],
            key=lambda link: (link.begin, link.end),
        )

    def _messages(self) -> Iterator[Link]:
        """Messages are matched by their ends and serial; a duplicate arrives twice."""
        sent: dict[tuple[str, str, int], int] = {}
        pending: dict[int, Any] = {}
        for index, event in self._of(trace.Sent, trace.Delivered, trace.Lost):
            if isinstance(event, trace.Sent):
                sent[event.node, event.to, event.serial] = index
                pending[index] = event
                continue
            begin = sent.get((event.sender, event.node, event.serial), index)
            pending.pop(begin, None)
            first, outcome = (
                self.events[begin],
                "arrived" if isinstance(event, trace.Delivered) else "lost",
            )
            yield Link(
                "message",
                first.message,
                event.sender,
                event.node,
                pair_of(first),
                begin,
                index,
                outcome,
            )
        for begin, event in pending.items():
            yield Link(
                "message",
                event.message,
                event.node,
                event.to,
                pair_of(event),
                begin,
                self.last,
                "pending",
            )

    def _requests(self) -> Iterator[Link]:
        """HTTP answers are matched by node, server and route, in order."""
        waiting: dict[tuple[str, str, str], deque[int]] = defaultdict(deque)
        for index, event in self._of(trace.Requested, trace.Answered):
            asked = waiting[event.node, event.server, event.route]
            if isinstance(event, trace.Requested):
                asked.append(index)
            elif asked:
                outcome = (
                    "lost"
                    if isinstance(event.status, str)
                    else "failed"
                    if event.status >= 400
                    else "arrived"
                )
                label = f"{event.route} {event.status}"
                yield Link(
                    "request",
                    label,
                    event.node,
                    event.server,
                    None,
                    asked.popleft(),
                    index,
                    outcome,
                )
        for (node, server, route), left in waiting.items():
            for begin in left:
                yield Link(
                    "request",
                    f"{route} unanswered",
                    node,
                    server,
                    None,
                    begin,
                    self.last,
                    "pending",
                )

    def _writes(self) -> Iterator[Link]:
        """A write ends where its last bytes land, or where it settles if it failed or was not seen
        to land.
        """
        ends: dict[int, tuple[int, str]] = {}
        for index, event in self._of(trace.WriteLanded, trace.WriteSettled):
            if isinstance(event, trace.WriteLanded):
                ends[event.write] = (index, "arrived")
            elif not event.ok or event.write not in ends:
                ends[event.write] = (index, "arrived" if event.ok else "failed")
        for index, event in self._of(trace.WritePosted):
            label = f"chunk {event.chunk}, last" if event.last else f"chunk {event.chunk}"
            end, outcome = ends.get(event.write, (self.last, "pending"))
            yield Link(
                "write",
                label,
                event.node,
                event.target,
                pair_of(event),
                index,
                max(index, end),
                outcome,
            )

    @cached_property
    def holds(self) -> list[Hold]:
        """Who owned which pages when, in order of reservation. A process that stops loses its
        pages.
        """
        held: dict[tuple[str, Pair, str], list[Hold]] = {}
        done: list[Hold] = []
        for index, event in self._of(trace.Reserved, trace.Released, trace.NodeStopped):
            if isinstance(event, trace.NodeStopped):
                for key in [key for key in held if trace.is_of(key[0], event.node)]:
                    done += [hold._replace(end=index) for hold in held.pop(key)]
                continue
            key, pages = (event.node, event.incarnation.pair, event.pool), frozenset(event.pages)
            if isinstance(event, trace.Reserved):
                held.setdefault(key, []).append(Hold(*key, pages, index, self.last))
                continue
            before = held.pop(key, [])
            done += [
                hold._replace(pages=hold.pages & pages, end=index)
                for hold in before
                if hold.pages & pages
            ]
            if left := [
                hold._replace(pages=hold.pages - pages) for hold in before if hold.pages - pages
            ]:
                held[key] = left
        done += [hold._replace(is_open=True) for holds in held.values() for hold in holds]
        return sorted(done, key=lambda hold: hold.begin)

    @cached_property
    def trespasses(self) -> list[tuple[Link, Pair]]:
        """Each write that was in flight to KV pages while another request owned them, with that
        owner.
        """
        writes = [link for link in self.links if link.kind == "write"]
        owned: dict[str, list[Hold]] = defaultdict(list)
        flying: dict[str, list[Link]] = defaultdict(list)
        found: dict[tuple[Link, Pair], None] = {}
        both: list[Link | Hold] = [*writes, *(hold for hold in self.holds if hold.pool == "kv")]
        for each in sorted(both, key=_begin):
            node = each.target if isinstance(each, Link) else each.node
            owned[node] = [hold for hold in owned[node] if hold.end >= each.begin]
            flying[node] = [link for link in flying[node] if link.end >= each.begin]
            if isinstance(each, Link):
                flying[node].append(each)
                met = [(each, hold) for hold in owned[node]]
            else:
                owned[node].append(each)
                met = [(link, each) for link in flying[node]]
            for link, hold in met:
                if link.pair != hold.pair and not hold.pages.isdisjoint(
                    self.events[link.begin].target_pages
                ):
                    found[link, hold.pair] = None
        return list(found)

    @cached_property
    def outages(self) -> list[Outage]:
        """The injected faults. One that names no node is a fault of the network, and strikes every
        lane.
        """
        ended = {(event.node, event.fault): index for index, event in self._of(trace.FaultEnded)}
        found = []
        for index, event in self._of(trace.FaultBegan):
            struck = self.lanes_of(event.node) or (
                () if _NAMED_BY_ROLE.match(event.node) else tuple(self.roles)
            )
            severed = tuple(
                lane for lane in self.roles if any(trace.is_of(lane, cut) for cut in event.severs)
            )
            end = max(index, ended.get((event.node, event.fault), self.last))
            found.append(Outage(event.kind, event.node, struck, severed, index, end))
        return found

    @cached_property
    def mismatches(self) -> set[int]:
        """The CollectiveEntered events of collectives whose ranks differ in kind or shape."""
        return {index for entries in self._mismatched for index in entries}

    @cached_property
    def _mismatched(self) -> list[list[int]]:
        """The ``mismatches``, by collective.

        A process that restarts numbers its collectives from the beginning.
        """
        entered: dict[tuple[str, int, int | str], dict[int, str]] = defaultdict(dict)
        stops: dict[str, int] = defaultdict(int)
        for index, event in self._of(trace.CollectiveEntered, trace.NodeStopped):
            engine = trace.engine_of(event.node)
            if isinstance(event, trace.NodeStopped):
                stops[engine] += 1
            else:
                entered[event.group, stops[engine], event.sequence][index] = repr(
                    (event.kind, event.shape)
                )
        return [list(forms) for forms in entered.values() if len(set(forms.values())) > 1]


def _begin(each: Link | Hold | Span) -> int:
    return each.begin


def pick_focus(events: Iterable[Any]) -> Pair | None:
    """The (room, attempt) to show for a trace's events.

    It is that of the first violation that has one, else that of the first request, else None.
    """
    first = None
    for event in events:
        pair = pair_of(event)
        if isinstance(event, trace.Violated) and pair is not None:
            return pair
        first = first or pair
    return first
