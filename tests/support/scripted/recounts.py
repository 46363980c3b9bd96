"""Recomputes each index, counter and flag of a rank from its rooms, and finds what it has leaked."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator

from kvpoll.spec.trace import engine_of
from kvpoll.statemachine.prefill import backlog, decode_ranks
from kvpoll.statemachine.ranks import attempt_numbers

Problems = Iterator[str]

LIVE_POLLS = ("Bootstrapping", "WaitingForInput", "Transferring")

POLLS_OF_TIMEOUT = {
    "bootstrap": ("Bootstrapping",),
    "admission": ("WaitingForInput",),
    "waiting": ("WaitingForInput",),
    "transfer": ("WaitingForInput", "Transferring"),
}
"""The polls in which each timeout may run."""

LASTING = {
    # What a rank is made with, and its free lists.
    "host", "client", "config", "machine", "durations_s", "free", "_returned", "registration",
    "_quick_s",
    # Tables by peer.
    "peers", "_mappings", "_endpoints", "_topology", "_attempts", "_found", "streaks",
    # Tables by room, each with a size limit.
    "_forgotten", "deleted", "dropped", "failed", "doubtful", "recent", "older",
}  # fmt: skip
"""The attributes that need not be empty on an idle rank."""


def problems(rank) -> Problems:
    """Yield what disagrees with the rank's rooms. Call it between two of the rank's steps."""
    checks = [_room_indexes, _timeouts, _attempt_numbers, _quarantine, _peers]
    if rank.role == "sender":
        checks += [_sender_tables, _sender_rooms, _backlog, _aux_rows]
    else:
        checks += [_receiver_tables, _endings, _generations]
    for check in checks:
        yield from check(rank)


def leftovers(value, path: str, visited: set[int]) -> Iterator[str]:
    """Yield the path of each table of an idle rank that is not empty, even if ``kept`` omits it."""
    if isinstance(value, dict | list | set | deque):
        # The timers keep a table for each name of a timeout.
        has_entries = any(value.values()) if path.endswith("timers._due") else bool(value)
        if has_entries:
            yield path
    elif type(value).__module__.startswith("kvpoll.statemachine") and id(value) not in visited:
        visited.add(id(value))
        for name, attribute in getattr(value, "__dict__", {}).items():
            if name not in LASTING:
                yield from leftovers(attribute, f"{path}.{name}", visited)


def _equal(subject, held, expected) -> Problems:
    if held != expected:
        yield f"{subject}: {held}, expected {expected}"


def _never(problem, evidence) -> Problems:
    """Report a problem if its evidence is true, or is a collection that is not empty."""
    if evidence:
        yield f"{problem}: {evidence}"


# -- both roles


def _room_indexes(rank) -> Problems:
    open_rooms = {}
    owed_rooms = {}
    for number, room in rank.rooms.items():
        peers = list(rank.others(room))
        if room.local.poll != "Retired":
            _index_by_peer(open_rooms, peers, number)
        elif rank.role == "receiver" and (room.local.cause or any(peer.dummy for peer in peers)):
            _index_by_peer(owed_rooms, peers, number)
        former = rank.former.get(number, ())
        earlier_attempts = {
            other.incarnation.attempt
            for other in former
            if other.local.poll != "Absent" and other.incarnation.attempt < room.incarnation.attempt
        }
        yield from _equal("earlier attempts", len(former), len(earlier_attempts))
    yield from _equal("open rooms by peer", rank.open_rooms, open_rooms)
    yield from _equal("owed rooms by peer", rank.owed_rooms, owed_rooms)


def _index_by_peer(index, peers, number):
    for peer in peers:
        index.setdefault(peer.node, {}).setdefault(peer.epoch, {})[number] = None


def _timeouts(rank) -> Problems:
    """A live request has exactly one timeout, which suits its poll."""
    for pair, entry in rank.entries.items():
        poll = rank.poll(entry)
        if poll not in LIVE_POLLS:
            continue
        running = [name for name in POLLS_OF_TIMEOUT if rank.timers.due_s(pair, name) is not None]
        if len(running) != 1 or poll not in POLLS_OF_TIMEOUT[running[0]]:
            yield f"timeouts {running} in {poll}, expected one that suits it"
    yield from _never("overdue timers", rank.timers.overdue())


def _attempt_numbers(rank) -> Problems:
    listed = {entry for entries in rank.parked.values() for entry in entries}
    parked = {entry for entry in rank.entries.values() if entry.is_parked}
    yield from _equal("waiting retries", listed, parked)
    numbers = rank.numbers
    yield from _never(
        "expiring numbers that are not counted", numbers._ended.keys() - numbers._last
    )
    if rank.role == "sender":
        yield from _never("prefill keeps numbers without rooms", numbers._ended)
    is_over_limit = len(numbers._forgotten) > attempt_numbers.FORGOTTEN_MAX
    yield from _never("too many deleted rooms are remembered", is_over_limit)


def _quarantine(rank) -> Problems:
    pages_by_room = {}
    pages_by_peer = Counter()
    overdue = set()
    for number, room in rank.rooms.items():
        held = rank.held.get(room.incarnation.pair)
        if not held or room.local.lease not in ("Draining", "Quarantined"):
            continue
        pages_by_room[number] = len(held)
        if room.local.lease == "Quarantined":
            overdue.add(number)
        for engine_instance in {(engine_of(peer.node), peer.epoch) for peer in rank.others(room)}:
            pages_by_peer[engine_instance] += len(held)

    kept = rank.quarantine
    if not pages_by_room:
        yield from _equal("quarantine", kept, None)
        yield from _never("starved without a quarantine", rank.is_starved)
        return
    counted = kept and (kept.rooms, kept.pages, set(kept.overdue), kept.by_peer)
    expected = (pages_by_room, sum(pages_by_room.values()), overdue, dict(pages_by_peer))
    yield from _equal("quarantine", counted, expected)


def _peers(rank) -> Problems:
    peers = rank.peers
    watched = {peer for instances in peers.watched.values() for peer in instances.values()}
    yield from _equal("peers that get heartbeats", rank.host.watched, watched)
    yield from _equal("instances of all peers", set(peers.instances()), watched)
    yield from _never("watched peers that have ended", [p.name for p in watched if p.has_ended])
    unreplaced = [peer.name for peer in peers._former.values() if not peer.is_replaced]
    yield from _never("former peers that may come back", unreplaced)
    for name, instances in peers.watched.items():
        yield from _never(f"{name} is listed without an instance", not instances)
        yield from _equal(f"instances of {name}", peers.instances(name), tuple(instances.values()))
        for peer in instances.values():
            listed_times = peers.names_of(peer.own_name).count(name)
            yield from _equal(f"names of {peer.own_name}", listed_times, 1)
    own_aliases = [own for own, names in peers._aliases.items() if names == (own,)]
    yield from _never("needless aliases", own_aliases)


# -- prefill


def _states_by_pair(rank):
    return {room.incarnation.pair: room.local for room in rank.rooms.values()}


def _sender_tables(rank) -> Problems:
    """No table has an entry that no room needs."""
    states = _states_by_pair(rank)
    decodes = rank.decodes
    with_decode = {*decodes.destinations, *decodes.askers}
    yield from _never("decode ranks without a room", {*with_decode, *decodes.waiters} - set(states))
    attempts = rank.attempts
    with_attempts = {*attempts.uses, *attempts.noted_s, *attempts.rejected}
    yield from _never("attempts without a room", with_attempts - set(rank.rooms))
    if attempt_numbers.FORGOTTEN_MAX > 1:
        unremembered = attempts.deleted.keys() - rank.numbers._forgotten
        yield from _never("uses of rooms that are not remembered", unremembered)
    sought = {
        pair for pair, state in states.items() if state.poll == "Bootstrapping" or state.cause
    }
    registered = {own.pair for own in rank.registrar.accepted}
    yield from _never("DP ranks that nobody can ask for", registered - sought)
    listed_failures = {own.pair for own in rank.endings.states}
    yield from _never("listed failures that decode knows of", listed_failures & with_decode)


def _sender_rooms(rank) -> Problems:
    states = _states_by_pair(rank)
    working = set()
    for pair, state in states.items():
        room, _ = pair
        is_computing = pair in rank.entries and rank.entries[pair].is_computing
        is_transferring = state.poll in POLLS_OF_TIMEOUT["transfer"]
        if is_transferring or (is_computing and state.poll == "Bootstrapping"):
            working.add(room)
        if state.poll == "Retired" or (state.poll == "Announced" and state.cause):
            for destination in rank.decodes.destinations.get(pair, {}).values():
                is_long = len(destination.pages) > decode_ranks.SHED_PAGES
                yield from _never("an ended room keeps a long page list", is_long)
    yield from _equal("rooms that the engine works on", rank.inbox.working, working)
    has_posted = any(state.outstanding for state in states.values())
    has_unsent = any(entry.unsent for entry in rank.entries.values())
    yield from _never("quiet during a write", rank.is_quiet and (has_posted or has_unsent))


def _backlog(rank) -> Problems:
    kept = rank.inbox.backlog
    deferred = sum(map(len, kept.early.values()))
    yield from _equal("deferred messages", kept.early_count, min(backlog.EARLY_MAX, deferred))
    unowned = {number for number, room in rank.rooms.items() if not room.local.owned}
    yield from _equal("announced rooms", set(kept.announced), unowned)
    quota = sum(map(Counter, kept.announced.values()), Counter())
    yield from _equal("quota in use", kept._used, dict(quota))

    evictable = {number for numbers in kept._over.values() for number in numbers}
    ended = {number for number in kept.announced if rank.rooms[number].local.cause}
    yield from _never("ended announcements that cannot be evicted", ended - evictable)
    for number in evictable - ended:
        announcers = rank.others(rank.rooms[number])
        peers = [rank.peers.find(announcer.node, announcer.epoch) for announcer in announcers]
        has_lost_announcer = any(peer is None or peer.is_replaced for peer in peers)
        is_wanted = number not in kept.announced or not has_lost_announcer
        yield from _never("a room that is wanted can be evicted", is_wanted)


def _aux_rows(rank) -> Problems:
    rows = rank.rows
    writes = rows.in_use.values()
    yield from _never("aux rows that do not exist", rows.in_use.keys() - range(rows.size))
    handed_out = sorted([*rows.in_use, *rows._returned])
    yield from _equal("aux rows that are lost", handed_out, list(range(len(handed_out))))
    by_decode = Counter(write.user for write in writes)
    yield from _equal("aux rows by decode", rows._held_by, dict(by_decode))
    waiting = []
    for queue in rows.waiting.values():
        for writes_of_room in queue.values():
            waiting += writes_of_room
    yield from _equal("writes that wait for a row", rows.waiting_count, len(waiting))
    of_failed = [write.own for write in waiting if rank.cause_of(write.own)]
    yield from _never("waiting writes of failed requests", of_failed)
    failed = [write for write in writes if write.has_failed]
    yield from _equal("starved", rank.is_starved, rows.size > 0 and len(failed) == rows.size)


# -- decode


def _states_by_incarnation(rank):
    return {room.incarnation: room.local for room in rank.rooms.values()}


def _receiver_tables(rank) -> Problems:
    yield from _never("routes without a room", rank.routes.keys() - _states_by_pair(rank).keys())
    for epochs in rank.finder._endpoints.values():
        peers = filter(None, (rank.peers.find(node, epoch) for node, epoch in epochs.items()))
        lost = [peer.name for peer in peers if peer.is_replaced or peer.state.state == "Lost"]
        yield from _never("cached routes to lost peers", lost)
    held = {page for pages in rank.held.values() for page in pages}
    yield from _equal("pages in use", rank._taken, held)
    yield from _never("requests wait for an aux row that is free", rank.aux.free and rank.rowless)


def _endings(rank) -> Problems:
    endings = rank.endings
    unknown = {own for own, ending in endings.states.items() if ending.state == "Unknown"}
    yield from _equal("scheduled keep-alives", set(endings.backoff.due), unknown)
    published = {own.pair for own in unknown} & rank.held.keys()
    yield from _never("early keep-alives of published requests", published)
    yield from _equal("ended requests", set(endings.ends), endings.states.keys() - unknown)
    rejected = {
        own.room for own, ending in endings.states.items() if ending.state in ("Rejected", "Held")
    }
    yield from _equal("rooms with rejected requests", set(endings.rejected), rejected)
    for own, state in _states_by_incarnation(rank).items():
        if own in endings.ends and not state.cause:
            # Only a prefill rank that writes nothing may still need to learn of a success.
            has_dummy = any(route.dummy for route in rank.routes.get(own.pair, ()))
            may_owe = has_dummy and state.poll in ("Success", "Retired")
            yield from _never("a success owes something", not may_owe)


def _generations(rank) -> Problems:
    fence = rank.generations
    needs_generations = rank.host.write_guard == "generations" and rank.host.fences
    yield from _equal("generations", fence is not None, needs_generations)
    if not fence:
        return
    states = _states_by_incarnation(rank)
    writable = ("Exposed", "Draining", "Quarantined")
    exposed = {own for own, state in states.items() if state.lease in writable}
    yield from _never("rooms in a generation that nobody writes", fence.exposed.keys() - exposed)
    overdue = {own for own in fence.exposed if states[own].lease == "Quarantined"}
    yield from _equal("rooms that need a fence", fence.quarantined, overdue)
    in_old = {own for own, generation in fence.exposed.items() if generation < fence.current}
    live = {own for own in fence.exposed if not states[own].cause}
    may_wait = live if fence.oldest < fence.current else set()
    yield from _never("rooms keep a generation open in vain", fence.switching.keys() - may_wait)
    yield from _never("a fence would cut off live rooms", (live & in_old) - fence.switching.keys())
