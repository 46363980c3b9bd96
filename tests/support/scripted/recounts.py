"""Recomputes each index, counter and flag of a rank from its rooms, and checks that an idle rank
has kept nothing.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator

from kvpoll.statemachine.prefill import backlog, decode_ranks
from kvpoll.statemachine.ranks import attempt_numbers

Comparisons = Iterator[tuple[str, object, object]]
"""A subject, what the rank holds, and what it should hold."""

NONE = frozenset()
TIMED_POLLS = {
    "bootstrap": ("Bootstrapping",),
    "admission": ("WaitingForInput",),
    "waiting": ("WaitingForInput",),
    "transfer": ("WaitingForInput", "Transferring"),
}

LASTING = {
    *(
        "host",
        "client",
        "config",
        "machine",
        "durations_s",
        "free",
        "_returned",
        "registration",
        "_quick_s",
    ),
    *("peers", "_mappings", "_endpoints", "_topology", "_attempts", "_found"),  # by peer
    *("_forgotten", "deleted", "dropped"),  # by room, each with a size limit
}
"""The attributes that need not be empty on an idle rank."""


def problems(rank) -> Iterator[str]:
    """What disagrees with the rank's rooms, between two of its steps."""
    of_role = (_of_sender, _of_backlog, _of_rows) if rank.role == "sender" else (_of_receiver,)
    for comparisons in (_of_rooms, _of_quarantine, _of_peers, *of_role):
        for subject, held, expected in comparisons(rank):
            if held != expected:
                yield f"{subject}: {held}, expected {expected}"


def _of_rooms(rank) -> Comparisons:
    indexes = {"open": {}, "owed": {}}
    for number, room in rank.rooms.items():
        others = list(rank.others(room))
        is_owed = rank.role == "receiver" and (
            room.local.cause or any(each.dummy for each in others)
        )
        kind = "open" if room.local.poll != "Retired" else "owed" if is_owed else ""
        for each in others if kind else ():
            indexes[kind].setdefault(each.node, {}).setdefault(each.epoch, {})[number] = None
        former = [
            each.incarnation.attempt
            for each in rank.former.get(number, ())
            if each.local.poll != "Absent"
        ]
        earlier = {each for each in former if each < room.incarnation.attempt}
        yield "earlier attempts", len(rank.former.get(number, ())), len(earlier)
    yield "rooms by peer", (rank.open_rooms, rank.owed_rooms), tuple(indexes.values())
    for pair, entry in rank.entries.items():
        if (poll := rank.poll(entry)) in ("Bootstrapping", "WaitingForInput", "Transferring"):
            running = [name for name in TIMED_POLLS if rank.timers.due_s(pair, name) is not None]
            yield (
                f"timeouts {running} in {poll}",
                [poll in TIMED_POLLS[name] for name in running],
                [True],
            )
    parked = {each for entries in rank.parked.values() for each in entries}
    yield "waiting retries", parked, {each for each in rank.entries.values() if each.is_parked}
    numbers = rank.numbers
    yield "expiring numbers that are not counted", numbers._ended.keys() - numbers._last, NONE
    yield (
        "prefill keeps numbers without rooms",
        rank.role == "sender" and bool(numbers._ended),
        False,
    )
    yield (
        "too many deleted rooms are remembered",
        len(numbers._forgotten) > attempt_numbers.FORGOTTEN_MAX,
        False,
    )
    yield "overdue timers", rank.timers.overdue(), 0


def _of_quarantine(rank) -> Comparisons:
    pages, overdue, by_peer = {}, set(), Counter()
    for number, room in rank.rooms.items():
        if room.local.lease in ("Draining", "Quarantined") and (
            held := rank.held.get(room.incarnation.pair)
        ):
            pages[number] = len(held)
            overdue |= {number} if room.local.lease == "Quarantined" else NONE
            by_peer.update(
                {(each.node.partition("/")[0], each.epoch): len(held) for each in rank.others(room)}
            )
    kept = rank.quarantine
    counted = kept and (kept.rooms, kept.pages, set(kept.overdue), kept.by_peer)
    yield (
        "quarantine",
        counted,
        (pages, sum(pages.values()), overdue, dict(by_peer)) if pages else None,
    )
    yield "starved without a quarantine", rank.is_starved and not pages, False


def _of_peers(rank) -> Comparisons:
    peers = rank.peers
    watched = {each for instances in peers.watched.values() for each in instances.values()}
    yield (
        "peers that get heartbeats",
        (rank.host.watched, set(peers.instances())),
        (watched, watched),
    )
    yield "watched peers that have ended", [each.name for each in watched if each.has_ended], []
    yield (
        "former peers that may come back",
        [each.name for each in peers._former.values() if not each.is_replaced],
        [],
    )
    for name, instances in peers.watched.items():
        yield f"instances of {name}", peers.instances(name), tuple(instances.values()) or None
        for each in instances.values():
            yield f"names of {each.own_name}", peers.names_of(each.own_name).count(name), 1
    yield "needless aliases", [own for own, names in peers._aliases.items() if names == (own,)], []


def _of_sender(rank) -> Comparisons:
    decodes, rooms = (
        rank.decodes,
        {room.incarnation.pair: room.local for room in rank.rooms.values()},
    )
    yield (
        "decode ranks without a room",
        {*decodes.destinations, *decodes.askers, *decodes.waiters} - rooms.keys(),
        NONE,
    )
    attempts = rank.attempts
    yield (
        "attempts without a room",
        {*attempts.uses, *attempts.noted_s, *attempts.rejected} - set(rank.rooms),
        NONE,
    )
    if attempt_numbers.FORGOTTEN_MAX > 1:
        yield (
            "uses of rooms that are not remembered",
            attempts.deleted.keys() - rank.numbers._forgotten,
            NONE,
        )
    computing = {pair for pair, entry in rank.entries.items() if entry.is_computing}
    working = {pair[0] for pair in computing & rooms.keys() if rooms[pair].poll == "Bootstrapping"}
    working |= {pair[0] for pair, local in rooms.items() if local.poll in TIMED_POLLS["transfer"]}
    yield "rooms that the engine works on", rank.inbox.working, working
    for pair, local in rooms.items():
        is_over = local.poll == "Retired" or (local.poll == "Announced" and local.cause)
        longest = max(
            (len(each.pages) for each in decodes.destinations.get(pair, {}).values()), default=0
        )
        yield (
            "an ended room keeps a long page list",
            bool(is_over) and longest > decode_ranks.SHED_PAGES,
            False,
        )
    sought = {pair for pair, local in rooms.items() if local.poll == "Bootstrapping" or local.cause}
    yield (
        "DP ranks that nobody can ask for",
        {own.pair for own in rank.registrar.accepted} - sought,
        NONE,
    )
    listed = {own.pair for own in rank.endings.states}
    yield (
        "listed failures that decode knows of",
        listed & {*decodes.destinations, *decodes.askers},
        NONE,
    )
    is_writing = any(local.outstanding for local in rooms.values()) or any(
        e.unsent for e in rank.entries.values()
    )
    yield "quiet during a write", rank.is_quiet and is_writing, False


def _of_backlog(rank) -> Comparisons:
    kept, rooms = rank.inbox.backlog, {number: room.local for number, room in rank.rooms.items()}
    yield (
        "deferred messages",
        kept.early_count,
        min(backlog.EARLY_MAX, sum(map(len, kept.early.values()))),
    )
    yield (
        "announced rooms",
        set(kept.announced),
        {number for number, local in rooms.items() if not local.owned},
    )
    yield "quota in use", kept._used, dict(sum(map(Counter, kept.announced.values()), Counter()))
    over = {number for numbers in kept._over.values() for number in numbers}
    ended = {number for number in kept.announced if rooms[number].cause}
    yield "ended announcements that cannot be evicted", ended - over, NONE
    for number in over - ended:
        peers = [rank.peers.find(each.node, each.epoch) for each in rank.others(rank.rooms[number])]
        is_lost = number in kept.announced and any(
            each is None or each.is_replaced for each in peers
        )
        yield "a room that is wanted can be evicted", not is_lost, False


def _of_rows(rank) -> Comparisons:
    rows, writes = rank.rows, rank.rows.in_use.values()
    yield "aux rows that do not exist", rows.in_use.keys() - range(rows.size), NONE
    yield (
        "aux rows that are lost",
        sorted([*rows.in_use, *rows._returned]),
        list(range(len(rows.in_use) + len(rows._returned))),
    )
    yield "aux rows by decode", rows._held_by, dict(Counter(each.user for each in writes))
    waiting = [
        each for queue in rows.waiting.values() for writes in queue.values() for each in writes
    ]
    yield "writes that wait for a row", rows.waiting_count, len(waiting)
    yield (
        "waiting writes of failed requests",
        [each.own for each in waiting if rank.cause_of(each.own)],
        [],
    )
    yield "starved", rank.is_starved, 0 < rows.size == sum(each.has_failed for each in writes)


def _of_receiver(rank) -> Comparisons:
    endings, rooms = rank.endings, {room.incarnation: room.local for room in rank.rooms.values()}
    yield "routes without a room", rank.routes.keys() - {own.pair for own in rooms}, NONE
    for endpoints in rank.finder._endpoints.values():
        peers = filter(None, map(rank.peers.find, endpoints, endpoints.values()))
        yield (
            "cached routes to lost peers",
            [e.name for e in peers if e.is_replaced or e.state.state == "Lost"],
            [],
        )
    yield "pages in use", rank._taken, {page for pages in rank.held.values() for page in pages}
    unknown = {own for own, each in endings.states.items() if each.state == "Unknown"}
    yield "scheduled keep-alives", set(endings.backoff.due), unknown
    yield (
        "early keep-alives of published requests",
        {own.pair for own in unknown} & rank.held.keys(),
        NONE,
    )
    yield "ended requests", set(endings.ends), endings.states.keys() - unknown
    rejected = {own for own, each in endings.states.items() if each.state in ("Rejected", "Held")}
    yield "rooms with rejected requests", set(endings.rejected), {own.room for own in rejected}
    for own, local in rooms.items():
        is_unconfirmed = local.poll in ("Success", "Retired") and any(
            e.dummy for e in rank.routes.get(own.pair, ())
        )
        yield (
            "a success owes something",
            own in endings.ends and not local.cause and not is_unconfirmed,
            False,
        )
    yield "requests wait for an aux row that is free", bool(rank.rowless and rank.aux.free), False
    yield (
        "generations",
        rank.generations is not None,
        rank.host.write_guard == "generations" and rank.host.fences,
    )
    if fence := rank.generations:
        exposed = {
            own
            for own, local in rooms.items()
            if local.lease in ("Exposed", "Draining", "Quarantined")
        }
        yield "rooms in a generation that nobody writes", fence.exposed.keys() - exposed, NONE
        overdue = {own for own in fence.exposed if rooms[own].lease == "Quarantined"}
        yield "rooms that need a fence", fence.quarantined, overdue
        old = {own for own, generation in fence.exposed.items() if generation < fence.current}
        yield (
            "rooms that keep a generation open",
            fence._live,
            {own for own in old if not rooms[own].cause},
        )


def leftovers(value, path: str, seen: set[int]) -> Iterator[str]:
    """The tables of an idle rank that are not empty, whether or not ``kept`` counts them."""
    if isinstance(value, dict | list | set | deque):
        if any(value.values()) if path.endswith("timers._due") else value:
            yield path
    elif type(value).__module__.startswith("kvpoll.statemachine") and id(value) not in seen:
        seen.add(id(value))
        for name, each in getattr(value, "__dict__", {}).items():
            yield from () if name in LASTING else leftovers(each, f"{path}.{name}", seen)
