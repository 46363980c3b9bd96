"""Cases with a fault. L8 exempts a request that meets one; these say which faults it survives, and
else how it ends.
"""

from itertools import product

from kvpoll.spec.vocabulary import NOBODY
from kvpoll.statemachine.ranks.host import Path, Problem
from support.scripted.calls import SETTINGS
from support.scripted.cases import COUNTING, NEVER, SHAPES, Case, D, P, fault
from support.scripted.engines import Leg

TRANSPORTS = ("shm", "tcp", "nixl", "nvlink")
GROUPS = ("pair", "tp 1 to 2", "mla", "pp")


def served(at, room=2, within_s=0.4, **more):
    """Both legs of a request that must succeed."""
    return [make(at=at, by=at + within_s, room=room, **more) for make in (P, D)]


def cut(at, for_s, kind="partition"):
    return fault(kind, "P0", at, for_s, peer="D0")


def _check_prefills_health(cluster):
    """The scripted router sends nothing else that a partition could stop."""
    cluster.world.network.send("R", "P0", "Ping", NOBODY, lambda: None)


def lost_messages():
    for name, topology in SETTINGS.items():
        for node, message in (
            ("D0", "Metadata"),
            ("P0", "Status"),
            ("P0", "WriteRequest"),
            ("D0", "WriteGrant"),
        ):
            loss = [fault("message_loss", node, 0, 1, message=message)]
            yield Case(
                f"{message} is lost, {name}",
                served(0, 0, 2.5),
                topology | {"transport": "unfenced"},
                loss,
                most={"Abort": 0},
                silent_from=3,
            )
        for (first, second, message), wait_s in product(
            ((P, D, "Status"), (D, P, "Abort")), (0, 50)
        ):
            stage = {"gap_s": 50, "wait_s": wait_s, "free_by": 5}
            legs = [first("aborted", 2.1, abort_at=2, **stage), second("aborted", 5, **stage)]
            loss = [fault("message_loss", legs[0].engine, 1, 2, message=message)]
            yield Case(
                f"the {message} of an abort is lost, wait {wait_s}, {name}",
                legs,
                topology,
                loss,
                silent_from=6,
            )
        legs = [P("aborted", 1.1, abort_at=1), D("aborted", 1.1)]
        loss = [fault("message_loss", "D0", 0, 1, message="WriteGrant", count=9)]
        yield Case(
            f"prefill aborts while it lacks a grant, {name}",
            legs,
            topology | {"transport": "unfenced"},
            loss,
        )
        twice = [fault("message_duplicate", "*", 0, 9, share=1.0)]
        yield Case(
            f"all messages come twice, {name}",
            served(0),
            topology | {"transport": "unfenced"},
            twice,
        )


def partitions():
    for name, topology in SETTINGS.items():
        yield Case(
            f"a short partition, {name}",
            [*served(0, 0), *served(2, 2, 21.5)],
            topology,
            [cut(1, 20)],
            silent_from=24,
        )
        for for_s, wait_s in product((10, 100), (0, 200)):
            legs = [
                D("aborted", 2.1, abort_at=2, wait_s=wait_s),
                P("aborted|decode_.*", for_s + 4, wait_s=200),
            ]
            legs += served(for_s + 5)
            yield Case(
                f"decode aborts in a partition of {for_s} s, wait {wait_s}, {name}",
                legs,
                topology | {"transport": "tcp"},
                [cut(1, for_s)],
                silent_from=for_s + 6,
            )
    for transport, name in product(TRANSPORTS, GROUPS):
        topology, free_by = (
            SHAPES[name] | {"transport": transport},
            {"shm": 64, "nixl": 39}.get(transport),
        )
        legs = [P("decode_.*", 33, 28, gap_s=200), D("prefill_.*", 33, 28, free_by), *served(65)]
        yield Case(
            f"a long partition over {transport}, {name}",
            legs,
            topology,
            [cut(1, 60)],
            silent_from=66,
        )
    legs = [P("decode_.*", 33, wait_s=200), D("prefill_.*", 33)]
    yield Case(
        "pages without a grant are free at once", legs, {"transport": "unfenced"}, [cut(1, 60)]
    )
    yield Case(
        "connections are refused for a moment",
        served(0, 0, 9.2, gap_s=9),
        {},
        [cut(1, 0.1, "connection_refused")],
        {"heartbeat_retry_s": 0.2},
    )


def dummy_ranks():
    """With MLA, P0/tp1 writes nothing. Decode succeeds without it, but prefill's group needs it."""
    for (name, counting), for_s, slow_s in product(COUNTING.items(), (5, 25), (0, 9)):
        topology = {"prefill": {"tp": 2}, "mla": True} | counting
        faults = [fault("partition", "P0/tp1", 0, for_s, peer="D0")]
        legs = [P(by=for_s + slow_s + 3, gap_s=slow_s), D(by=for_s + slow_s + 3)]
        yield Case(
            f"a dummy rank is cut off for {for_s} s, {slow_s}, {name}", legs, topology, faults
        )
    leaves = [(1, lambda cluster: cluster.rank("D0").peers.ended("P0/tp1", 0))]
    yield Case("a dummy rank leaves early", served(0, 0, 5.2, gap_s=5), SHAPES["mla"], calls=leaves)
    legs = [P("aborted", 2.1, gap_s=5), D("aborted", 2.1, abort_at=2)]
    yield Case(
        "an abort does not wait for a dummy rank that has left", legs, SHAPES["mla"], calls=leaves
    )


def bystanders():
    """A fault elsewhere causes no repeat. After a pause, decode repeats its pages once for each
    rank that is back.
    """
    for name, topology in SETTINGS.items():
        outage = [fault("partition", "P0", 1, 9, peer="R")]
        yield Case(
            f"the router is cut off, {name}",
            served(0, 0, 20.4, gap_s=20),
            topology,
            outage,
            calls=[(2, _check_prefills_health)],
            most={"Metadata": 1, "GET": 3},
        )
        for engine in ("P0", "D0"):
            yield Case(
                f"{engine} is paused, {name}",
                served(0, 0, 25.4, gap_s=25),
                topology,
                [fault("pause", engine, 1, 20)],
                most={"Metadata": 3, "Abort": 0},
            )


def crashes():
    for transport, name, retry_s in product(TRANSPORTS, GROUPS, (0, 0.2)):
        topology = SHAPES[name] | {"transport": transport, "counts_attempts": not retry_s}
        values, by, where = (
            {"heartbeat_retry_s": retry_s},
            1.5 if retry_s else 5.1,
            f"{transport}, {name}, {retry_s}",
        )
        for down_s in (0.1, 20):
            by_then, later = by if down_s > 1 else 3.1, served(down_s + 5)
            free_by = {"shm": down_s + 3.2, "nixl": by_then + 6}.get(transport)
            legs = [P("", gap_s=50), D("prefill_.*", by_then, 1, free_by), *later]
            yield Case(
                f"prefill is down for {down_s} s, {where}",
                legs,
                topology,
                [fault("rank_crash", "P0", 1, down_s)],
                values,
                silent_from=down_s + 30,
            )
            legs = [P("decode_.*", by_then, 1, gap_s=50), D(""), *later]
            yield Case(
                f"decode is down for {down_s} s, {where}",
                legs,
                topology,
                [fault("rank_crash", "D0", 1, down_s)],
                values,
                silent_from=down_s + 6,
            )
    for (name, topology), moves in product(SETTINGS.items(), (False, True)):
        legs = [*served(0, 0), *served(1.2, 2, 6, ends="ok|prefill_.*", free_by=8), *served(8, 4)]
        host, restart = (
            {"keeps_address": lambda engine, moves=moves: not moves},
            [fault("rank_crash", "P0", 1, 0.1)],
        )
        yield Case(
            f"decode uses a stale route, new address {moves}, {name}",
            legs,
            topology | {"transport": "tcp"},
            restart,
            host=host,
            breaks=["R1"] * moves,
        )
    crowd = [
        leg
        for room in range(150)
        for leg in (P("", room=room, wait_s=50), D("prefill_.*", 5.1, room=room, free_by=11))
    ]
    yield Case(
        "prefill dies with a crowd",
        crowd,
        {"transport": "nixl"},
        [fault("rank_crash", "P0", 1, 20)],
    )
    legs = [
        P("decode_.*", 5.1, gap_s=9),
        D(""),
        P(room=2, by=9.2, gap_s=9),
        Leg("D1", room=2, by=9.2),
    ]
    yield Case(
        "one of two decodes dies",
        legs,
        {"decode": {"count": 2}},
        [fault("rank_crash", "D0", 1, 20)],
    )


def failed_writes():
    for transport, name in product((*TRANSPORTS, "unfenced"), GROUPS):
        topology, where = SHAPES[name] | {"transport": transport}, f"{transport}, {name}"
        late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=20.0)]
        yield Case(f"a write is late, {where}", served(0, 0, 20.2), topology, late)
        free_by = {"tcp": 1.2, "nixl": 11, "nvlink": 11}.get(transport, 22)
        source_free_by = 1.2 if transport == "nvlink" else 45  # an offer can be withdrawn
        legs = [
            P("aborted", 1.1, free_by=source_free_by),
            D("aborted", 1.1, abort_at=1, free_by=free_by),
        ]
        legs += [
            *served(2, 2, 8.2, gap_s=8),
            *served(8, 4, 20.2, gap_s=20),
            *served(12, 6, hold_s=20),
        ]
        yield Case(f"decode aborts during a late write, {where}", legs, topology, late)
        legs = [*served(0, 0, ends="transfer_.*", free_by=1), *served(2)]
        yield Case(
            f"a write fails, {where}",
            legs,
            topology,
            [fault("write_partial", "P0", 0, 1, share=1.0)],
        )
        leaks = transport == "unfenced"
        legs = [
            P("transfer_.*", free_by=21),
            D("transfer_.*", free_by=NEVER if leaks else 21),
            *served(2),
            *served(50, 4),
        ]
        faults = [fault("write_unsettled", "P0", 0, 1, share=1.0), fault("drain", "P0", 30, 5)]
        yield Case(
            f"a write never settles and prefill drains, {where}",
            legs,
            topology,
            faults,
            most={"Goodbye": 0} if leaks and name == "pair" else {},
            breaks=["R1"] * leaks,
        )
    for facts in product((False, True), repeat=len(Path._fields)):
        path = Path(*facts)
        is_fenced = not path.may_be_mapped or path.can_offer
        legs = [P("decode_.*", 33, gap_s=99), D("prefill_.*", 33, free_by=39 if is_fenced else 64)]
        is_read = path.can_offer and (path.may_be_mapped or path.prefers_reads)
        held = [
            (t, lambda cluster, is_free=is_free: bool(cluster.rank("D0").held) != is_free)
            for t, is_free in ((33.5, is_read), (60, is_fenced))
        ]
        yield Case(
            f"a partition on {path}",
            legs,
            {"transport": "nvlink"},
            [cut(1, 60)],
            facts=held,
            host={"path_to": lambda *peer, path=path: path},
        )


def mixed_writers():
    host = {"path_to": lambda node, epoch: Path("pp1" in node, can_offer=False)}
    legs = [P("decode_.*", 33, gap_s=99), D("prefill_.*", 33, free_by=64)]
    topology, held = (
        SHAPES["pp"] | {"transport": "nixl"},
        [(60, lambda cluster: cluster.rank("D0").held)],
    )
    yield Case(
        "a fence does not stop a stage that has mapped the pages",
        legs,
        topology,
        [cut(1, 60)],
        facts=held,
        host=host,
    )


def serves(node, *expected):
    """Facts from pairs of a time, and whether the rank can serve then."""
    return [
        (
            t,
            lambda cluster, can=can: (
                cluster.rank(node).can_serve() == can == cluster.worker(node).reported_health
            ),
        )
        for t, can in expected
    ]


def starvation():
    late = [fault("write_late", "P0", 0, 0.5, share=1.0, late_s=20.0)]
    stuck = [P("aborted", 1.1, free_by=45), D("aborted", 1.1, abort_at=1, free_by=22)]
    starved = serves("D0", (5, True), (12, False), (22, True))
    legs = [
        *stuck,
        *served(2, 2, 4.2, ends="memory_quarantined"),
        *served(9, 4, ends="memory_quarantined"),
        *served(23, 6),
    ]
    yield Case("all aux rows are quarantined", legs, {"decode": {"rows": 1}}, late, facts=starved)
    yield Case("all pages are quarantined", stuck, {"decode": {"kv_pages": 4}}, late, facts=starved)
    yield Case("some pages are quarantined", stuck, {}, late, facts=serves("D0", (12, True)))
    legs = [
        *served(0, 0, 1.1, ends="aborted", abort_at=1, free_by=101),
        *served(2, 2, 62, ends="admission_timeout", wait_s=200),
    ]
    yield Case(
        "a starved decode renews no wait for memory",
        legs,
        {"decode": {"rows": 1}},
        [late[0] | {"late_s": 100.0}],
    )
    fenced = {"decode": {"rows": 1}, "transport": "nixl"}
    yield Case(
        "a fence returns the aux rows",
        [*stuck, *served(2, 2, 5)],
        fenced,
        late,
        facts=serves("D0", (6.1, True)),
    )
    for step in ("open_generation", "close_generation"):

        def break_it(cluster, step=step):
            setattr(
                cluster.world,
                step,
                lambda *arguments: cluster.world.after(0.1, arguments[-1], False),
            )

        calls = [(0, break_it), (13, lambda cluster, step=step: delattr(cluster.world, step))]
        yield Case(
            f"{step} fails for a while",
            [*stuck, *served(17)],
            fenced,
            late,
            calls=calls,
            facts=serves("D0", (12, False), (15, False), (17, True)),
        )
    renew = [(1, lambda cluster: cluster.rank("D0").generations.replace())]
    closed = [
        (t, lambda cluster, count=count: cluster.world.marks.get("generation_closed") == count)
        for t, count in ((4, None), (6, 1), (99, 1))
    ]
    yield Case(
        "a generation is replaced during a request",
        served(0, 0, 5.2, gap_s=5, hold_s=9),
        fenced,
        calls=renew,
        facts=closed,
    )


def prefill_starvation():
    legs, unsettled = (
        served(0, 0, ends="transfer_.*", free_by=21, pages=2),
        [fault("write_unsettled", "P0", 0, 1, share=1.0)],
    )
    yield Case(
        "a failed write holds prefill's aux row",
        legs,
        {"prefill": {"rows": 1}},
        unsettled,
        facts=serves("P0", (5, False), (22, True)),
    )


def bootstrap_outages():
    for (name, topology), kind in product(
        SETTINGS.items(), ("bootstrap_crash", "bootstrap_amnesia")
    ):
        health = serves("P0", (9, False), (14, True)) if name.startswith("pair") else ()
        legs = [
            P(by=14.5),
            D(at=2, by=14.5),
            *served(3, 2, 11.5),
            P("aborted", 14.5, at=3, room=4),
            D("aborted", 4.1, at=3, room=4, abort_at=4),
        ]
        yield Case(
            f"{kind} during lookups, {name}",
            legs,
            topology,
            [fault(kind, "B0", 1, 10)],
            facts=health,
            most={"GET": 18, "PUT": 2},
            silent_from=15,
            breaks=["L2"],
        )
    outage = [fault("bootstrap_crash", "B0", 1, 100)]
    legs = [D("topology_refused", at + 41, at + 38, at=at, room=at) for at in (2, 20)]
    yield Case("each lookup has its own attempts", [*legs, *served(104, 4)], {}, outage)
    yield Case(
        "a refused lookup gives up early",
        [D("topology_refused", 3.1, 3, at=2)],
        {},
        outage,
        {"topology_refused_attempts": 2},
    )
    yield Case("known routes need no server", [*served(0, 0), *served(9)], {}, outage)
    legs = [
        *served(0, 0),
        D("route_refused", 43, 40, at=2, room=1),
        D(at=90, by=103, room=3),
        P(at=90, by=103, room=3, dp=1),
    ]
    yield Case(
        "the endpoint of another DP rank cannot be fetched", legs, SHAPES["dp by room"], outage
    )
    yield Case(
        "decode aborts in a long outage",
        [P("aborted", 104), D("aborted", 3.1, at=2, abort_at=3)],
        {},
        outage,
        breaks=["L2"],
    )
    legs = [D(by=0.1), P(at=0.015, by=0.1)]
    yield Case(
        "the first repeat of a DP query is quick",
        legs,
        SHAPES["dp by lookup"],
        values={"dp_query_quick_s": 0.02},
    )
    yield Case(
        "later repeats are not",
        [D(by=2.3), P(at=2, by=2.3)],
        SHAPES["dp by lookup"],
        values={"dp_query_quick_s": 0.02},
        most={"POST": 12},
    )


def drains():
    for (name, topology), engine in product(SETTINGS.items(), ("P0", "D0")):
        on_prefill, on_decode = served(2, 2, 1, ends="endpoint_draining|never_opened")
        if engine == "D0":  # Prefill waits three seconds for another replica.
            on_prefill = P("endpoint_draining", at=2, after=5, by=6, room=2)
        legs = [*served(0, 0, 6.4, wait_s=3), on_prefill, on_decode, *served(10.1, 4)]
        exits = [
            (t, lambda cluster, engine=engine, up=up: cluster.engine(engine).up == up)
            for t, up in ((5.9, True), (7, False))
        ]
        yield Case(
            f"{engine} drains, {name}",
            legs,
            topology | {"transport": "tcp"},
            [fault("drain", engine, 1, 9)],
            facts=exits,
            most={"Leaving": 1, "Goodbye": 2, "DELETE": 1},
        )
    for name, topology in COUNTING.items():
        drain = [fault("drain", "P0", 1, 0.2)]
        yield Case(
            f"a drain fails what only decode has, {name}", [D("never_opened", 1.1)], topology, drain
        )
        yield Case(
            f"a drain waits for decode's lookup, {name}",
            [P(by=5.2), D(at=5, by=5.2)],
            topology,
            drain,
        )
        yield Case(
            f"a successor serves right after a drain, {name}",
            [*served(0, 0), *served(1.25)],
            topology | {"transport": "tcp"},
            drain,
        )
        legs = [*served(0, 0, 5.2, gap_s=5), D(at=2, by=7, room=2), P(at=5.5, by=7, room=2)]
        yield Case(
            f"a request waits for the successor of a draining prefill, {name}",
            legs,
            topology,
            drain,
            breaks=["O2"],
        )


def unusable_peers():
    for node, other in (("D0", "P0"), ("P0", "D0")):

        def refuse(cluster, node=node, other=other):
            rank = cluster.rank(node)
            rank.refuse_peer(
                rank.peers.find(other, 0), Problem(cause="version_mismatch", reason="a reason")
            )

        legs = [*served(0, 0, hold_s=5), *served(0, 2, 1.1, ends="version_mismatch", gap_s=9)]
        legs += [D("version_mismatch", 2.1, at=2, room=4)] * (node == "D0")
        yield Case(f"{node} cannot talk to {other}", legs, calls=[(1, refuse)])
    for at, wait_s in product((0, 1), (0, 2)):
        host = {"configured": lambda config: config._replace(epoch=int(config.node == "D0/tp1"))}
        # simulated heartbeats know one epoch for each engine
        host["watch_peer"] = lambda *peer: None
        legs = [P("epoch_conflict", 3, at=at), D("epoch_conflict", 3, wait_s=wait_s)]
        for name, topology in COUNTING.items():
            yield Case(
                f"decode's ranks have two epochs, {at}, {wait_s}, {name}",
                legs,
                SHAPES["tp 1 to 2"] | topology,
                host=host,
            )


FAMILIES = (
    lost_messages,
    partitions,
    dummy_ranks,
    bystanders,
    crashes,
    failed_writes,
    mixed_writers,
    starvation,
    prefill_starvation,
    bootstrap_outages,
    drains,
    unusable_peers,
)
