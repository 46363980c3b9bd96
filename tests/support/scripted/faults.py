"""Cases with a fault.

L8 exempts a request that meets one. These cases state which faults it survives, and else how it ends.
"""

from itertools import product

from kvpoll.spec.vocabulary import NOBODY
from kvpoll.statemachine.ranks.host import Path, Problem
from support.scripted.cases import Case
from support.scripted.disturbances import (
    NO_HEARTBEATS,
    Timed,
    crash,
    drain_of,
    fault,
    health_of,
    late_write,
    on_rank,
    partition,
)
from support.scripted.legs import NEVER, NO_RESULT, both_legs, decode_leg, prefill_leg
from support.scripted.topologies import ALL_SETTINGS, COUNTING, SHAPES, TCP, TWO_DECODES

TRANSPORTS = ("shm", "tcp", "nixl", "nvlink")
RANK_SHAPES = ("pair", "tp 1 to 2", "mla", "pp")


def _check_prefills_health(cluster):
    """The scripted router sends nothing else that a partition could stop."""
    cluster.world.network.send("R", "P0", "Ping", NOBODY, lambda: None)


def lost_messages():
    for name, topology in ALL_SETTINGS.items():
        for node, message in (
            ("D0", "Metadata"),
            ("P0", "Status"),
            ("P0", "WriteRequest"),
            ("D0", "WriteGrant"),
        ):
            loss = [fault("message_loss", node, at_s=0, for_s=1, message=message)]
            yield Case(
                f"{message} is lost, {name}",
                both_legs(at_s=0, room=0, within_s=2.5),
                topology=topology | {"transport": "unfenced"},
                faults=loss,
                max_sent={"Abort": 0},
                silent_from_s=3,
            )
        for (first, second, message), wait_s in product(
            ((prefill_leg, decode_leg, "Status"), (decode_leg, prefill_leg, "Abort")), (0, 50)
        ):
            stage = {"gap_s": 50, "wait_s": wait_s, "free_by_s": 5}
            legs = [
                first(fails="aborted", by_s=2.1, abort_at_s=2, **stage),
                second(fails="aborted", by_s=5, **stage),
            ]
            loss = [fault("message_loss", legs[0].engine, at_s=1, for_s=2, message=message)]
            yield Case(
                f"the {message} of an abort is lost, wait {wait_s}, {name}",
                legs,
                topology=topology,
                faults=loss,
                silent_from_s=6,
            )
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, abort_at_s=1),
            decode_leg(fails="aborted", by_s=1.1),
        ]
        loss = [fault("message_loss", "D0", at_s=0, for_s=1, message="WriteGrant", count=9)]
        yield Case(
            f"prefill aborts while it lacks a grant, {name}",
            legs,
            topology=topology | {"transport": "unfenced"},
            faults=loss,
        )
        twice = [fault("message_duplicate", "*", at_s=0, for_s=9, share=1.0)]
        yield Case(
            f"all messages come twice, {name}",
            both_legs(at_s=0),
            topology=topology | {"transport": "unfenced"},
            faults=twice,
        )


def partitions():
    for name, topology in ALL_SETTINGS.items():
        yield Case(
            f"a short partition, {name}",
            [*both_legs(at_s=0, room=0), *both_legs(at_s=2, room=2, within_s=21.5)],
            topology=topology,
            faults=[partition(at_s=1, for_s=20)],
            silent_from_s=24,
        )
        for for_s, wait_s in product((10, 100), (0, 200)):
            legs = [
                decode_leg(fails="aborted", by_s=2.1, abort_at_s=2, wait_s=wait_s),
                prefill_leg(fails="aborted|decode_.*", by_s=for_s + 4, wait_s=200),
            ]
            legs += both_legs(at_s=for_s + 5)
            yield Case(
                f"decode aborts in a partition of {for_s} s, wait {wait_s}, {name}",
                legs,
                topology=topology | TCP,
                faults=[partition(at_s=1, for_s=for_s)],
                silent_from_s=for_s + 6,
            )
    for transport, name in product(TRANSPORTS, RANK_SHAPES):
        topology = SHAPES[name] | {"transport": transport}
        free_by_s = {"shm": 64, "nixl": 39}.get(transport)
        legs = [
            prefill_leg(fails="decode_.*", by_s=33, after_s=28, gap_s=200),
            decode_leg(fails="prefill_.*", by_s=33, after_s=28, free_by_s=free_by_s),
            *both_legs(at_s=65),
        ]
        yield Case(
            f"a long partition over {transport}, {name}",
            legs,
            topology=topology,
            faults=[partition(at_s=1, for_s=60)],
            silent_from_s=66,
        )
    legs = [
        prefill_leg(fails="decode_.*", by_s=33, wait_s=200),
        decode_leg(fails="prefill_.*", by_s=33),
    ]
    yield Case(
        "pages without a grant are free at once",
        legs,
        topology={"transport": "unfenced"},
        faults=[partition(at_s=1, for_s=60)],
    )
    yield Case(
        "connections are refused for a moment",
        both_legs(at_s=0, room=0, within_s=9.2, gap_s=9),
        faults=[partition(at_s=1, for_s=0.1, kind="connection_refused")],
        values={"heartbeat_retry_s": 0.2},
    )


def dummy_ranks():
    """With MLA, P0/tp1 writes nothing. Decode succeeds without it, but prefill's group needs it."""
    for (name, counting), for_s, slow_s in product(COUNTING.items(), (5, 25), (0, 9)):
        topology = {"prefill": {"tp": 2}, "mla": True} | counting
        faults = [fault("partition", "P0/tp1", at_s=0, for_s=for_s, peer="D0")]
        legs = [
            prefill_leg(by_s=for_s + slow_s + 3, gap_s=slow_s),
            decode_leg(by_s=for_s + slow_s + 3),
        ]
        yield Case(
            f"a dummy rank is cut off for {for_s} s, {slow_s}, {name}",
            legs,
            topology=topology,
            faults=faults,
        )
    leaves = [Timed(1, lambda cluster: cluster.rank("D0").peers.ended("P0/tp1", 0))]
    yield Case(
        "a dummy rank leaves early",
        both_legs(at_s=0, room=0, within_s=5.2, gap_s=5),
        topology=SHAPES["mla"],
        calls=leaves,
    )
    legs = [
        prefill_leg(fails="aborted", by_s=2.1, gap_s=5),
        decode_leg(fails="aborted", by_s=2.1, abort_at_s=2),
    ]
    yield Case(
        "an abort does not wait for a dummy rank that has left",
        legs,
        topology=SHAPES["mla"],
        calls=leaves,
    )


def bystanders():
    """A fault elsewhere causes no repeat. After a pause, decode repeats its pages once a rank."""
    for name, topology in ALL_SETTINGS.items():
        outage = [fault("partition", "P0", at_s=1, for_s=9, peer="R")]
        yield Case(
            f"the router is cut off, {name}",
            both_legs(at_s=0, room=0, within_s=20.4, gap_s=20),
            topology=topology,
            faults=outage,
            calls=[Timed(2, _check_prefills_health)],
            max_sent={"Metadata": 1, "GET": 3},
        )
        for engine in ("P0", "D0"):
            yield Case(
                f"{engine} is paused, {name}",
                both_legs(at_s=0, room=0, within_s=25.4, gap_s=25),
                topology=topology,
                faults=[fault("pause", engine, at_s=1, for_s=20)],
                max_sent={"Metadata": 3, "Abort": 0},
            )


def crashes():
    yield from _crashes_during_a_transfer()
    yield from _other_crashes()


def _crashes_during_a_transfer():
    for transport, name, retry_s in product(TRANSPORTS, RANK_SHAPES, (0, 0.2)):
        topology = SHAPES[name] | {"transport": transport, "counts_attempts": retry_s == 0}
        values = {"heartbeat_retry_s": retry_s}
        by_s = 1.5 if retry_s else 5.1
        where = f"{transport}, {name}, {retry_s}"
        for down_s in (0.1, 20):
            by_then_s = by_s if down_s > 1 else 3.1
            later = both_legs(at_s=down_s + 5)
            free_by_s = {"shm": down_s + 3.2, "nixl": by_then_s + 6}.get(transport)
            legs = [
                prefill_leg(ends=NO_RESULT, gap_s=50),
                decode_leg(fails="prefill_.*", by_s=by_then_s, after_s=1, free_by_s=free_by_s),
                *later,
            ]
            yield Case(
                f"prefill is down for {down_s} s, {where}",
                legs,
                topology=topology,
                faults=[crash("P0", at_s=1, for_s=down_s)],
                values=values,
                silent_from_s=down_s + 30,
            )
            legs = [
                prefill_leg(fails="decode_.*", by_s=by_then_s, after_s=1, gap_s=50),
                decode_leg(ends=NO_RESULT),
                *later,
            ]
            yield Case(
                f"decode is down for {down_s} s, {where}",
                legs,
                topology=topology,
                faults=[crash("D0", at_s=1, for_s=down_s)],
                values=values,
                silent_from_s=down_s + 6,
            )


def _other_crashes():
    for (name, topology), moves in product(ALL_SETTINGS.items(), (False, True)):
        legs = [
            *both_legs(at_s=0, room=0),
            *both_legs(at_s=1.2, room=2, within_s=6, ends="ok|prefill_.*", free_by_s=8),
            *both_legs(at_s=8, room=4),
        ]
        host = {"keeps_address": lambda engine, moves=moves: not moves}
        restart = [crash("P0", at_s=1, for_s=0.1)]
        yield Case(
            f"decode uses a stale route, new address {moves}, {name}",
            legs,
            topology=topology | TCP,
            faults=restart,
            host=host,
            breaks=["R1"] if moves else [],
        )
    crowd = []
    for room in range(150):
        crowd.append(prefill_leg(ends=NO_RESULT, room=room, wait_s=50))
        crowd.append(decode_leg(fails="prefill_.*", by_s=5.1, room=room, free_by_s=11))
    yield Case(
        "prefill dies with a crowd",
        crowd,
        topology={"transport": "nixl"},
        faults=[crash("P0", at_s=1, for_s=20)],
    )
    legs = [
        prefill_leg(fails="decode_.*", by_s=5.1, gap_s=9),
        decode_leg(ends=NO_RESULT),
        prefill_leg(room=2, by_s=9.2, gap_s=9),
        decode_leg("D1", room=2, by_s=9.2),
    ]
    yield Case(
        "one of two decodes dies",
        legs,
        topology=TWO_DECODES,
        faults=[crash("D0", at_s=1, for_s=20)],
    )


def failed_writes():
    yield from _late_and_failed_writes()
    yield from _partitions_on_each_path()


def _late_and_failed_writes():
    for transport, name in product((*TRANSPORTS, "unfenced"), RANK_SHAPES):
        topology = SHAPES[name] | {"transport": transport}
        where = f"{transport}, {name}"
        late = [late_write(late_s=20.0)]
        yield Case(
            f"a write is late, {where}",
            both_legs(at_s=0, room=0, within_s=20.2),
            topology=topology,
            faults=late,
        )
        free_by_s = {"tcp": 1.2, "nixl": 11, "nvlink": 11}.get(transport, 22)
        source_free_by_s = 1.2 if transport == "nvlink" else 45  # An offer can be withdrawn.
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, free_by_s=source_free_by_s),
            decode_leg(fails="aborted", by_s=1.1, abort_at_s=1, free_by_s=free_by_s),
        ]
        legs += [
            *both_legs(at_s=2, room=2, within_s=8.2, gap_s=8),
            *both_legs(at_s=8, room=4, within_s=20.2, gap_s=20),
            *both_legs(at_s=12, room=6, hold_s=20),
        ]
        yield Case(
            f"decode aborts during a late write, {where}", legs, topology=topology, faults=late
        )
        legs = [*both_legs(at_s=0, room=0, fails="transfer_.*", free_by_s=1), *both_legs(at_s=2)]
        yield Case(
            f"a write fails, {where}",
            legs,
            topology=topology,
            faults=[fault("write_partial", "P0", at_s=0, for_s=1, share=1.0)],
        )
        leaks = transport == "unfenced"
        legs = [
            prefill_leg(fails="transfer_.*", free_by_s=21),
            decode_leg(fails="transfer_.*", free_by_s=NEVER if leaks else 21),
            *both_legs(at_s=2),
            *both_legs(at_s=50, room=4),
        ]
        faults = [
            fault("write_unsettled", "P0", at_s=0, for_s=1, share=1.0),
            drain_of("P0", at_s=30, for_s=5),
        ]
        yield Case(
            f"a write never settles and prefill drains, {where}",
            legs,
            topology=topology,
            faults=faults,
            max_sent={"Goodbye": 0} if leaks and name == "pair" else {},
            breaks=["R1"] if leaks else [],
        )


def _partitions_on_each_path():
    for facts in product((False, True), repeat=len(Path._fields)):
        path = Path(*facts)
        is_fenced = not path.may_be_mapped or path.can_offer
        legs = [
            prefill_leg(fails="decode_.*", by_s=33, gap_s=99),
            decode_leg(fails="prefill_.*", by_s=33, free_by_s=39 if is_fenced else 64),
        ]
        is_read = path.can_offer and (path.may_be_mapped or path.prefers_reads)
        held = [
            on_rank("D0", 33.5, lambda rank, is_read=is_read: bool(rank.held) != is_read),
            on_rank("D0", 60, lambda rank, is_fenced=is_fenced: bool(rank.held) != is_fenced),
        ]
        yield Case(
            f"a partition on {path}",
            legs,
            topology={"transport": "nvlink"},
            faults=[partition(at_s=1, for_s=60)],
            facts=held,
            host={"path_to": lambda *peer, path=path: path},
        )


def mixed_writers():
    host = {"path_to": lambda node, epoch: Path("pp1" in node, can_offer=False)}
    legs = [
        prefill_leg(fails="decode_.*", by_s=33, gap_s=99),
        decode_leg(fails="prefill_.*", by_s=33, free_by_s=64),
    ]
    topology = SHAPES["pp"] | {"transport": "nixl"}
    held = [Timed(60, lambda cluster: cluster.rank("D0").held)]
    yield Case(
        "a fence does not stop a stage that has mapped the pages",
        legs,
        topology=topology,
        faults=[partition(at_s=1, for_s=60)],
        facts=held,
        host=host,
    )


STUCK_LEGS = [
    prefill_leg(fails="aborted", by_s=1.1, free_by_s=45),
    decode_leg(fails="aborted", by_s=1.1, abort_at_s=1, free_by_s=22),
]
"""A request that is aborted during a write of 20 s, which keeps its memory quarantined."""


def starvation():
    yield from _starvation_without_a_fence()
    yield from _starvation_with_a_fence()


def _starvation_without_a_fence():
    late = [late_write(late_s=20.0)]
    starved = health_of("D0", can_serve_at_s=[5, 22], cannot_at_s=[12])
    legs = [
        *STUCK_LEGS,
        *both_legs(at_s=2, room=2, within_s=4.2, fails="memory_quarantined"),
        *both_legs(at_s=9, room=4, fails="memory_quarantined"),
        *both_legs(at_s=23, room=6),
    ]
    yield Case(
        "all aux rows are quarantined",
        legs,
        topology={"decode": {"rows": 1}},
        faults=late,
        facts=starved,
    )
    yield Case(
        "all pages are quarantined",
        STUCK_LEGS,
        topology={"decode": {"kv_pages": 4}},
        faults=late,
        facts=starved,
    )
    yield Case(
        "some pages are quarantined",
        STUCK_LEGS,
        faults=late,
        facts=health_of("D0", can_serve_at_s=[12]),
    )
    legs = [
        *both_legs(at_s=0, room=0, within_s=1.1, fails="aborted", abort_at_s=1, free_by_s=101),
        *both_legs(at_s=2, room=2, within_s=62, fails="admission_timeout", wait_s=200),
    ]
    yield Case(
        "a starved decode renews no wait for memory",
        legs,
        topology={"decode": {"rows": 1}},
        faults=[late_write(late_s=100)],
    )


def _starvation_with_a_fence():
    late = [late_write(late_s=20.0)]
    fenced = {"decode": {"rows": 1}, "transport": "nixl"}
    yield Case(
        "a fence returns the aux rows",
        [*STUCK_LEGS, *both_legs(at_s=2, room=2, within_s=5)],
        topology=fenced,
        faults=late,
        facts=health_of("D0", can_serve_at_s=[6.1]),
    )
    for step in ("open_generation", "close_generation"):

        def break_it(cluster, step=step):
            def fail(*arguments):
                on_done = arguments[-1]
                cluster.world.after(0.1, on_done, False)

            setattr(cluster.world, step, fail)

        calls = [
            Timed(0, break_it),
            Timed(13, lambda cluster, step=step: delattr(cluster.world, step)),
        ]
        yield Case(
            f"{step} fails for a while",
            [*STUCK_LEGS, *both_legs(at_s=17)],
            topology=fenced,
            faults=late,
            calls=calls,
            facts=health_of("D0", can_serve_at_s=[17], cannot_at_s=[12, 15]),
        )
    renew = [Timed(1, lambda cluster: cluster.rank("D0").generations.replace())]
    closed = [
        Timed(t, lambda cluster, count=count: cluster.world.marks.get("generation_closed") == count)
        for t, count in ((1.1, None), (2, 1), (99, 1))  # The request switches, and is not awaited.
    ]
    yield Case(
        "a generation is replaced during a request",
        both_legs(at_s=0, room=0, within_s=5.2, gap_s=5, hold_s=9),
        topology=fenced,
        calls=renew,
        facts=closed,
    )


def prefill_starvation():
    legs = both_legs(at_s=0, room=0, fails="transfer_.*", free_by_s=21, pages=2)
    unsettled = [fault("write_unsettled", "P0", at_s=0, for_s=1, share=1.0)]
    yield Case(
        "a failed write holds prefill's aux row",
        legs,
        topology={"prefill": {"rows": 1}},
        faults=unsettled,
        facts=health_of("P0", can_serve_at_s=[22], cannot_at_s=[5]),
    )


def bootstrap_outages():
    yield from _short_outages()
    yield from _long_outages()


def _short_outages():
    for (name, topology), kind in product(
        ALL_SETTINGS.items(), ("bootstrap_crash", "bootstrap_amnesia")
    ):
        health = (
            health_of("P0", can_serve_at_s=[14], cannot_at_s=[9]) if name.startswith("pair") else ()
        )
        legs = [
            prefill_leg(by_s=14.5),
            decode_leg(at_s=2, by_s=14.5),
            *both_legs(at_s=3, room=2, within_s=11.5),
            prefill_leg(fails="aborted", by_s=14.5, at_s=3, room=4),
            decode_leg(fails="aborted", by_s=4.1, at_s=3, room=4, abort_at_s=4),
        ]
        yield Case(
            f"{kind} during lookups, {name}",
            legs,
            topology=topology,
            faults=[fault(kind, "B0", at_s=1, for_s=10)],
            facts=health,
            max_sent={"GET": 18, "PUT": 2},
            silent_from_s=15,
            breaks=["L2"],
        )


def _long_outages():
    outage = [fault("bootstrap_crash", "B0", at_s=1, for_s=100)]
    legs = [
        decode_leg(
            fails="topology_refused", by_s=at_s + 41, after_s=at_s + 38, at_s=at_s, room=at_s
        )
        for at_s in (2, 20)
    ]
    yield Case(
        "each lookup has its own attempts", [*legs, *both_legs(at_s=104, room=4)], faults=outage
    )
    yield Case(
        "a refused lookup gives up early",
        [decode_leg(fails="topology_refused", by_s=3.1, after_s=3, at_s=2)],
        faults=outage,
        values={"topology_refused_attempts": 2},
    )
    yield Case(
        "known routes need no server",
        [*both_legs(at_s=0, room=0), *both_legs(at_s=9)],
        faults=outage,
    )
    legs = [
        *both_legs(at_s=0, room=0),
        decode_leg(fails="route_refused", by_s=43, after_s=40, at_s=2, room=1),
        decode_leg(at_s=90, by_s=103, room=3),
        prefill_leg(at_s=90, by_s=103, room=3, dp=1),
    ]
    yield Case(
        "the endpoint of another DP rank cannot be fetched",
        legs,
        topology=SHAPES["dp by room"],
        faults=outage,
    )
    yield Case(
        "decode aborts in a long outage",
        [
            prefill_leg(fails="aborted", by_s=104),
            decode_leg(fails="aborted", by_s=3.1, at_s=2, abort_at_s=3),
        ],
        faults=outage,
        breaks=["L2"],
    )
    legs = [decode_leg(by_s=0.1), prefill_leg(at_s=0.015, by_s=0.1)]
    yield Case(
        "the first repeat of a DP query is quick",
        legs,
        topology=SHAPES["dp by lookup"],
        values={"dp_query_quick_s": 0.02},
    )
    yield Case(
        "later repeats are not",
        [decode_leg(by_s=2.3), prefill_leg(at_s=2, by_s=2.3)],
        topology=SHAPES["dp by lookup"],
        values={"dp_query_quick_s": 0.02},
        max_sent={"POST": 12},
    )


def drains():
    for (name, topology), engine in product(ALL_SETTINGS.items(), ("P0", "D0")):
        on_prefill, on_decode = both_legs(
            at_s=2, room=2, within_s=1, fails="endpoint_draining|never_opened"
        )
        if engine == "D0":  # Prefill waits three seconds for another replica.
            on_prefill = prefill_leg(fails="endpoint_draining", at_s=2, after_s=5, by_s=6, room=2)
        legs = [
            *both_legs(at_s=0, room=0, within_s=6.4, wait_s=3),
            on_prefill,
            on_decode,
            *both_legs(at_s=10.1, room=4),
        ]
        exits = [
            Timed(t, lambda cluster, engine=engine, up=up: cluster.engine(engine).up == up)
            for t, up in ((5.9, True), (7, False))
        ]
        yield Case(
            f"{engine} drains, {name}",
            legs,
            topology=topology | TCP,
            faults=[drain_of(engine, at_s=1, for_s=9)],
            facts=exits,
            max_sent={"Leaving": 1, "Goodbye": 2, "DELETE": 1},
        )
    for name, topology in COUNTING.items():
        drain = [drain_of("P0", at_s=1, for_s=0.2)]
        yield Case(
            f"a drain fails what only decode has, {name}",
            [decode_leg(fails="never_opened", by_s=1.1)],
            topology=topology,
            faults=drain,
        )
        yield Case(
            f"a drain waits for decode's lookup, {name}",
            [prefill_leg(by_s=5.2), decode_leg(at_s=5, by_s=5.2)],
            topology=topology,
            faults=drain,
        )
        yield Case(
            f"a successor serves right after a drain, {name}",
            [*both_legs(at_s=0, room=0), *both_legs(at_s=1.25)],
            topology=topology | TCP,
            faults=drain,
        )
        legs = [
            *both_legs(at_s=0, room=0, within_s=5.2, gap_s=5),
            decode_leg(at_s=2, by_s=7, room=2),
            prefill_leg(at_s=5.5, by_s=7, room=2),
        ]
        yield Case(
            f"a request waits for the successor of a draining prefill, {name}",
            legs,
            topology=topology,
            faults=drain,
            breaks=["O2"],
        )


def unusable_peers():
    for node, other in (("D0", "P0"), ("P0", "D0")):

        def refuse(cluster, node=node, other=other):
            rank = cluster.rank(node)
            rank.refuse_peer(
                rank.peers.find(other, 0), Problem(cause="version_mismatch", reason="a reason")
            )

        legs = [
            *both_legs(at_s=0, room=0, hold_s=5),
            *both_legs(at_s=0, room=2, within_s=1.1, fails="version_mismatch", gap_s=9),
        ]
        if node == "D0":
            legs.append(decode_leg(fails="version_mismatch", by_s=2.1, at_s=2, room=4))
        yield Case(f"{node} cannot talk to {other}", legs, calls=[Timed(1, refuse)])
    for at_s, wait_s in product((0, 1), (0, 2)):
        host = {"configured": lambda config: config._replace(epoch=int(config.node == "D0/tp1"))}
        # Simulated heartbeats know only one epoch for each engine.
        host |= NO_HEARTBEATS
        legs = [
            prefill_leg(fails="epoch_conflict", by_s=3, at_s=at_s),
            decode_leg(fails="epoch_conflict", by_s=3, wait_s=wait_s),
        ]
        for name, topology in COUNTING.items():
            yield Case(
                f"decode's ranks have two epochs, {at_s}, {wait_s}, {name}",
                legs,
                topology=SHAPES["tp 1 to 2"] | topology,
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
