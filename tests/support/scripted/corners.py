"""Cases for the rarer branches: unusual caches and calls, peers' names, second uses, and features
that are off.
"""

from itertools import product

from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.ranks.host import Listing
from support.scripted.cases import COUNTING, NEVER, SHAPES, Case, D, P, fault
from support.scripted.engines import FIRST_ROOM, START_S, Leg
from support.scripted.faults import cut, served
from support.scripted.instances import MOVES, TCP, listing

UNCOUNTED = COUNTING["uncounted"]
LOOKUP = {"prefill": {"dp": 2}, "load_balance": "total_requests"} | UNCOUNTED
TWO = {"decode": {"count": 2}}


def late(late_s):
    return fault("write_late", "P0", 0, 0.5, share=1.0, late_s=float(late_s))


def counted(node, name, expected, at=800):
    """The fact that a rank has reported something so many times."""
    return at, lambda cluster: cluster.rank(node).host.counts[name] == expected


def on(node, at, call):
    """A call or a fact that gets a rank."""
    return at, lambda cluster: call(cluster.rank(node))


def _caches(**groups):
    """A host whose engines have these groups, as (name, optional, layers). All pages are in the
    first.
    """

    def configured(config):
        own = enumerate(groups[config.engine])
        return config._replace(
            groups=tuple(PageGroup(name, 1000 * at, 1000, *more) for at, (name, *more) in own)
        )

    return {"configured": configured}


def caches():
    main, unnamed, draft, state = (
        ("main", False, (0,)),
        ("",),
        ("draft", True, (1,)),
        ("state", False, (2,)),
    )
    for prefill, decode, shape, reason in (
        ([main, draft], [unnamed], "pair", ""),
        ([unnamed], [main, draft], "pair", ""),
        ([main, draft], [unnamed, unnamed], "pair", ""),
        ([main, draft, state], [unnamed, unnamed], "pair", ""),
        ([main, draft], [main], "pair", ""),
        ([main], [main, draft], "pair", ""),
        ([main], [main, state], "pp", ""),
        ([main], [main, state], "pair", "prefill lacks .*'state'"),
        ([main, state], [main], "pp", "decode lacks .*'state'"),
        ([main, state], [main, ("window",)], "pair", "decode lacks .*'state'"),
        ([main, draft], [state], "pair", "decode lacks .*'main'"),
        ([main, state], [unnamed], "pair", "decode lacks .*'main'"),
        ([unnamed], [unnamed, unnamed], "pp", "prefill has 1, decode has 2"),
        ([main, draft], [("main", False, (0, 1))], "pair", "'draft' in another group"),
    ):
        ends = "layout_mismatch" if reason else "ok"
        legs, host = [P(ends, reason=reason), D(ends)], _caches(P0=prefill, D0=decode)
        yield Case(f"the groups {prefill} meet {decode}, {shape}", legs, SHAPES[shape], host=host)
    first_layer = [(0, listing(lambda node, epoch: Listing(epoch, layers=(0,))))]
    yield Case(
        "no stage has the draft",
        served(0),
        calls=first_layer,
        host=_caches(P0=[main], D0=[main, draft]),
    )
    for pages, reason in (
        (1, "has 2 pages or more, decode published 1"),
        (6, "has 4 pages, decode published 6"),
    ):
        yield Case(
            f"prefill {reason}", [P("page_count.*", reason=reason), D("page_count.*", pages=pages)]
        )
    rowless = {"configured": lambda config: config._replace(rows=0)}
    yield Case(
        "the engines have no aux rows", [*served(0, 0), *served(0)], host=rowless, breaks=["S5"]
    )


def unusual_calls():
    room = (FIRST_ROOM, 0)
    for call in ("release", "abort"):
        yield Case(
            f"decode's first call after a success is {call}", [P(), D(on_success=call), *served(1)]
        )
    for name, call in (
        ("goodbye without a drain", lambda rank: rank.say_goodbye()),
        (
            "a refusal of an admitted request",
            lambda rank: rank.decline(room, "not_served", "a reason"),
        ),
        (
            "the exit of an unknown peer",
            lambda rank: (rank.peers.closing("D0", 5), rank.peers.ended("D0", 5)),
        ),
        ("a message from another address", lambda rank: rank.peers.heard("D0", 5, "elsewhere")),
    ):
        yield Case(f"{name} has no effect", served(0, 0, 2.2, gap_s=2), calls=[on("P0", 1, call)])
    hasty = [
        on("P0", 0.1, lambda rank: (rank.drain(), rank.say_goodbye())),
        counted("P0", "Goodbye", 0, 0.15),
    ]
    for name, options, faults in (
        ("a write", {}, [late(2)]),
        ("its device", {"device_s": 0.2}, []),
    ):
        yield Case(
            f"no goodbye during {name}",
            [P(by=3, **options), D(by=3)],
            {},
            faults,
            facts=hasty,
            breaks=["R1"],
        )
    for shape in ("pair", "pp"):
        ended = [
            (
                1.5,
                lambda cluster: (
                    not any(each.peers.instances() for each in cluster.prefill[0].ranks.values())
                ),
            )
        ]
        yield Case(
            f"decode says goodbye, {shape}",
            served(0),
            SHAPES[shape] | TCP,
            [fault("drain", "D0", 1, 9)],
            facts=ended,
        )
    yield Case("the device is idle at once", [P(device_s=-1), D(device_s=-1)])
    legs = [
        leg
        for at, room in ((0.2, 0), (0.1, 2))
        for leg in (P(by=at + 0.05, room=room), D(by=at + 0.05, room=room, device_s=at))
    ]
    yield Case("a busy device does not delay an idle one", legs)


def explanations():
    taken = {"at": 1, "by": 1.2, "room": 4, "ends": "page_in_use"}
    legs = [*served(0, 0, hold_s=5), *served(0.5, 2, hold_s=5), P(**taken)]
    yield Case(
        "the holder of a page is named",
        [*legs, D(**taken, takes_held_pages=True, reason=f"room {FIRST_ROOM + 2} ")],
    )
    for named, remedy in ((None, "route by room"), (0, "the rank that it names")):
        legs = [
            P("dp_conflict", dp=1, named_dp=named, reason=remedy),
            D("dp_conflict", 1.6, named_dp=named),
        ]
        yield Case(f"a DP conflict has its remedy, {named}", legs, SHAPES["dp by room"])
    legs = [P("dp_conflict", dp=1, named_dp=0), D("dp_conflict", 1.6, named_dp=0)]
    yield Case("a named DP rank is checked where others are looked up", legs, LOOKUP)
    hangs = [on("P0", 0, lambda rank: rank.progressed())]
    legs = [P("bootstrap_timeout", 251, 220, computes_s=NEVER, reason="paused or hung")]
    yield Case("a hung scheduler is named", legs, calls=hangs)
    counts = [
        (20, lambda cluster: [setattr(each, "counts_attempts", True) for each in cluster.engines()])
    ]
    legs = [*served(0, 0), *served(21, 0, attempt=3)]
    uncounted = [on(node, 22, lambda rank: not rank.numbers.size) for node in ("P0", "D0")]
    yield Case(
        "the engines begin to count attempts", legs, UNCOUNTED, calls=counts, facts=uncounted
    )


class Batch:
    """A device event of several requests, which ends at 0.1 s. pending: the times at which it was
    queried before.
    """

    def start(self, cluster):
        self.world, self.pending = cluster.world, []

    def __call__(self):
        now = self.world.now - START_S
        self.pending += [now] * (0.05 < now < 0.1)
        return now >= 0.1

    def is_shared(self, cluster):
        return 0 < len(self.pending) == len(set(self.pending))


def batches():
    for waits, other in ((P, D), (D, P)):
        batch, aborted = Batch(), {"ends": "aborted", "room": 3, "by": 0.08, "free_by": 0.09}
        legs = [
            leg
            for room in range(3)
            for leg in (waits(room=room, device_s=1, event=batch), other(room=room))
        ]
        legs += [waits(**aborted, device_s=1, event=batch, abort_at=0.04), other(**aborted)]
        yield Case(
            f"{legs[0].engine} queries the event of a batch once",
            legs,
            calls=[(0, batch.start)],
            facts=[(1, batch.is_shared)],
        )


def lost_for_good():
    """A loss that no serial reveals. Each side waits for the other, so neither may renew its
    timeout.
    """
    for message in ("Metadata", "WriteGrant"):
        loss, topology = (
            fault("message_loss", "D0", 0, 1, message=message),
            {"transport": "unfenced"},
        )
        legs = [*served(0, 0, 125, ends=".*_timeout"), *served(130)]
        deaf = [(0, lambda cluster: setattr(cluster.world.network, "on_gap", lambda *link: None))]
        yield Case(f"{message} is lost unnoticed", legs, topology, [loss], calls=deaf)
    legs = [
        *served(0, 0, ends="transfer_.*", free_by=NEVER),
        *served(25, 2, 1.2, ends="aborted", abort_at=26, gap_s=9),
    ]
    legs += [P(at=27, by=27.2, room=4), Leg("D1", at=27, by=27.2, room=4)]
    faults = [fault("write_unsettled", "P0", 0, 1, share=1.0), fault("drain", "P0", 30, 5)]
    knows = [
        on(node, 32, lambda rank: rank.peers.confirm_quiet("P0", 0) == (rank.node == "D1"))
        for node in ("D0", "D1")
    ]
    yield Case(
        "a dropped write concerns only its own room and decode",
        legs,
        TWO | {"transport": "unfenced"},
        faults,
        facts=knows,
        most={"Leaving": 1},
        breaks=["R1"],
    )
    ended = [on("D0", 1.2, lambda rank: rank.peers.ended("P0", 0))]
    legs, crash = [P("", gap_s=9), D("prefill_.*", 1.3)], [fault("rank_crash", "P0", 1, 500)]
    yield Case(
        "the search for a successor ends",
        legs,
        TCP,
        crash,
        calls=ended,
        most={"GET": 123},
        host=MOVES,
    )


def peer_names():
    alias = (0, listing(lambda node, epoch: Listing(epoch, own_name="P0")))
    both = {"prefill": {"count": 2}}
    for first, second in (("P0", "P1"), ("P1", "P0")):
        legs = [
            leg
            for at, name in enumerate((first, second))
            for leg in (
                Leg(name, at=at, by=at + 0.2, room=at),
                D(at=at, by=at + 0.2, room=at, prefill=name),
            )
        ]
        names = [
            on("D0", at, lambda rank: sorted(rank.peers.names_of("P0")) == ["P0", "P1"])
            for at in (2, 20)
        ]
        yield Case(
            f"two addresses of one name, {first} first",
            legs,
            both,
            [fault("rank_crash", "P1", 3, 0.1)],
            calls=[alias],
            facts=names,
        )
    renamed = [
        (1, listing(lambda node, epoch: Listing(0, own_name="another"))),
        on("D0", 1, lambda rank: rank.rerouted("P0")),
    ]
    yield Case(
        "another process has the epoch and the address",
        [*served(0, 0), D("epoch_conflict", 2.1, at=2, room=2)],
        calls=renamed,
    )
    for is_fresh in (False, True):
        calls = [on("D0", 1, lambda rank: rank.peers.ended("P0", 0))]
        calls += [
            on(
                "D0",
                2.5,
                lambda rank, is_fresh=is_fresh: rank.peers.heard("P0", 0, is_fresh=is_fresh),
            )
        ]
        last = (
            D("epoch_conflict", 3.1, 3, at=2, room=2)
            if is_fresh
            else D("bootstrap_timeout", 123, 122, at=2, room=2)
        )
        yield Case(
            f"an ended prefill is heard, fresh {is_fresh}",
            [*served(0, 0), last],
            calls=calls,
            facts=[counted("D0", "probes", 1, 2.4)],
        )


def ended_peers():
    legs = [
        *served(0, 0),
        P("decode_lost", 2.3, at=2, room=2, reason="needs a new epoch"),
        D("decode_lost", 2.3, at=2.1, room=2),
    ]
    yield Case(
        "an ended decode publishes",
        legs,
        calls=[on("P0", 1, lambda rank: rank.peers.ended("D0", 0))],
    )
    for name, call in (
        ("is lost", lambda rank: rank.suspect("P0")),
        ("has ended", lambda rank: rank.peers.ended("P0", 0)),
    ):
        legs = [
            P(".*", 9, wait_s=5),
            D("prefill_.*", 1.1),
            Leg("P1", by=2.2, room=2, gap_s=2),
            D(by=2.2, room=2, prefill="P1"),
        ]
        topology, crash = (
            {"prefill": {"count": 2, "pp": 2}} | TCP,
            [fault("rank_crash", "P0", 0.9, 9)],
        )
        yield Case(f"a whole engine {name}", legs, topology, crash, calls=[on("D0", 1, call)])


def other_instances():
    for name, other in (
        ("at another address", Listing(1, "elsewhere")),
        ("that is older", Listing(-1)),
    ):
        met = [on("D0", 1, lambda rank, other=other: rank.peers.meet("P0", other))]
        yield Case(
            f"an instance {name} replaces nobody",
            served(0, 0, 2.2, gap_s=2),
            calls=met,
            host={"watch_peer": lambda *peer: None},
        )
    for route, detail in (
        ("PUT /route", ("P0", 0, 1)),
        ("DELETE /route", ("P0", 0)),
        ("DELETE /route", ("P9", 1)),
    ):
        stale = [(3, lambda cluster, asked=(route, detail): cluster.servers[0].serve(*asked))]
        yield Case(
            f"a late {route} of {detail} leaves the successor listed",
            served(4),
            {},
            [fault("rank_crash", "P0", 1, 1)],
            calls=stale,
        )
    for odd, at in product(range(4), (0, 1)):
        host = {
            "configured": lambda config, odd=odd: config._replace(
                epoch=int(config.node == f"D0/tp{odd}")
            )
        }
        legs = [P("epoch_conflict", 3, at=at, reason="the same epoch"), D("epoch_conflict", 0.2)]
        yield Case(
            f"rank {odd} of four has another epoch, {at}",
            legs,
            {"decode": {"tp": 4}},
            host=host | {"watch_peer": lambda *peer: None},
        )


def second_uses():
    for (name, counting), tp in product(COUNTING.items(), (1, 2)):
        topology, where = counting | {"decode": {"count": 2, "tp": tp}}, f"tp {tp}, {name}"
        legs = [P(at=2, by=2.3), D(by=2.3), Leg("D1", "room_in_use", 1.2, at=1)]
        yield Case(f"two decodes announce one attempt, {where}", legs, topology, breaks=["L2"])
        holder = [P("aborted", 0.3, free_by=4.1), D("aborted", abort_at=0.1)]
        legs = [
            *holder,
            D("aborted", 1.6, at=1, attempt=1, abort_at=1.5),
            *served(6, 0, 2, attempt=2),
        ]
        yield Case(
            f"a deferred retry is withdrawn, {where}",
            legs,
            topology | TCP,
            [late(3)],
            facts=[on("P0", 2, lambda rank, tp=tp: rank.kept()["early"] == tp)],
        )
        legs = [
            *holder,
            Leg("D1", "aborted", 1.6, at=1, attempt=1, abort_at=1.5),
            D(at=1.2, by=5, attempt=2),
            P(at=4, by=5, attempt=2),
        ]
        yield Case(
            f"another decode's retry stays deferred, {where}",
            legs,
            topology | TCP,
            [late(3)],
            breaks=["L2"],
        )
        legs = [*holder, *served(1, 0, 3, ends="aborted|room_in_use", attempt=1, abort_at=1.2)]
        yield Case(
            f"nothing may be deferred, {where}",
            legs,
            topology | TCP,
            [late(3)],
            limits={"prefill.backlog.EARLY_MAX": 0},
            facts=[counted("P0", "attempt_ahead", 0)],
        )


def uses_during_an_abort():
    for name, counting in COUNTING.items():
        holder = [P("aborted", 1.1, free_by=2), D("aborted", 1.1, abort_at=1, free_by=2)]
        legs = [
            *holder,
            *served(1.1, 0, 0.7, attempt=1),
            *served(1.2, 0, 0.9, attempt=2),
            *served(1.25, 2),
        ]
        yield Case(f"two retries wait in turn, {name}", legs, counting, [late(1.5)])
        legs = [*holder, P(at=1.1, by=3.3, attempt=1), Leg("D1", at=3, by=3.3, attempt=1)]
        yield Case(
            f"a drain serves a retry that waits, {name}",
            legs,
            counting | TWO,
            [late(1.5), fault("drain", "P0", 1.2, 1)],
        )
        legs = [*served(0, 0, 9.2, gap_s=9), D("never_opened", 2.7, at=0.5, room=2, wait_s=50)]
        yield Case(
            f"a drain refuses a request without memory, {name}",
            legs,
            counting,
            [fault("drain", "P0", 1, 1)],
        )
        legs = [
            D("prefill_.*|decode_.*", 45, free_by=70),
            P(at=40, by=40.5, attempt=1),
            Leg("D1", at=40.1, by=40.5, attempt=1),
        ]
        yield Case(
            f"a silent decode's announcement gives way, {name}", legs, counting | TWO, [cut(1, 60)]
        )


def uncounted_uses():
    legs = [leg for attempt in range(20) for leg in served(attempt, 0, attempt=attempt)]
    bounded = [on("P0", 21, lambda rank: len(rank.attempts.uses[FIRST_ROOM]) <= 17)]
    yield Case("twenty uses of one room", legs, UNCOUNTED, facts=bounded)
    legs = [
        *served(0, 0, ends="aborted", abort_at=0.1, gap_s=9),
        D("aborted", 400.2, at=400, attempt=1, abort_at=400),
        P("aborted", 402.2, at=401, attempt=1),
    ]
    yield Case("the abort of a retry comes after the tombstone", legs, UNCOUNTED)
    legs = [
        P(by=1.2, at=1, attempt=1),
        D("prefill has computed.*", 1.2),
        Leg("D1", "never_opened", 3.5, at=1.3, attempt=1),
    ]
    yield Case("the KV has gone to the use before", legs, UNCOUNTED | TWO, breaks=["L2"])
    legs = [
        P("aborted", abort_at=0.1),
        P("declined", 4.2, 4, at=2, attempt=1),
        D("", at=3, attempt=1, declines="declined"),
    ]
    yield Case("decode declines the retry of an orphan", legs, UNCOUNTED)
    for at in (0, 0.5):
        legs = [
            P(at=1, by=6.5, gap_s=5),
            D(by=6.5),
            D("room_in_use", at + 0.1, at=at, attempt=1),
            P("room_in_use", 4, at=2, attempt=1, dp=1),
        ]
        yield Case(f"a duplicate at {at} s waits for the holder's lookup", legs, LOOKUP)
    legs = [
        *served(0, 0, 2.4, gap_s=2),
        D("room_in_use", 1.1, at=1, attempt=1),
        *served(5, 0, attempt=2),
    ]
    yield Case("the lookup of a duplicate does not take a retry's DP rank", legs, LOOKUP)
    legs = [*served(0, 0, 2.4, gap_s=2), D("room_in_use", 1.1, at=1, attempt=1, named_dp=7)]
    yield Case(
        "the lookup of a duplicate fails",
        legs,
        LOOKUP,
        facts=[on("D0", 1.2, lambda rank: not rank.kept()["untold"])],
    )
    legs = [
        P(by=2.3),
        P(at=0.5, by=1.3, attempt=1, dp=1),
        D(at=1, by=1.3, attempt=1),
        Leg("D1", at=2, by=2.3),
    ]
    yield Case("two requests register one room before either is asked for", legs, LOOKUP | TWO)


def server_load():
    slow = [fault("bootstrap_slow", "B0", 0.2, 9, slow_s=2.0)]
    yield Case(
        "one conflict query at a time",
        [D(by=8.2), P(at=8, by=8.2)],
        SHAPES["dp by room"],
        slow,
        most={"POST": 4},
    )
    legs = [
        leg
        for room in range(12)
        for leg in (D(at=room / 15, by=1.3, room=room), P(at=room / 15 + 0.015, by=1.3, room=room))
    ]
    quick = [on("D0", 0.9, lambda rank: len(rank.finder._quick_s) == 8)]
    yield Case(
        "quick repeats are limited", legs, LOOKUP, values={"dp_query_quick_s": 0.02}, facts=quick
    )
    legs = [
        leg for room in range(4) for leg in (P(by=12.4, room=room), D(by=12.4, at=12, room=room))
    ]
    yield Case(
        "DP ranks are registered one at a time in an outage",
        legs,
        LOOKUP,
        [fault("bootstrap_error", "B0", -1, 11, share=1.0)],
        most={"POST /register": 18},
    )
    yield Case(
        "one lookup serves many requests",
        [leg for room in range(6) for leg in served(room // 3, room)],
        most={"GET": 2},
    )
    stop = [on("P0", at, lambda rank: rank.stop_loop("a bug")) for at in (1, 2)] + [
        on("P0", 9, lambda rank: rank.drain())
    ]
    left = [on("P0", 10, lambda rank: rank.registrar.state == "Left")]
    yield Case(
        "a stopped rank only unregisters",
        served(0),
        {},
        [fault("bootstrap_amnesia", "B0", 3, 1)],
        calls=stop,
        facts=left,
        breaks=["R1", "S10"],
    )


def features_off():
    """Each decision of a defect has the effect that its name says."""
    for transport in ("tcp", "nixl", "nvlink", "unfenced"):
        legs = [P("aborted", 1.1, free_by=45), D("aborted", 1.1, abort_at=1, free_by=45)]
        yield Case(
            f"without a fence pages wait for the write, {transport}",
            legs,
            {"transport": transport},
            [late(20)],
            {"refusal": "no"},
            facts=[on("D0", 19, lambda rank: rank.held)],
        )
    legs = [
        P(".*_timeout", 61, 60),
        D("admission_timeout", 61, 60, wait_s=99),
        P("bootstrap_timeout", 121, 120, room=2, computes_s=50),
    ]
    yield Case(
        "fixed timeouts are not renewed", legs, values={"deadlines": "fixed"}, most={"Keep": 0}
    )
    loss = [fault("message_loss", "P0", 0, 1, message="WriteRequest")]
    yield Case(
        "without resends a grant is asked for once",
        served(0, 0, 125, ends=".*_timeout"),
        {"transport": "unfenced"},
        loss,
        {"resend": "no"},
    )
    for at in (-0.5, 0.5):
        legs = [P(".*_timeout", 121, 120), D(".*_timeout", 126, at=5)]
        yield Case(
            f"a DP rank is registered once, {at}",
            legs,
            LOOKUP,
            [fault("bootstrap_amnesia", "B0", at, 1)],
            {"dp_registration": "once"},
            most={"POST /register": 1},
            breaks=["L2"],
        )
    legs = [P("", gap_s=50), D("prefill_.*", 6, 1), *served(25)]
    yield Case(
        "decode probes only the server",
        legs,
        TCP,
        [fault("rank_crash", "P0", 1, 20)],
        {"liveness_probe": "bootstrap_server"},
    )
    legs = [D("topology_refused", 43, 40, at=at, room=at) for at in (2, 20)]
    yield Case(
        "lookups share their attempts",
        legs,
        {},
        [fault("bootstrap_crash", "B0", 1, 100)],
        {"topology_count": "shared"},
    )


FAMILIES = (
    caches,
    unusual_calls,
    explanations,
    batches,
    lost_for_good,
    peer_names,
    ended_peers,
    other_instances,
    second_uses,
    uses_during_an_abort,
    uncounted_uses,
    server_load,
    features_off,
)
