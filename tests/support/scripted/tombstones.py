"""Cases that state how long a rank remembers a room whose request has ended."""

from kvpoll.statemachine.ranks.messages import Abort
from support.scripted.cases import Case, Sends
from support.scripted.disturbances import Timed, fault, on_rank, partition
from support.scripted.legs import ANY_RESULT, FIRST_ROOM, both_legs, decode_leg, prefill_leg
from support.scripted.topologies import COUNTING, LOOKUP, SHAPES, TCP, UNCOUNTED

GET = "GET /route"
ROOM = (FIRST_ROOM, 0)
ABORTED_EARLY = decode_leg(fails="aborted", by_s=2.1, at_s=1.5, abort_at_s=2)
ABORTED_LEGS = [
    prefill_leg(ends=ANY_RESULT, by_s=130, gap_s=99),
    decode_leg(fails="aborted", by_s=2.1, abort_at_s=2),
]
OUTAGE = [fault("bootstrap_crash", "B0", at_s=1, for_s=500)]


def kept_until(until_s):
    """The facts that decode deletes the first room within a second of this time."""
    return [
        on_rank("D0", until_s - 1, lambda rank: FIRST_ROOM in rank.rooms),
        on_rank("D0", until_s + 1, lambda rank: FIRST_ROOM not in rank.rooms),
    ]


def tombstones():
    """Decode keeps a room for 20 s, or for longer if prefill may not know of its end.

    That is 120 s while prefill may hold the request, and 280 s while it may yet get it.
    """
    one_stage = [fault("partition", "P0/pp0", at_s=1, for_s=500, peer="D0")]
    for name, until_s, legs, topology, faults in (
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
            [
                prefill_leg(fails="aborted", by_s=2.1, abort_at_s=2, gap_s=9),
                decode_leg(fails="aborted", by_s=2.1, free_by_s=3),
            ],
            TCP,
            [
                fault("message_loss", "P0", at_s=1, for_s=2, message="AbortAck"),
                partition(at_s=2.5, for_s=99),
            ],
        ),
        ("a success with a dummy rank", 20, both_legs(at_s=0, room=0), SHAPES["mla"], []),
        (
            "a success with a silent dummy rank",
            120,
            both_legs(at_s=0, room=0),
            SHAPES["mla"],
            [partition(at_s=1, for_s=500)],
        ),
        ("a lookup of the topology", 122, [ABORTED_EARLY], {}, OUTAGE),
        (
            "a lookup of an endpoint",
            122,
            [prefill_leg(room=1, dp=1), decode_leg(room=1), ABORTED_EARLY],
            SHAPES["dp by room"],
            OUTAGE,
        ),
        ("a lookup of a DP rank", 282, [ABORTED_EARLY], LOOKUP, []),
        (
            "a lookup that cannot succeed",
            20,
            [decode_leg(fails="dp_conflict", named_dp=5)],
            LOOKUP,
            [],
        ),
    ):
        yield Case(
            f"the tombstone of {name}",
            legs,
            topology=topology,
            faults=faults,
            values={"dp_query_retry_s": 2},
            facts=kept_until(until_s),
            sends=[Sends("D0", GET, from_s=until_s + 1, until_s=400, count=0)],
            breaks=["L2"],
        )


def late_aborts():
    for cause, until_s, lookups in (("client_left", 122, 10), ("engine_crashed", 22, 0)):
        calls = [on_rank("D0", 2, lambda rank, cause=cause: rank.abort(ROOM, cause))]
        asked = [Sends("D0", GET, from_s=3, until_s=13, count=lookups)]
        yield Case(
            f"a lookup after {cause}",
            [decode_leg(ends=cause, by_s=2.1, at_s=1.5)],
            faults=OUTAGE,
            calls=calls,
            facts=kept_until(until_s),
            sends=asked,
        )
        legs = [prefill_leg(ends=ANY_RESULT, by_s=40, gap_s=99), decode_leg(ends=cause, by_s=2.1)]
        yield Case(
            f"a silent prefill after {cause}",
            legs,
            topology=TCP,
            faults=[partition(at_s=1, for_s=500)],
            calls=calls,
            facts=kept_until(until_s),
        )
    yield Case(
        "no late lookup if that is turned off",
        [ABORTED_EARLY],
        faults=OUTAGE,
        values={"late_search": "no"},
        facts=kept_until(22),
        sends=[Sends("D0", GET, from_s=3, until_s=99, count=0)],
    )
    yield Case(
        "an answered abort is not repeated",
        ABORTED_LEGS,
        faults=[partition(at_s=3, for_s=5)],
        sends=[Sends("D0", "Abort", from_s=0, until_s=99, count=1)],
    )


def deleted_rooms():
    """A rank remembers a deleted room only if it may still hear of it, or has counted it up."""
    failure = both_legs(at_s=0, room=0, fails="aborted", abort_at_s=0.1, gap_s=9)
    retry = both_legs(at_s=1, room=0, attempt=1)
    for name, legs, topology, faults, upcoming in (
        ("a success", both_legs(at_s=0, room=0), UNCOUNTED, [], 0),
        ("a failure", failure, UNCOUNTED, [], 1),
        ("two uses", [*both_legs(at_s=0, room=0), *retry], UNCOUNTED, [], 2),
        ("a numbered retry", retry, {}, [], 0),
        (
            "a numbered retry of a deleted failure",
            [*failure, *both_legs(at_s=200, room=0, attempt=1)],
            {},
            [],
            2,
        ),
        (
            "a success with a silent peer",
            both_legs(at_s=0, room=0),
            UNCOUNTED,
            [partition(at_s=15, for_s=10), partition(at_s=145, for_s=10)],
            1,
        ),
    ):
        facts = [
            on_rank(node, 800, lambda rank, n=upcoming: rank.upcoming(FIRST_ROOM) == n)
            for node in ("P0", "D0")
        ]
        yield Case(
            f"the next attempt long after {name}",
            legs,
            topology=topology,
            faults=faults,
            facts=facts,
        )
    legs = [
        *both_legs(at_s=0, room=0),
        *both_legs(at_s=290, room=0, within_s=30.2, attempt=1, gap_s=30),
    ]
    facts = [
        on_rank("D0", 280, lambda rank: rank.upcoming(FIRST_ROOM) == 1),
        on_rank("D0", 319, lambda rank: rank.numbers.size),
    ]
    yield Case("decode counts on while prefill may remember", legs, topology=UNCOUNTED, facts=facts)

    def abort_again(cluster):
        cluster.hand(
            "P0", next(message for _, _, message in cluster.messages if isinstance(message, Abort))
        )

    gone = [on_rank("P0", 201, lambda rank: not rank.rooms)]
    for name, counting in COUNTING.items():
        yield Case(
            f"a repeated abort brings no room back, {name}",
            failure,
            topology=counting,
            calls=[Timed(200, abort_again)],
            facts=gone,
            sends=[Sends("P0", "AbortAck", from_s=199, until_s=201, count=1)],
        )
    legs = [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(fails="aborted", by_s=200.2, at_s=200, abort_at_s=200),
    ]
    yield Case("an orphan's late abort brings no room back", legs, topology=UNCOUNTED, facts=gone)
