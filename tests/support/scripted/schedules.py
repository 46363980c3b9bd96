"""Cases that state how often a rank sends something, and how long it keeps a route or a peer."""

from itertools import product

from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.ranks.host import Listing
from kvpoll.statemachine.ranks.messages import WriteRequest
from support.scripted.cases import Case, Sends
from support.scripted.disturbances import (
    NEW_ADDRESS,
    NO_HEARTBEATS,
    counted,
    crash,
    drain_of,
    fault,
    health_of,
    late_write,
    on_rank,
    partition,
)
from support.scripted.faults import STUCK_LEGS
from support.scripted.legs import (
    ANY_RESULT,
    FIRST_ROOM,
    NEVER,
    NO_RESULT,
    both_legs,
    decode_leg,
    prefill_leg,
)
from support.scripted.rivals import announcers, early_rivals, rival_replicas, rivals, wrong_partners
from support.scripted.tombstones import GET, ROOM, deleted_rooms, late_aborts, tombstones
from support.scripted.topologies import COUNTING, LOOKUP, SHAPES, TCP, TWO_DECODES, UNCOUNTED

QUERY = "POST /query_dp_ranks"
REGISTER = "POST /register_dp_rank"


def _ignore_keep_alives(rank):
    rank.inbox.receive_keep_alive = lambda own, message: None


def keep_alives():
    """Until prefill answers, their interval is the request's age. After that it is 10 s."""
    yield from _keep_alive_intervals()
    yield from _answers_and_renewals()


def _keep_alive_intervals():
    yield Case(
        "keep-alives back off",
        [decode_leg(fails="aborted", by_s=9.1, wait_s=50, abort_at_s=9)],
        sends=[Sends("D0", "KeepAlive", from_s=0, until_s=9, count=5)],
    )
    legs = [
        prefill_leg(by_s=25.2),
        decode_leg(by_s=25.2, wait_s=25),
        *both_legs(at_s=8, room=2, within_s=4.2, gap_s=4),
    ]
    yield Case(
        "an answer ends the early keep-alives, and a young request has none",
        legs,
        sends=[Sends("D0", "KeepAlive", from_s=0, until_s=30, count=3)],
    )
    legs = [decode_leg(by_s=5.2, wait_s=5), prefill_leg(at_s=4.5, by_s=5.2), *both_legs(at_s=0.1)]
    yield Case(
        "one request's end cancels no other's keep-alive",
        legs,
        sends=[Sends("D0", "KeepAlive", from_s=0, until_s=1.2, count=2)],
    )


def _answers_and_renewals():
    for shape, node, count in (("pair", "P0", 1), ("mla", "P0/tp1", 0)):
        legs = [
            prefill_leg(fails="aborted", by_s=3.1, abort_at_s=3, gap_s=9),
            decode_leg(fails="aborted", by_s=3.1, wait_s=2),
        ]
        yield Case(
            f"a former waiter gets no extra status, {shape}",
            legs,
            topology=SHAPES[shape],
            sends=[Sends(node, "Status", from_s=0, until_s=9, count=count)],
        )
    legs = [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(fails="aborted", by_s=1.2, at_s=1),
    ]
    yield Case(
        "a failed dummy rank answers no metadata",
        legs,
        topology=SHAPES["mla"],
        sends=[Sends("P0/tp1", "Status", from_s=0, until_s=9, count=0)],
    )
    for shape in ("pair", "groups"):
        deaf = [on_rank("P0", 0, _ignore_keep_alives)]
        legs = both_legs(at_s=0, room=0, within_s=30.3, gap_s=15, pages=6)
        yield Case(
            f"each completed chunk renews once, {shape}",
            legs,
            topology=SHAPES[shape],
            calls=deaf,
            facts=[counted("P0", "deadline_renewed", count=2)],
        )
    loss = [fault("message_loss", "D0/tp1", at_s=0, for_s=1, message="WriteGrant")]
    topology = SHAPES["tp 1 to 2"] | {"transport": "unfenced"}
    unwritten = [on_rank("P0", 1, lambda rank: not rank.held)]
    yield Case(
        "only a missing grant is asked for again",
        both_legs(at_s=0, room=0, within_s=2.5),
        topology=topology,
        faults=loss,
        facts=unwritten,
        sends=[Sends("D0/tp0", "WriteGrant", from_s=0, until_s=9, count=1)],
    )


def registrations():
    """A DP rank is registered again every 4 s until decode has found the request."""
    yield from _registrations_of_dp_ranks()
    yield from _registrations_during_errors()


def _registrations_of_dp_ranks():
    for name, legs, topology, count in (
        (
            "that nobody asks for",
            [prefill_leg(by_s=14.3), decode_leg(at_s=14, by_s=14.3)],
            LOOKUP,
            4,
        ),
        (
            "that is young",
            [
                prefill_leg(by_s=5.3),
                decode_leg(at_s=5, by_s=5.3),
                prefill_leg(at_s=3, by_s=5.3, room=2),
                decode_leg(at_s=5, by_s=5.3, room=2),
            ],
            LOOKUP,
            3,
        ),
        (
            "whose decode waits for memory",
            [prefill_leg(by_s=14.3), decode_leg(by_s=14.3, wait_s=14)],
            LOOKUP,
            1,
        ),
        (
            "that has failed",
            [
                prefill_leg(fails="aborted", abort_at_s=0.1),
                decode_leg(fails="aborted", by_s=16, at_s=14),
            ],
            LOOKUP,
            1,
        ),
    ):
        yield Case(
            f"the DP rank of a request {name}",
            legs,
            topology=topology,
            sends=[Sends("P0/dp0", REGISTER, from_s=0, until_s=99, count=count)],
        )


def _registrations_during_errors():
    errors = [fault("bootstrap_error", "B0", at_s=-1, for_s=9, share=1.0)]
    yield Case(
        "a served request is not registered any more",
        both_legs(at_s=0, room=2, named_dp=0, within_s=9),
        topology=LOOKUP,
        faults=errors,
        sends=[Sends("P0/dp0", REGISTER, from_s=9.5, until_s=99, count=0)],
    )
    legs = []
    for room in range(3):
        legs += [prefill_leg(by_s=9.3, room=room), decode_leg(at_s=9, by_s=9.3, room=room)]
    yield Case(
        "a server that answers again gets the backlog at once",
        legs,
        topology=LOOKUP,
        faults=errors,
        sends=[
            Sends("P0/dp0", REGISTER, from_s=0.5, until_s=7.5, count=7),
            Sends("P0/dp0", REGISTER, from_s=7.5, until_s=8.5, count=3),
        ],
    )
    legs = [
        prefill_leg(by_s=2.3),
        prefill_leg(at_s=0.5, by_s=3.3, attempt=1, dp=1),
        decode_leg(at_s=2, by_s=2.3),
        decode_leg(at_s=3, by_s=3.3, attempt=1),
    ]
    yield Case("numbered attempts have an entry each", legs, topology=LOOKUP | COUNTING["counted"])
    faults = [
        fault("bootstrap_amnesia", "B0", at_s=0, for_s=0.1),
        fault("bootstrap_error", "B0", at_s=0, for_s=99, share=1.0),
    ]
    yield Case(
        "five quick registrations, then one every 30 s",
        both_legs(at_s=140),
        faults=faults,
        sends=[
            Sends("P0", "PUT /route", from_s=0, until_s=40, count=5),
            Sends("P0", "PUT /route", from_s=40, until_s=90, count=2),
        ],
        facts=health_of("P0", cannot_at_s=[50]),
    )
    yield Case(
        "only refusals shorten a lookup",
        both_legs(at_s=0, room=0, within_s=9),
        faults=errors,
        values={"topology_refused_attempts": 2},
    )


def conflict_checks():
    by_room = SHAPES["dp by room"]
    legs = [
        decode_leg(by_s=2.4),
        prefill_leg(at_s=2.2, by_s=2.4),
        decode_leg(at_s=2.3, by_s=2.9, room=2),
        prefill_leg(at_s=2.7, by_s=2.9, room=2),
    ]
    errors = [fault("bootstrap_error", "B0", at_s=1.2, for_s=0.5, share=1.0)]
    yield Case(
        "only a room that has waited is checked for a conflict",
        legs,
        topology=by_room,
        faults=errors,
        sends=[Sends("P0/dp0", QUERY, from_s=0.9, until_s=9, count=3)],
    )
    legs = [prefill_leg(at_s=1.2, by_s=9.3), decode_leg(by_s=9.3, wait_s=9)]
    yield Case(
        "an admitted request is not checked for a conflict",
        legs,
        topology=by_room,
        sends=[Sends("P0/dp0", QUERY, from_s=1.2, until_s=99, count=0)],
    )
    legs = [
        *both_legs(at_s=0, room=0),
        prefill_leg(fails="dp_conflict", by_s=2.1, at_s=2, attempt=1, dp=1),
        decode_leg(fails="dp_conflict", by_s=3.6, at_s=2, attempt=1, wait_s=50),
    ]
    yield Case("a tombstone does not hide the conflict of a retry", legs, topology=by_room)
    legs = [
        prefill_leg(fails="dp_conflict", dp=1),
        decode_leg(ends=ANY_RESULT, by_s=131, after_s=120),
    ]
    yield Case(
        "no conflict is relayed if late searches are off",
        legs,
        topology=by_room,
        values={"late_search": "no"},
        max_sent={"POST": 0},
        breaks=["L2"],
    )


def routes():
    """Topology and endpoint are looked up again exactly if the route may lead to a predecessor."""
    hidden = {"values": {"announced_timeout_s": 50}}
    for name, legs, more, lookups in (
        (
            "an abort of prefill",
            [
                prefill_leg(fails="aborted", by_s=1.1, abort_at_s=1, gap_s=9),
                decode_leg(fails="aborted", by_s=1.1),
            ],
            {},
            0,
        ),
        (
            "an admission timeout",
            [decode_leg(fails="admission_timeout", by_s=61, wait_s=NEVER)],
            {},
            0,
        ),
        ("a waiting timeout", [decode_leg(fails="waiting_timeout", by_s=121)], {}, 2),
        (
            "a request that prefill never got",
            [decode_leg(fails="never_opened", by_s=51)],
            hidden,
            2,
        ),
        ("a lost prefill", both_legs(at_s=0, room=0), {"faults": [partition(at_s=1, for_s=60)]}, 2),
        (
            "another instance",
            both_legs(at_s=0, room=0),
            {
                "calls": [
                    on_rank("D0", 1, lambda rank: rank.peers.meet("P0", Listing(1, "there")))
                ],
                "host": NO_HEARTBEATS,
            },
            2,
        ),
    ):
        yield Case(
            f"the route after {name}",
            [*legs, *both_legs(at_s=200)],
            sends=[Sends("D0", GET, from_s=199, until_s=201, count=lookups)],
            **more,
        )
    forgotten = []
    for node in ("P0", "D0"):
        forgotten.append(on_rank(node, 25, lambda rank: rank.peers.instances()))
        forgotten.append(on_rank(node, 40, lambda rank: not rank.peers.instances()))
    yield Case(
        "a lost peer without rooms gets no heartbeats",
        both_legs(at_s=0),
        faults=[partition(at_s=1, for_s=60)],
        facts=forgotten,
        sends=[Sends("D0", GET, from_s=1, until_s=99, count=0)],
    )


def exits():
    legs = [
        *both_legs(at_s=0, room=0, within_s=6.2, gap_s=6),
        prefill_leg(room=2, by_s=3.2, gap_s=3),
        decode_leg("D1", room=2, by_s=3.2),
    ]
    notices = [
        Sends("P0", "Leaving", from_s=1, until_s=1.1, count=2),
        Sends("P0", "Goodbye", from_s=1, until_s=3, count=0),
        Sends("P0", "Goodbye", from_s=3, until_s=3.2, count=1),
    ]
    yield Case(
        "each decode gets its goodbye with its last request",
        legs,
        topology=TWO_DECODES,
        faults=[drain_of("P0", at_s=1, for_s=1)],
        sends=notices,
    )
    for name, kind, options, exit_s in (
        ("waits for a first", "bootstrap_slow", {"slow_s": 1.0}, 2),
        ("skips a repeated", "bootstrap_error", {"share": 1.0}, 0.3),
    ):
        drain = [on_rank("D0", 0.3, lambda rank: rank.drain())]
        facts = [
            on_rank("D0", exit_s - 0.1, lambda rank: not rank.is_drained),
            on_rank("D0", exit_s + 0.1, lambda rank: rank.is_drained),
        ]
        yield Case(
            f"a drain {name} lookup",
            [decode_leg(fails="aborted", abort_at_s=0.1)],
            faults=[fault(kind, "B0", at_s=-1, for_s=9, **options)],
            calls=drain,
            facts=facts,
            breaks=["R1"],
        )
    drain = [drain_of("D0", at_s=2, for_s=1)]
    yield Case(
        "a drain waits for quarantined pages",
        STUCK_LEGS,
        faults=[late_write(late_s=20), *drain],
        facts=[on_rank("D0", 15, lambda rank: not rank.is_drained)],
    )
    for retry_s, until_s in ((0, 6), (0.2, 1.5)):
        calls = [on_rank("P0", until_s, lambda rank: rank.peers.engine_ended("D0", 0))]
        faults = [
            fault("write_unsettled", "P0", at_s=0, for_s=1, share=1.0),
            crash("D0", at_s=1, for_s=50),
        ]
        legs = [
            prefill_leg(fails="transfer_.*", free_by_s=until_s + 0.1),
            decode_leg(fails="transfer_.*", free_by_s=NEVER),
        ]
        yield Case(
            f"decode's exit settles a failed write, {retry_s}",
            legs,
            faults=faults,
            values={"heartbeat_retry_s": retry_s},
            calls=calls,
        )


def moved_prefills():
    for transport, down_s in product(("tcp", "shm"), (0.1, 9)):
        legs = [
            *both_legs(at_s=0, room=0),
            decode_leg(fails="prefill_.*", by_s=5.5, at_s=0.95, room=2, free_by_s=down_s + 6),
            prefill_leg(
                fails="prefill_.*", by_s=down_s + 6, at_s=down_s + 1.1, room=2, computes_s=0
            ),
        ]
        crashes = [crash("P0", at_s=1, for_s=down_s)]
        yield Case(
            f"missed heartbeats lead to a moved successor, {transport}, {down_s}",
            legs,
            topology={"transport": transport},
            faults=crashes,
            host=NEW_ADDRESS,
            sends=[Sends("D0", GET, from_s=down_s + 6, until_s=99, count=0)],
        )
    ended = [on_rank("D0", 1.2, lambda rank: rank.peers.engine_ended("P0", 0))]
    crashes = [crash("P0", at_s=1, for_s=50)]
    yield Case(
        "nobody looks for the successor of a success",
        both_legs(at_s=0, room=0),
        topology=SHAPES["mla"] | TCP,
        faults=crashes,
        calls=ended,
        sends=[Sends("D0", GET, from_s=1.2, until_s=99, count=0)],
    )
    legs = [prefill_leg(ends=NO_RESULT, gap_s=9), decode_leg(fails="prefill_.*", by_s=1.3)]
    yield Case(
        "one query a second looks for the successors of an engine",
        legs,
        topology=SHAPES["pp"] | TCP,
        faults=crashes,
        calls=ended,
        sends=[Sends("D0", GET, from_s=2, until_s=12, count=10)],
    )
    faults = [late_write(late_s=10.0), fault("stale_resume", "P0", at_s=1, for_s=20)]
    yield Case(
        "a successor gets no repeated aborts",
        [prefill_leg(ends=NO_RESULT), decode_leg(fails="prefill_.*", by_s=3.1, free_by_s=24)],
        faults=faults,
        sends=[
            Sends("D0", "Abort", from_s=4, until_s=99, count=0),
            Sends("D0", GET, from_s=4, until_s=99, count=0),
        ],
    )


def odd_moments():
    hangs = [on_rank("P0", 0, lambda rank: rank.progressed())]
    legs = [
        prefill_leg(fails="aborted", abort_at_s=0.1),
        decode_leg(fails="aborted", by_s=126, at_s=125, wait_s=50),
    ]
    yield Case("a hung prefill still reports a failure", legs, calls=hangs)
    ended = [on_rank("D0", 1.2, lambda rank: rank.peers.engine_ended("P0", 0))]
    crashes = [crash("P0", at_s=1, for_s=3)]
    yield Case(
        "a successor is told once and again for the gap in its serials",
        [prefill_leg(ends=NO_RESULT, gap_s=9), decode_leg(fails="prefill_.*", by_s=1.3)],
        topology=TCP,
        faults=crashes,
        calls=ended,
        host=NEW_ADDRESS,
        sends=[Sends("D0", "Abort", from_s=2, until_s=99, count=2)],
    )
    drain = [on_rank("P0", 0, lambda rank: rank.drain())]
    empty = [on_rank("P0", 2, lambda rank: not any(rank.kept().values()))]
    yield Case(
        "a drain keeps nothing of a rejected request",
        [prefill_leg(fails="endpoint_draining", by_s=1.1, at_s=1)],
        topology=UNCOUNTED,
        calls=drain,
        facts=empty,
        breaks=["R1"],
    )
    own = Incarnation(*ROOM, 0)
    asks = [on_rank("D0", 1, lambda rank: rank.receive(WriteRequest(own, "P0", own)))]
    yield Case(
        "no grant before the pages are published",
        [prefill_leg(by_s=2.2), decode_leg(by_s=2.2, wait_s=2)],
        calls=asks,
        max_sent={"WriteGrant": 0},
    )

    def evict_during_drain(rank):
        rank.drain()
        rank.deliver("RoomEvicted", own._replace(room=FIRST_ROOM + 2))

    evicts = [on_rank("P0", 1, evict_during_drain)]
    legs = [
        decode_leg(fails="never_opened", by_s=1.1),
        decode_leg(fails="aborted", room=2, at_s=0.05, abort_at_s=0.1),
    ]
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
