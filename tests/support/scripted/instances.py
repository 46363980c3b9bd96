"""Cases about process instances and size limits: successors, stopped loops, odd listings, and full
tables.
"""

from itertools import product

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import MISMATCH
from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.ranks.host import Listing
from support.scripted.cases import COUNTING, NEVER, SHAPES, Case, D, P, fault
from support.scripted.engines import FIRST_ROOM, Leg
from support.scripted.faults import cut, served, serves

TCP = {"transport": "tcp"}
MOVES = {"keeps_address": lambda engine: False}


def answering(change):
    """A call after which the answers to "GET /route" pass through
    ``change(rank or None, status, body)``.
    """

    def install(cluster):
        request = cluster.request

        def changed(node, engine, route, detail, repeat, reply):
            answer = (
                (lambda *given: reply(*change(detail, *given))) if route == "GET /route" else reply
            )
            request(node, engine, route, detail, repeat, answer)

        cluster.request = changed

    return install


def listing(make):
    """A call after which the server lists ``make(rank, epoch)``."""
    return answering(
        lambda node, status, body: (
            status,
            {node: make(node, body[node])} if node and status == 200 else body,
        )
    )


def successors():
    for (name, counting), shape, down_s in product(COUNTING.items(), ("pair", "pp"), (0.5, 10, 50)):
        topology, where = SHAPES[shape] | counting | TCP, f"{down_s} s, {shape}, {name}"
        legs = [*served(0, 0), D("prefill_.*", 5.5, at=1.1, room=2)]
        legs += [
            P("prefill_.*", down_s + 5.5, at=down_s + 1.1, room=2, computes_s=0),
            *served(down_s + 6, 4),
        ]
        restart = [fault("rank_crash", "P0", 1, down_s)]
        yield Case(
            f"a successor learns of a failure after {where}",
            legs,
            topology,
            restart,
            most={"Abort": 3 if shape == "pair" else 5},
            silent_from=down_s + 7,
        )
        exits = [(1.2, lambda cluster: cluster.rank("D0").peers.ended("P0", 0))]
        legs = [*legs[:2], D("prefill_.*", 1.3, at=1.1, room=2), *legs[3:]]
        yield Case(
            f"a successor at a new address is found after {where}",
            legs,
            topology,
            restart,
            calls=exits,
            host=MOVES,
            silent_from=down_s + 7,
            most={"GET": down_s + 9},
        )
    for name, counting in COUNTING.items():
        closing = [(1.01, lambda cluster: cluster.rank("D0").peers.closing("P0", 0))]
        yield Case(
            f"an exit that was observed drops the route, {name}",
            [*served(0, 0), *served(1.2)],
            counting,
            [fault("rank_crash", "P0", 1, 0.1)],
            calls=closing,
        )
        for down_s, engine in product((0.1, 9), ("D0", "D1")):
            legs = [
                D(""),
                P(at=down_s + 5, by=down_s + 5.5, attempt=1),
                Leg(engine, at=down_s + 5.2, by=down_s + 5.5, attempt=1),
            ]
            yield Case(
                f"a dead decode's announcement gives way to {engine}, {down_s}, {name}",
                legs,
                counting | TCP | {"decode": {"count": 2}},
                [fault("rank_crash", "D0", 1, down_s)],
            )
    for transport, engine in product(("tcp", "nixl"), ("P0", "D0")):
        other = "D0" if engine == "P0" else "P0"
        knows = [
            (1.5, lambda cluster, a=other, b=engine: cluster.rank(a).peers.confirm_quiet(b, 0))
        ]
        yield Case(
            f"the peer of a drained {engine} knows its end, {transport}",
            served(0),
            {"transport": transport},
            [fault("drain", engine, 1, 9)],
            facts=knows,
        )


def late_writes_of_predecessors():
    for transport, free_by in (("shm", 24), ("tcp", 3.3), ("nixl", 9), ("nvlink", 9)):
        faults = [
            fault("write_late", "P0", 0, 0.5, share=1.0, late_s=10.0),
            fault("stale_resume", "P0", 1, 20),
        ]
        yield Case(
            f"a replaced prefill writes on, {transport}",
            [P(""), D("prefill_.*", 3.1, free_by=free_by), *served(10, hold_s=20)],
            {"transport": transport},
            faults,
        )


def sudden_stops():
    """An engine dies, or only its loop does, in the middle of each kind of work. It must then do
    nothing more.
    """
    anyhow = {"ends": ".*", "by": 300, "free_by": NEVER}
    legs = [
        P(**anyhow, at=0.3),
        D(**anyhow, device_s=0.02),
        P(**anyhow, room=2),
        D(**anyhow, room=4),
    ]
    legs += [
        D(**anyhow, room=6, wait_s=9),
        P(**anyhow, room=6, abort_at=0.5),
        P(**anyhow, room=8, dp=1),
        D(**anyhow, room=8),
    ]
    times = (0.001, 0.008, 0.014, 0.03, 0.31, 0.44, 0.503, 1.05, 4.002)
    for shape, engine, at in product(("dp by room", "dp by lookup"), ("P0", "D0"), times):
        topology = SHAPES[shape] | {"transport": "nixl", "counts_attempts": False}
        yield Case(
            f"{engine} dies at {at} s, {shape}",
            [leg for leg in legs if leg.at < at],
            topology,
            [fault("rank_crash", engine, at, 30)],
        )
    for node in ("P0", "D0"):
        stop = [(1, lambda cluster, node=node: cluster.rank(node).stop_loop("a bug"))]
        legs = served(0, 0, 125, ends=".*_timeout", gap_s=NEVER, free_by=NEVER)
        yield Case(
            f"the loop of {node} stops",
            legs,
            calls=stop,
            facts=serves(node, (0.5, True), (1.1, False)),
            most={"KeepAliveAck": 0},
            breaks=["S10", "R1", "L2"],
        )
    illegal = [
        (
            1,
            lambda cluster: cluster.rank("P0").deliver(
                "WritePosted", Incarnation(FIRST_ROOM, 0, 0)
            ),
        )
    ]
    legs = [*served(0, 0, 1.1, ends="illegal_fact", wait_s=9), *served(2)]
    yield Case("an illegal fact fails only its request", legs, calls=illegal, breaks=["S10"])


def listings():
    mismatch = [(0, answering(lambda *answer: (MISMATCH, None)))]
    yield Case(
        "the topologies do not fit", [D("topology_mismatch")], calls=mismatch, most={"GET": 1}
    )
    reused = [(1, listing(lambda node, epoch: Listing(0, "another address")))]
    yield Case(
        "a successor reuses an epoch",
        [*served(0, 0), D("epoch_conflict", 9.1, at=9, room=2)],
        {},
        [fault("rank_crash", "P0", 1, 1)],
        calls=reused,
    )
    for second, optional, ends in (
        ((2, 3), (), "ok"),
        ((2,), (), "layout_mismatch"),
        ((2,), (3,), "ok"),
        ((2,), (2, 3), "layout_mismatch"),
    ):
        stages = [
            (
                0,
                listing(
                    lambda node, epoch, second=second: Listing(
                        epoch, layers=(0, 1) if "pp0" in node else second
                    )
                ),
            )
        ]
        group = PageGroup("", 0, 32, layers=(0, 1, 2, 3), optional_layers=optional)
        host = {
            "configured": lambda config, group=group: (
                config._replace(groups=(group,)) if config.engine == "D0" else config
            )
        }
        yield Case(
            f"the last stage has layers {second}, and {optional} are optional",
            served(0, ends=ends),
            SHAPES["pp"],
            calls=stages,
            host=host,
        )
    forget = [(1, lambda cluster: cluster.engine("P0").detectors[0].watch.answered(404, 0))]
    yield Case(
        "a rank that is not listed registers again",
        served(2),
        calls=forget,
        facts=serves("P0", (1.0001, False), (1.1, True)),
    )
    for name, counting in COUNTING.items():
        topology = SHAPES["dp by lookup"] | counting
        for ends, abort_at in (("ok", None), ("aborted", 0.1)):
            legs = [P(ends, 3.9, abort_at=abort_at), D(ends, 3.9, at=2.5)]
            yield Case(
                f"a restarted server gets a DP rank again at once, {ends}, {name}",
                legs,
                topology,
                [fault("bootstrap_amnesia", "B0", 0.2, 0.1)],
            )
        yield Case(
            f"a DP rank is registered again before it expires, {name}",
            [P(by=301, computes_s=290), D(at=300, by=301)],
            topology,
        )


def full_tables():
    for name, counting in COUNTING.items():
        two = {"prefill.backlog.UNOPENED_MAX": 2}
        waiting = [
            leg for room in (0, 1) for leg in (D(room=room, by=5.2), P(room=room, at=5, by=5.2))
        ]
        legs = [
            *waiting,
            D("too_many_rooms", 1.1, at=1, room=2),
            *served(2, 3),
            D(at=6, by=7.2, room=4),
            P(at=7, by=7.2, room=4),
        ]
        yield Case(
            f"decode announces too many rooms, {name}",
            legs,
            counting,
            facts=[(2, lambda cluster: cluster.rank("P0").host.counts["dropped too_many_rooms"])],
            limits=two,
        )
        legs = [D("aborted", room=room, abort_at=0.1) for room in (0, 1)]
        legs += [D(at=1, by=2.2, room=2), P(at=2, by=2.2, room=2), P("aborted", 4.1, at=3, room=1)]
        yield Case(f"an aborted announcement gives way, {name}", legs, counting, limits=two)
        legs = [
            leg
            for room in range(7)
            for leg in served(0, room, 33, ends="(prefill|decode)_.*", gap_s=99, free_by=39)
        ]
        yield Case(
            f"a mass failure is handled in slices, {name}",
            [*legs, *served(65, 9)],
            counting | {"transport": "nixl"},
            [cut(1, 60)],
            limits={"ranks.timers.SLICE": 2},
        )
    small = {f"ranks.attempt_numbers.{name}_MAX": 1 for name in ("ENDED", "FORGOTTEN")} | {
        "machine.MEMO_LIMIT": 4
    }
    legs = [leg for room in range(3) for leg in served(room, room, ends="aborted", abort_at=room)]
    bounded = [(30, lambda cluster: cluster.rank("D0").kept()["room_numbers"] == 1)]
    yield Case(
        "old room numbers are evicted",
        [*legs, *served(400, 0, attempt=1)],
        COUNTING["uncounted"],
        facts=bounded,
        limits=small,
    )


def clock_jumps():
    for clock, offset_s, ends_s in (
        ("monotonic", 100.0, 120),
        ("wall", 100.0, 20),
        ("wall", -100.0, 220),
    ):
        legs = [
            P("bootstrap_timeout", ends_s + 1, ends_s),
            P("bootstrap_timeout", 126, 125, at=5, room=2),
        ]
        yield Case(
            f"the {clock} clock jumps by {offset_s} s",
            legs,
            {},
            [fault("clock_offset", "P0", 1, 1, offset_s=offset_s)],
            {"deadline_clock": clock},
        )


FAMILIES = (
    successors,
    late_writes_of_predecessors,
    sudden_stops,
    listings,
    full_tables,
    clock_jumps,
)
