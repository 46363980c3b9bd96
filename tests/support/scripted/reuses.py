"""Cases in which a room is used again while its previous request is not yet over."""

from itertools import product

from support.scripted.cases import Case
from support.scripted.disturbances import counted, drain_of, late_write, on_rank, partition
from support.scripted.legs import FIRST_ROOM, NO_RESULT, both_legs, decode_leg, prefill_leg
from support.scripted.topologies import COUNTING, LOOKUP, TCP, TWO_DECODES, UNCOUNTED


def second_uses():
    for (name, counting), tp in product(COUNTING.items(), (1, 2)):
        topology = counting | {"decode": {"count": 2, "tp": tp}}
        where = f"tp {tp}, {name}"
        legs = [
            prefill_leg(at_s=2, by_s=2.3),
            decode_leg(by_s=2.3),
            decode_leg("D1", fails="room_in_use", by_s=1.2, at_s=1),
        ]
        yield Case(
            f"two decodes announce one attempt, {where}", legs, topology=topology, breaks=["L2"]
        )
        holder = [
            prefill_leg(fails="aborted", by_s=0.3, free_by_s=4.1),
            decode_leg(fails="aborted", abort_at_s=0.1),
        ]
        legs = [
            *holder,
            decode_leg(fails="aborted", by_s=1.6, at_s=1, attempt=1, abort_at_s=1.5),
            *both_legs(at_s=6, room=0, within_s=2, attempt=2),
        ]
        yield Case(
            f"a deferred retry is withdrawn, {where}",
            legs,
            topology=topology | TCP,
            faults=[late_write(late_s=3)],
            facts=[on_rank("P0", 2, lambda rank, tp=tp: rank.kept()["early"] == tp)],
        )
        legs = [
            *holder,
            decode_leg("D1", fails="aborted", by_s=1.6, at_s=1, attempt=1, abort_at_s=1.5),
            decode_leg(at_s=1.2, by_s=5, attempt=2),
            prefill_leg(at_s=4, by_s=5, attempt=2),
        ]
        yield Case(
            f"another decode's retry stays deferred, {where}",
            legs,
            topology=topology | TCP,
            faults=[late_write(late_s=3)],
            breaks=["L2"],
        )
        legs = [
            *holder,
            *both_legs(
                at_s=1, room=0, within_s=3, fails="aborted|room_in_use", attempt=1, abort_at_s=1.2
            ),
        ]
        yield Case(
            f"nothing may be deferred, {where}",
            legs,
            topology=topology | TCP,
            faults=[late_write(late_s=3)],
            limits={"prefill.backlog.EARLY_MAX": 0},
            facts=[counted("P0", "attempt_ahead", count=0)],
        )


def uses_during_an_abort():
    for name, counting in COUNTING.items():
        holder = [
            prefill_leg(fails="aborted", by_s=1.1, free_by_s=2),
            decode_leg(fails="aborted", by_s=1.1, abort_at_s=1, free_by_s=2),
        ]
        legs = [
            *holder,
            *both_legs(at_s=1.1, room=0, within_s=0.7, attempt=1),
            *both_legs(at_s=1.2, room=0, within_s=0.9, attempt=2),
            *both_legs(at_s=1.25, room=2),
        ]
        yield Case(
            f"two retries wait in turn, {name}",
            legs,
            topology=counting,
            faults=[late_write(late_s=1.5)],
        )
        legs = [
            *holder,
            prefill_leg(at_s=1.1, by_s=3.3, attempt=1),
            decode_leg("D1", at_s=3, by_s=3.3, attempt=1),
        ]
        yield Case(
            f"a drain serves a retry that waits, {name}",
            legs,
            topology=counting | TWO_DECODES,
            faults=[late_write(late_s=1.5), drain_of("P0", at_s=1.2, for_s=1)],
        )
        legs = [
            *both_legs(at_s=0, room=0, within_s=9.2, gap_s=9),
            decode_leg(fails="never_opened", by_s=2.7, at_s=0.5, room=2, wait_s=50),
        ]
        yield Case(
            f"a drain refuses a request without memory, {name}",
            legs,
            topology=counting,
            faults=[drain_of("P0", at_s=1, for_s=1)],
        )
        legs = [
            decode_leg(fails="prefill_.*|decode_.*", by_s=45, free_by_s=70),
            prefill_leg(at_s=40, by_s=40.5, attempt=1),
            decode_leg("D1", at_s=40.1, by_s=40.5, attempt=1),
        ]
        yield Case(
            f"a silent decode's announcement gives way, {name}",
            legs,
            topology=counting | TWO_DECODES,
            faults=[partition(at_s=1, for_s=60)],
        )


def uncounted_uses():
    legs = [
        leg for attempt in range(20) for leg in both_legs(at_s=attempt, room=0, attempt=attempt)
    ]
    bounded = [on_rank("P0", 21, lambda rank: len(rank.attempts.uses[FIRST_ROOM]) <= 17)]
    yield Case("twenty uses of one room", legs, topology=UNCOUNTED, facts=bounded)
    legs = [
        *both_legs(at_s=0, room=0, fails="aborted", abort_at_s=0.1, gap_s=9),
        decode_leg(fails="aborted", by_s=400.2, at_s=400, attempt=1, abort_at_s=400),
        prefill_leg(fails="aborted", by_s=402.2, at_s=401, attempt=1),
    ]
    yield Case("the abort of a retry comes after the tombstone", legs, topology=UNCOUNTED)
    legs = [
        prefill_leg(by_s=1.2, at_s=1, attempt=1),
        decode_leg(fails="prefill has computed.*", by_s=1.2),
        decode_leg("D1", fails="never_opened", by_s=3.5, at_s=1.3, attempt=1),
    ]
    yield Case(
        "the KV has gone to the use before", legs, topology=UNCOUNTED | TWO_DECODES, breaks=["L2"]
    )
    legs = [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        prefill_leg(fails="declined", by_s=4.2, after_s=4, at_s=2, attempt=1),
        decode_leg(ends=NO_RESULT, at_s=3, attempt=1, declines="declined"),
    ]
    yield Case("decode declines the retry of an orphan", legs, topology=UNCOUNTED)
    for at_s in (0, 0.5):
        legs = [
            prefill_leg(at_s=1, by_s=6.5, gap_s=5),
            decode_leg(by_s=6.5),
            decode_leg(fails="room_in_use", by_s=at_s + 0.1, at_s=at_s, attempt=1),
            prefill_leg(fails="room_in_use", by_s=4, at_s=2, attempt=1, dp=1),
        ]
        yield Case(f"a duplicate at {at_s} s waits for the holder's lookup", legs, topology=LOOKUP)
    legs = [
        *both_legs(at_s=0, room=0, within_s=2.4, gap_s=2),
        decode_leg(fails="room_in_use", by_s=1.1, at_s=1, attempt=1),
        *both_legs(at_s=5, room=0, attempt=2),
    ]
    yield Case("the lookup of a duplicate does not take a retry's DP rank", legs, topology=LOOKUP)
    legs = [
        *both_legs(at_s=0, room=0, within_s=2.4, gap_s=2),
        decode_leg(fails="room_in_use", by_s=1.1, at_s=1, attempt=1, named_dp=7),
    ]
    yield Case(
        "the lookup of a duplicate fails",
        legs,
        topology=LOOKUP,
        facts=[on_rank("D0", 1.2, lambda rank: not rank.kept()["untold"])],
    )
    legs = [
        prefill_leg(by_s=2.3),
        prefill_leg(at_s=0.5, by_s=1.3, attempt=1, dp=1),
        decode_leg(at_s=1, by_s=1.3, attempt=1),
        decode_leg("D1", at_s=2, by_s=2.3),
    ]
    yield Case(
        "two requests register one room before either is asked for",
        legs,
        topology=LOOKUP | TWO_DECODES,
    )
