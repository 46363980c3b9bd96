"""Cases about successors, stopped loops, odd listings of the bootstrap server, and full tables."""

from dataclasses import replace
from itertools import product

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import MISMATCH
from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.ranks.host import Listing
from support.scripted.cases import Case
from support.scripted.disturbances import (
    NEW_ADDRESS,
    Timed,
    answering,
    crash,
    drain_of,
    fault,
    health_of,
    late_write,
    listing,
    on_rank,
    partition,
)
from support.scripted.legs import (
    ANY_RESULT,
    FIRST_ROOM,
    NEVER,
    NO_RESULT,
    both_legs,
    decode_leg,
    leg_on,
    prefill_leg,
)
from support.scripted.topologies import COUNTING, SHAPES, TCP, TWO_DECODES, UNCOUNTED


def successors():
    yield from _successors_of_prefill()
    yield from _known_exits()


def _successors_of_prefill():
    for (name, counting), shape, down_s in product(COUNTING.items(), ("pair", "pp"), (0.5, 10, 50)):
        topology = SHAPES[shape] | counting | TCP
        where = f"{down_s} s, {shape}, {name}"
        before = both_legs(at_s=0, room=0)
        during = decode_leg(fails="prefill_.*", by_s=5.5, at_s=0.9, room=2)
        after = [
            prefill_leg(
                fails="prefill_.*", by_s=down_s + 5.5, at_s=down_s + 1.1, room=2, computes_s=0
            ),
            *both_legs(at_s=down_s + 6, room=4),
        ]
        legs = [*before, during, *after]
        restart = [crash("P0", at_s=1, for_s=down_s)]
        yield Case(
            f"a successor learns of a failure after {where}",
            legs,
            topology=topology,
            faults=restart,
            max_sent={"Abort": 3 if shape == "pair" else 5},
            silent_from_s=down_s + 7,
        )
        exits = [Timed(1.2, lambda cluster: cluster.rank("D0").peers.engine_ended("P0", 0))]
        legs = [*before, replace(during, by_s=1.3), *after]
        yield Case(
            f"a successor at a new address is found after {where}",
            legs,
            topology=topology,
            faults=restart,
            calls=exits,
            host=NEW_ADDRESS,
            silent_from_s=down_s + 7,
            max_sent={"GET": down_s + 11},
        )


def _known_exits():
    for name, counting in COUNTING.items():
        closing = [Timed(1.01, lambda cluster: cluster.rank("D0").peers.closing("P0", 0))]
        yield Case(
            f"an exit that was observed drops the route, {name}",
            [*both_legs(at_s=0, room=0), *both_legs(at_s=1.2)],
            topology=counting,
            faults=[crash("P0", at_s=1, for_s=0.1)],
            calls=closing,
        )
        for down_s, engine in product((0.1, 9), ("D0", "D1")):
            legs = [
                decode_leg(ends=NO_RESULT),
                prefill_leg(at_s=down_s + 5, by_s=down_s + 5.5, attempt=1),
                leg_on(engine, at_s=down_s + 5.2, by_s=down_s + 5.5, attempt=1),
            ]
            yield Case(
                f"a dead decode's announcement gives way to {engine}, {down_s}, {name}",
                legs,
                topology=counting | TCP | TWO_DECODES,
                faults=[crash("D0", at_s=1, for_s=down_s)],
            )
    for transport, engine in product(("tcp", "nixl"), ("P0", "D0")):
        other = "D0" if engine == "P0" else "P0"
        knows = [
            on_rank(other, 1.5, lambda rank, engine=engine: rank.peers.confirm_quiet(engine, 0))
        ]
        yield Case(
            f"the peer of a drained {engine} knows its end, {transport}",
            both_legs(at_s=0),
            topology={"transport": transport},
            faults=[drain_of(engine, at_s=1, for_s=9)],
            facts=knows,
        )


def late_writes_of_predecessors():
    for transport, free_by_s in (("shm", 24), ("tcp", 3.3), ("nixl", 9), ("nvlink", 9)):
        faults = [late_write(late_s=10.0), fault("stale_resume", "P0", at_s=1, for_s=20)]
        yield Case(
            f"a replaced prefill writes on, {transport}",
            [
                prefill_leg(ends=NO_RESULT),
                decode_leg(fails="prefill_.*", by_s=3.1, free_by_s=free_by_s),
                *both_legs(at_s=10, hold_s=20),
            ],
            topology={"transport": transport},
            faults=faults,
        )


def sudden_stops():
    """An engine or its loop dies in the middle of each kind of work, and must do nothing more."""
    anyhow = {"ends": ANY_RESULT, "by_s": 300, "free_by_s": NEVER}
    legs = [
        prefill_leg(**anyhow, at_s=0.3),
        decode_leg(**anyhow, device_s=0.02),
        prefill_leg(**anyhow, room=2),
        decode_leg(**anyhow, room=4),
    ]
    legs += [
        decode_leg(**anyhow, room=6, wait_s=9),
        prefill_leg(**anyhow, room=6, abort_at_s=0.5),
        prefill_leg(**anyhow, room=8, dp=1),
        decode_leg(**anyhow, room=8),
    ]
    times = (0.001, 0.008, 0.014, 0.03, 0.31, 0.44, 0.503, 1.05, 4.002)
    for shape, engine, at_s in product(("dp by room", "dp by lookup"), ("P0", "D0"), times):
        topology = SHAPES[shape] | {"transport": "nixl", "counts_attempts": False}
        yield Case(
            f"{engine} dies at {at_s} s, {shape}",
            [leg for leg in legs if leg.at_s < at_s],
            topology=topology,
            faults=[crash(engine, at_s=at_s, for_s=30)],
        )
    for node in ("P0", "D0"):
        stop = [Timed(1, lambda cluster, node=node: cluster.rank(node).stop_loop("a bug"))]
        legs = both_legs(
            at_s=0, room=0, within_s=125, fails=".*_timeout", gap_s=NEVER, free_by_s=NEVER
        )
        yield Case(
            f"the loop of {node} stops",
            legs,
            calls=stop,
            facts=health_of(node, can_serve_at_s=[0.5], cannot_at_s=[1.1]),
            max_sent={"KeepAliveAck": 0},
            breaks=["S10", "R1", "L2"],
        )
    illegal = [
        Timed(
            1,
            lambda cluster: cluster.rank("P0").deliver(
                "WritePosted", Incarnation(FIRST_ROOM, 0, 0)
            ),
        )
    ]
    legs = [
        *both_legs(at_s=0, room=0, within_s=1.1, fails="illegal_fact", wait_s=9),
        *both_legs(at_s=2),
    ]
    yield Case("an illegal fact fails only its request", legs, calls=illegal, breaks=["S10"])


def listings():
    yield from _odd_listings()
    yield from _repeated_registrations()


def _odd_listings():
    mismatch = [Timed(0, answering(lambda *answer: (MISMATCH, None)))]
    yield Case(
        "the topologies do not fit",
        [decode_leg(fails="topology_mismatch")],
        calls=mismatch,
        max_sent={"GET": 1},
    )
    reused = [Timed(1, listing(lambda node, epoch: Listing(0, "another address")))]
    yield Case(
        "a successor reuses an epoch",
        [*both_legs(at_s=0, room=0), decode_leg(fails="epoch_conflict", by_s=9.1, at_s=9, room=2)],
        faults=[crash("P0", at_s=1, for_s=1)],
        calls=reused,
    )
    for second, optional, ends in (
        ((2, 3), (), "ok"),
        ((2,), (), "layout_mismatch"),
        ((2,), (3,), "ok"),
        ((2,), (2, 3), "layout_mismatch"),
    ):

        def with_layers(node, epoch, second=second):
            return Listing(epoch, layers=(0, 1) if "pp0" in node else second)

        stages = [Timed(0, listing(with_layers))]
        group = PageGroup("", 0, 32, layers=(0, 1, 2, 3), optional_layers=optional)
        host = {
            "configured": lambda config, group=group: (
                config._replace(groups=(group,)) if config.engine == "D0" else config
            )
        }
        yield Case(
            f"the last stage has layers {second}, and {optional} are optional",
            both_legs(at_s=0, ends=ends),
            topology=SHAPES["pp"],
            calls=stages,
            host=host,
        )


def _repeated_registrations():
    forget = [Timed(1, lambda cluster: cluster.engine("P0").detectors[0].watch.answered(404, 0))]
    yield Case(
        "a rank that is not listed registers again",
        both_legs(at_s=2),
        calls=forget,
        facts=health_of("P0", can_serve_at_s=[1.1], cannot_at_s=[1.0001]),
    )
    for name, counting in COUNTING.items():
        topology = SHAPES["dp by lookup"] | counting
        for ends, abort_at_s in (("ok", None), ("aborted", 0.1)):
            legs = [
                prefill_leg(ends=ends, by_s=3.9, abort_at_s=abort_at_s),
                decode_leg(ends=ends, by_s=3.9, at_s=2.5),
            ]
            yield Case(
                f"a restarted server gets a DP rank again at once, {ends}, {name}",
                legs,
                topology=topology,
                faults=[fault("bootstrap_amnesia", "B0", at_s=0.2, for_s=0.1)],
            )
        yield Case(
            f"a DP rank is registered again before it expires, {name}",
            [prefill_leg(by_s=301, computes_s=290), decode_leg(at_s=300, by_s=301)],
            topology=topology,
        )


def full_tables():
    for name, counting in COUNTING.items():
        quota_of_two = {"prefill.backlog.UNOPENED_MAX": 2}
        waiting = []
        for room in (0, 1):
            waiting += [decode_leg(room=room, by_s=5.2), prefill_leg(room=room, at_s=5, by_s=5.2)]
        legs = [
            *waiting,
            decode_leg(fails="too_many_rooms", by_s=1.1, at_s=1, room=2),
            *both_legs(at_s=2, room=3),
            decode_leg(at_s=6, by_s=7.2, room=4),
            prefill_leg(at_s=7, by_s=7.2, room=4),
        ]
        yield Case(
            f"decode announces too many rooms, {name}",
            legs,
            topology=counting,
            facts=[
                Timed(2, lambda cluster: cluster.rank("P0").host.counts["dropped too_many_rooms"])
            ],
            limits=quota_of_two,
        )
        legs = [decode_leg(fails="aborted", room=room, abort_at_s=0.1) for room in (0, 1)]
        legs += [
            decode_leg(at_s=1, by_s=2.2, room=2),
            prefill_leg(at_s=2, by_s=2.2, room=2),
            prefill_leg(fails="aborted", by_s=4.1, at_s=3, room=1),
        ]
        yield Case(
            f"an aborted announcement gives way, {name}",
            legs,
            topology=counting,
            limits=quota_of_two,
        )
        legs = [
            leg
            for room in range(7)
            for leg in both_legs(
                at_s=0, room=room, within_s=33, fails="(prefill|decode)_.*", gap_s=99, free_by_s=39
            )
        ]
        yield Case(
            f"a mass failure is handled in slices, {name}",
            [*legs, *both_legs(at_s=65, room=9)],
            topology=counting | {"transport": "nixl"},
            faults=[partition(at_s=1, for_s=60)],
            limits={"ranks.timers.SLICE": 2},
        )
    small = {
        "ranks.attempt_numbers.ENDED_MAX": 1,
        "ranks.attempt_numbers.FORGOTTEN_MAX": 1,
        "machine.MEMO_LIMIT": 4,
    }
    legs = [
        leg
        for room in range(3)
        for leg in both_legs(at_s=room, room=room, fails="aborted", abort_at_s=room)
    ]
    bounded = [Timed(30, lambda cluster: cluster.rank("D0").kept()["room_numbers"] == 1)]
    yield Case(
        "old room numbers are evicted",
        [*legs, *both_legs(at_s=400, room=0, attempt=1)],
        topology=UNCOUNTED,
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
            prefill_leg(fails="bootstrap_timeout", by_s=ends_s + 1, after_s=ends_s),
            prefill_leg(fails="bootstrap_timeout", by_s=126, after_s=125, at_s=5, room=2),
        ]
        yield Case(
            f"the {clock} clock jumps by {offset_s} s",
            legs,
            faults=[fault("clock_offset", "P0", at_s=1, for_s=1, offset_s=offset_s)],
            values={"deadline_clock": clock},
        )


FAMILIES = (
    successors,
    late_writes_of_predecessors,
    sudden_stops,
    listings,
    full_tables,
    clock_jumps,
)
