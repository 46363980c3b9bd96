"""Cases that state how often a rank sends something, and how long it keeps a room, a route or a
peer.
"""

from itertools import product

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import Abort, WriteRequest
from support.scripted.cases import COUNTING, NEVER, SHAPES, Case, D, P, fault
from support.scripted.corners import LOOKUP, TWO, UNCOUNTED, counted, late, on
from support.scripted.engines import FIRST_ROOM, Leg
from support.scripted.faults import cut, served, serves
from support.scripted.instances import MOVES, TCP
from support.scripted.rivals import announcers, early_rivals, rival_replicas, rivals, wrong_partners

GET, QUERY, REGISTER = "GET /route", "POST /query_dp_ranks", "POST /register_dp_rank"
ROOM = (FIRST_ROOM, 0)
UNWATCHED = {"watch_peer": lambda *peer: None}


def kept_until(t):
    """The facts that decode deletes the first room within a second of this time."""
    return [
        on("D0", t - 1, lambda rank: FIRST_ROOM in rank.rooms),
        on("D0", t + 1, lambda rank: FIRST_ROOM not in rank.rooms),
    ]


ABORTED_EARLY = D("aborted", 2.1, at=1.5, abort_at=2)
ABORTED_LEGS = [P(".*", 130, gap_s=99), D("aborted", 2.1, abort_at=2)]
OUTAGE = [fault("bootstrap_crash", "B0", 1, 500)]
WITHOUT_L2 = {"breaks": ["L2"]}


def tombstones():
    """Decode keeps a room for 20 s; for 120 s while prefill may hold the request; for 280 s while
    it may yet come.
    """
    one_stage = [fault("partition", "P0/pp0", 1, 500, peer="D0")]
    for name, until, legs, topology, faults in (
        ("an abort that is answered", 22, ABORTED_LEGS, SHAPES["pp"], []),
        (
            "an abort that one stage does not answer",
            122,
            ABORTED_LEGS,
            SHAPES["pp"] | TCP,
            one_stage,
        ),
        (
            "a failure that prefill has reported",
            22,
            [P("aborted", 2.1, abort_at=2, gap_s=9), D("aborted", 2.1, free_by=3)],
            TCP,
            [fault("message_loss", "P0", 1, 2, message="AbortAck"), cut(2.5, 99)],
        ),
        ("a success with a dummy rank", 20, served(0, 0), SHAPES["mla"], []),
        ("a success with a silent dummy rank", 120, served(0, 0), SHAPES["mla"], [cut(1, 500)]),
        ("a lookup of the topology", 122, [ABORTED_EARLY], {}, OUTAGE),
        (
            "a lookup of an endpoint",
            122,
            [P(room=1, dp=1), D(room=1), ABORTED_EARLY],
            SHAPES["dp by room"],
            OUTAGE,
        ),
        ("a lookup of a DP rank", 282, [ABORTED_EARLY], LOOKUP, []),
        ("a lookup that cannot succeed", 20, [D("dp_conflict", named_dp=5)], LOOKUP, []),
    ):
        yield Case(
            f"the tombstone of {name}",
            legs,
            topology,
            faults,
            {"dp_query_retry_s": 2},
            facts=kept_until(until),
            sends=[("D0", GET, until + 1, 400, 0)],
            **WITHOUT_L2,
        )


def late_aborts():
    for cause, until in (("client_left", 122), ("engine_crashed", 22)):
        calls, asked = (
            [on("D0", 2, lambda rank, cause=cause: rank.abort(ROOM, cause))],
            [("D0", GET, 3, 13, 10 * (until > 22))],
        )
        yield Case(
            f"a lookup after {cause}",
            [D(cause, 2.1, at=1.5)],
            {},
            OUTAGE,
            calls=calls,
            facts=kept_until(until),
            sends=asked,
        )
        legs = [P(".*", 40, gap_s=99), D(cause, 2.1)]
        yield Case(
            f"a silent prefill after {cause}",
            legs,
            TCP,
            [cut(1, 500)],
            calls=calls,
            facts=kept_until(until),
        )
    yield Case(
        "no late lookup if that is turned off",
        [ABORTED_EARLY],
        {},
        OUTAGE,
        {"late_search": "no"},
        facts=kept_until(22),
        sends=[("D0", GET, 3, 99, 0)],
    )
    yield Case(
        "an answered abort is not repeated",
        ABORTED_LEGS,
        {},
        [cut(3, 5)],
        sends=[("D0", "Abort", 0, 99, 1)],
    )


def deleted_rooms():
    """A rank remembers a deleted room only if something about it may still come, or its number was
    counted up.
    """
    failure, retry = served(0, 0, ends="aborted", abort_at=0.1, gap_s=9), served(1, 0, attempt=1)
    for name, legs, topology, faults, upcoming in (
        ("a success", served(0, 0), UNCOUNTED, [], 0),
        ("a failure", failure, UNCOUNTED, [], 1),
        ("two uses", [*served(0, 0), *retry], UNCOUNTED, [], 2),
        ("a numbered retry", retry, {}, [], 0),
        (
            "a numbered retry of a deleted failure",
            [*failure, *served(200, 0, attempt=1)],
            {},
            [],
            2,
        ),
        ("a success with a silent peer", served(0, 0), UNCOUNTED, [cut(15, 10), cut(145, 10)], 1),
    ):
        facts = [
            on(node, 800, lambda rank, n=upcoming: rank.upcoming(FIRST_ROOM) == n)
            for node in ("P0", "D0")
        ]
        yield Case(f"the next attempt long after {name}", legs, topology, faults, facts=facts)
    legs = [*served(0, 0), *served(290, 0, 30.2, attempt=1, gap_s=30)]
    facts = [
        on("D0", 280, lambda rank: rank.upcoming(FIRST_ROOM) == 1),
        on("D0", 319, lambda rank: rank.numbers.size),
    ]
    yield Case("decode counts on while prefill may remember", legs, UNCOUNTED, facts=facts)

    def abort_again(cluster):
        cluster.hand(
            "P0", next(message for _, _, message in cluster.messages if isinstance(message, Abort))
        )

    gone = [on("P0", 201, lambda rank: not rank.rooms)]
    for name, counting in COUNTING.items():
        yield Case(
            f"a repeated abort brings no room back, {name}",
            failure,
            counting,
            calls=[(200, abort_again)],
            facts=gone,
            sends=[("P0", "AbortAck", 199, 201, 1)],
        )
    legs = [P("aborted", abort_at=0.1), D("aborted", 200.2, at=200, abort_at=200)]
    yield Case("an orphan's late abort brings no room back", legs, UNCOUNTED, facts=gone)


def keep_alives():
    """Until prefill answers, each waits as long as the request has. After that there is one every
    10 s.
    """
    yield Case(
        "keep-alives back off",
        [D("aborted", 9.1, wait_s=50, abort_at=9)],
        sends=[("D0", "KeepAlive", 0, 9, 5)],
    )
    legs = [P(by=25.2), D(by=25.2, wait_s=25), *served(8, 2, 4.2, gap_s=4)]
    yield Case(
        "an answer ends the early keep-alives, and a young request has none",
        legs,
        sends=[("D0", "KeepAlive", 0, 30, 3)],
    )
    legs = [D(by=5.2, wait_s=5), P(at=4.5, by=5.2), *served(0.1)]
    yield Case(
        "one request's end cancels no other's keep-alive",
        legs,
        sends=[("D0", "KeepAlive", 0, 1.2, 2)],
    )
    for shape, node, count in (("pair", "P0", 1), ("mla", "P0/tp1", 0)):
        legs = [P("aborted", 3.1, abort_at=3, gap_s=9), D("aborted", 3.1, wait_s=2)]
        yield Case(
            f"a former waiter gets no extra status, {shape}",
            legs,
            SHAPES[shape],
            sends=[(node, "Status", 0, 9, count)],
        )
    legs = [P("aborted", abort_at=0.1), D("aborted", 1.2, at=1)]
    yield Case(
        "a failed dummy rank answers no metadata",
        legs,
        SHAPES["mla"],
        sends=[("P0/tp1", "Status", 0, 9, 0)],
    )
    for shape in ("pair", "groups"):
        deaf = [
            (
                0,
                lambda cluster: setattr(
                    cluster.rank("P0").inbox, "receive_keep_alive", lambda message: None
                ),
            )
        ]
        legs = served(0, 0, 30.3, gap_s=15, pages=6)
        yield Case(
            f"each completed chunk renews once, {shape}",
            legs,
            SHAPES[shape],
            calls=deaf,
            facts=[counted("P0", "deadline_renewed", 2)],
        )
    loss = [fault("message_loss", "D0/tp1", 0, 1, message="WriteGrant")]
    topology, unwritten = (
        SHAPES["tp 1 to 2"] | {"transport": "unfenced"},
        [on("P0", 1, lambda rank: not rank.held)],
    )
    yield Case(
        "only a missing grant is asked for again",
        served(0, 0, 2.5),
        topology,
        loss,
        facts=unwritten,
        sends=[("D0/tp0", "WriteGrant", 0, 9, 1)],
    )


def registrations():
    """A DP rank is registered again every 4 s until decode has found the request."""
    for name, legs, topology, count in (
        ("that nobody asks for", [P(by=14.3), D(at=14, by=14.3)], LOOKUP, 4),
        (
            "that is young",
            [P(by=5.3), D(at=5, by=5.3), P(at=3, by=5.3, room=2), D(at=5, by=5.3, room=2)],
            LOOKUP,
            3,
        ),
        ("whose decode waits for memory", [P(by=14.3), D(by=14.3, wait_s=14)], LOOKUP, 1),
        ("that has failed", [P("aborted", abort_at=0.1), D("aborted", 16, at=14)], LOOKUP, 1),
    ):
        yield Case(
            f"the DP rank of a request {name}",
            legs,
            topology,
            sends=[("P0/dp0", REGISTER, 0, 99, count)],
        )
    errors = [fault("bootstrap_error", "B0", -1, 9, share=1.0)]
    yield Case(
        "a served request is not registered any more",
        served(0, 2, named_dp=0, within_s=9),
        LOOKUP,
        errors,
        sends=[("P0/dp0", REGISTER, 9.5, 99, 0)],
    )
    legs = [leg for room in range(3) for leg in (P(by=9.3, room=room), D(at=9, by=9.3, room=room))]
    yield Case(
        "a server that answers again gets the backlog at once",
        legs,
        LOOKUP,
        errors,
        sends=[("P0/dp0", REGISTER, 0.5, 7.5, 7), ("P0/dp0", REGISTER, 7.5, 8.5, 3)],
    )
    legs = [
        P(by=2.3),
        P(at=0.5, by=3.3, attempt=1, dp=1),
        D(at=2, by=2.3),
        D(at=3, by=3.3, attempt=1),
    ]
    yield Case("numbered attempts have an entry each", legs, LOOKUP | COUNTING["counted"])
    faults = [
        fault("bootstrap_amnesia", "B0", 0, 0.1),
        fault("bootstrap_error", "B0", 0, 99, share=1.0),
    ]
    yield Case(
        "five quick registrations, then one every 30 s",
        served(140),
        {},
        faults,
        sends=[("P0", "PUT /route", 0, 40, 5), ("P0", "PUT /route", 40, 90, 2)],
        facts=serves("P0", (50, False)),
    )
    yield Case(
        "only refusals shorten a lookup",
        served(0, 0, 9),
        {},
        errors,
        {"topology_refused_attempts": 2},
    )


def conflict_checks():
    by_room = SHAPES["dp by room"]
    legs = [D(by=2.4), P(at=2.2, by=2.4), D(at=2.3, by=2.9, room=2), P(at=2.7, by=2.9, room=2)]
    errors = [fault("bootstrap_error", "B0", 1.2, 0.5, share=1.0)]
    yield Case(
        "only a room that has waited is checked for a conflict",
        legs,
        by_room,
        errors,
        sends=[("P0/dp0", QUERY, 0.9, 9, 3)],
    )
    legs = [P(at=1.2, by=9.3), D(by=9.3, wait_s=9)]
    yield Case(
        "an admitted request is not checked for a conflict",
        legs,
        by_room,
        sends=[("P0/dp0", QUERY, 1.2, 99, 0)],
    )
    legs = [
        *served(0, 0),
        P("dp_conflict", 2.1, at=2, attempt=1, dp=1),
        D("dp_conflict", 3.6, at=2, attempt=1, wait_s=50),
    ]
    yield Case("a tombstone does not hide the conflict of a retry", legs, by_room)
    legs = [P("dp_conflict", dp=1), D(".*", 131, 120)]
    yield Case(
        "no conflict is relayed if late searches are off",
        legs,
        by_room,
        values={"late_search": "no"},
        most={"POST": 0},
        breaks=["L2"],
    )


def routes():
    """Topology and endpoint are looked up again exactly if the route may lead to a predecessor."""
    hidden = {"values": {"announced_timeout_s": 50}}
    for name, legs, more, lookups in (
        ("an abort of prefill", [P("aborted", 1.1, abort_at=1, gap_s=9), D("aborted", 1.1)], {}, 0),
        ("an admission timeout", [D("admission_timeout", 61, wait_s=NEVER)], {}, 0),
        ("a waiting timeout", [D("waiting_timeout", 121)], {}, 2),
        ("a request that prefill never got", [D("never_opened", 51)], hidden, 2),
        ("a lost prefill", served(0, 0), {"faults": [cut(1, 60)]}, 2),
        (
            "another instance",
            served(0, 0),
            {
                "calls": [on("D0", 1, lambda rank: rank.peers.meet("P0", Listing(1, "there")))],
                "host": UNWATCHED,
            },
            2,
        ),
    ):
        yield Case(
            f"the route after {name}",
            [*legs, *served(200)],
            sends=[("D0", GET, 199, 201, lookups)],
            **more,
        )
    forgotten = [
        on(node, t, lambda rank, t=t: bool(rank.peers.instances()) == (t < 30))
        for node, t in product(("P0", "D0"), (25, 40))
    ]
    yield Case(
        "a lost peer without rooms gets no heartbeats",
        served(0),
        {},
        [cut(1, 60)],
        facts=forgotten,
        sends=[("D0", GET, 1, 99, 0)],
    )


def exits():
    legs = [*served(0, 0, 6.2, gap_s=6), P(room=2, by=3.2, gap_s=3), Leg("D1", room=2, by=3.2)]
    notices = [
        ("P0", "Leaving", 1, 1.1, 2),
        ("P0", "Goodbye", 1, 3, 0),
        ("P0", "Goodbye", 3, 3.2, 1),
    ]
    yield Case(
        "each decode gets its goodbye with its last request",
        legs,
        TWO,
        [fault("drain", "P0", 1, 1)],
        sends=notices,
    )
    for name, kind, options, exit_s in (
        ("waits for a first", "bootstrap_slow", {"slow_s": 1.0}, 2),
        ("skips a repeated", "bootstrap_error", {"share": 1.0}, 0.3),
    ):
        drain = [on("D0", 0.3, lambda rank: rank.drain())]
        facts = [
            on("D0", exit_s + lag, lambda rank, lag=lag: rank.is_drained == (lag > 0))
            for lag in (-0.1, 0.1)
        ]
        yield Case(
            f"a drain {name} lookup",
            [D("aborted", abort_at=0.1)],
            {},
            [fault(kind, "B0", -1, 9, **options)],
            calls=drain,
            facts=facts,
            breaks=["R1"],
        )
    stuck, drain = (
        [P("aborted", 1.1, free_by=45), D("aborted", 1.1, abort_at=1, free_by=22)],
        [fault("drain", "D0", 2, 1)],
    )
    yield Case(
        "a drain waits for quarantined pages",
        stuck,
        {},
        [late(20), *drain],
        facts=[on("D0", 15, lambda rank: not rank.is_drained)],
    )
    for retry_s, until in ((0, 6), (0.2, 1.5)):
        calls = [on("P0", until, lambda rank: rank.peers.ended("D0", 0))]
        faults = [fault("write_unsettled", "P0", 0, 1, share=1.0), fault("rank_crash", "D0", 1, 50)]
        legs = [P("transfer_.*", free_by=until + 0.1), D("transfer_.*", free_by=NEVER)]
        yield Case(
            f"decode's exit settles a failed write, {retry_s}",
            legs,
            {},
            faults,
            {"heartbeat_retry_s": retry_s},
            calls=calls,
        )


def moved_prefills():
    for transport, down_s in product(("tcp", "shm"), (0.1, 9)):
        legs = [
            *served(0, 0),
            D("prefill_.*", 5.5, at=1.05, room=2, free_by=down_s + 6),
            P("prefill_.*", down_s + 6, at=down_s + 1.1, room=2, computes_s=0),
        ]
        crash = [fault("rank_crash", "P0", 1, down_s)]
        yield Case(
            f"missed heartbeats lead to a moved successor, {transport}, {down_s}",
            legs,
            {"transport": transport},
            crash,
            host=MOVES,
            sends=[("D0", GET, down_s + 6, 99, 0)],
        )
    ended, crash = (
        [on("D0", 1.2, lambda rank: rank.peers.ended("P0", 0))],
        [fault("rank_crash", "P0", 1, 50)],
    )
    yield Case(
        "nobody looks for the successor of a success",
        served(0, 0),
        SHAPES["mla"] | TCP,
        crash,
        calls=ended,
        sends=[("D0", GET, 1.2, 99, 0)],
    )
    legs = [P("", gap_s=9), D("prefill_.*", 1.3)]
    yield Case(
        "one query a second looks for the successors of an engine",
        legs,
        SHAPES["pp"] | TCP,
        crash,
        calls=ended,
        sends=[("D0", GET, 2, 12, 10)],
    )
    faults = [
        fault("write_late", "P0", 0, 0.5, share=1.0, late_s=10.0),
        fault("stale_resume", "P0", 1, 20),
    ]
    yield Case(
        "a successor gets no repeated aborts",
        [P(""), D("prefill_.*", 3.1, free_by=24)],
        {},
        faults,
        sends=[("D0", "Abort", 4, 99, 0), ("D0", GET, 4, 99, 0)],
    )


def odd_moments():
    hangs, legs = (
        [on("P0", 0, lambda rank: rank.progressed())],
        [P("aborted", abort_at=0.1), D("aborted", 126, at=125, wait_s=50)],
    )
    yield Case("a hung prefill still reports a failure", legs, calls=hangs)
    ended, crash = (
        [on("D0", 1.2, lambda rank: rank.peers.ended("P0", 0))],
        [fault("rank_crash", "P0", 1, 3)],
    )
    yield Case(
        "a successor is told once and again for the gap in its serials",
        [P("", gap_s=9), D("prefill_.*", 1.3)],
        TCP,
        crash,
        calls=ended,
        host=MOVES,
        sends=[("D0", "Abort", 2, 99, 2)],
    )
    drain, empty = (
        [on("P0", 0, lambda rank: rank.drain())],
        [on("P0", 2, lambda rank: not any(rank.kept().values()))],
    )
    yield Case(
        "a drain keeps nothing of a rejected request",
        [P("endpoint_draining", 1.1, at=1)],
        UNCOUNTED,
        calls=drain,
        facts=empty,
        breaks=["R1"],
    )
    own = Incarnation(*ROOM, 0)
    asks = [on("D0", 1, lambda rank: rank.receive(WriteRequest(own, "P0", own)))]
    yield Case(
        "no grant before the pages are published",
        [P(by=2.2), D(by=2.2, wait_s=2)],
        calls=asks,
        most={"WriteGrant": 0},
    )
    evicts = [
        on(
            "P0",
            1,
            lambda rank: (
                rank.drain(),
                rank.deliver("RoomEvicted", own._replace(room=FIRST_ROOM + 2)),
            ),
        )
    ]
    legs = [D("never_opened", 1.1), D("aborted", room=2, at=0.05, abort_at=0.1)]
    yield Case(
        "a room is evicted between two slices of a drain",
        legs,
        calls=evicts,
        limits={"ranks.timers.SLICE": 1},
        breaks=["R1"],
    )


FAMILIES = (
    odd_moments,
    early_rivals,
    tombstones,
    late_aborts,
    deleted_rooms,
    keep_alives,
    registrations,
    conflict_checks,
    routes,
    exits,
    moved_prefills,
    rivals,
    rival_replicas,
    announcers,
    wrong_partners,
)
