"""Cases for the rarer branches: unusual caches and calls, peers' names, and features that are off."""

from itertools import product

from kvpoll.statemachine.groups import PageGroup
from kvpoll.statemachine.ranks.host import Listing
from support.scripted.cases import Case
from support.scripted.disturbances import (
    NEW_ADDRESS,
    NO_HEARTBEATS,
    Timed,
    counted,
    crash,
    drain_of,
    fault,
    late_write,
    listing,
    on_rank,
)
from support.scripted.legs import (
    ANY_RESULT,
    FIRST_ROOM,
    NEVER,
    NO_RESULT,
    START_S,
    SUCCEEDS,
    both_legs,
    decode_leg,
    prefill_leg,
)
from support.scripted.reuses import second_uses, uncounted_uses, uses_during_an_abort
from support.scripted.topologies import LOOKUP, SHAPES, TCP, TWO_DECODES, UNCOUNTED


def _caches(**groups_by_engine):
    """Return a host whose engines have these cache groups. All pages are in the first group.

    A group is (name, optional, layers), or a prefix of that. The names of the cases show them.
    """

    def configured(config):
        groups = [
            PageGroup(name, 1000 * index, 1000, *other_fields)
            for index, (name, *other_fields) in enumerate(groups_by_engine[config.engine])
        ]
        return config._replace(groups=tuple(groups))

    return {"configured": configured}


def caches():
    main = ("main", False, (0,))
    unnamed = ("",)
    draft = ("draft", True, (1,))
    state = ("state", False, (2,))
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
        ends = "layout_mismatch" if reason else SUCCEEDS
        legs = [prefill_leg(ends=ends, reason=reason), decode_leg(ends=ends)]
        host = _caches(P0=prefill, D0=decode)
        yield Case(
            f"the groups {prefill} meet {decode}, {shape}", legs, topology=SHAPES[shape], host=host
        )
    first_layer = [Timed(0, listing(lambda node, epoch: Listing(epoch, layers=(0,))))]
    yield Case(
        "no stage has the draft",
        both_legs(at_s=0),
        calls=first_layer,
        host=_caches(P0=[main], D0=[main, draft]),
    )
    for pages, reason in (
        (1, "has 2 pages or more, decode published 1"),
        (6, "has 4 pages, decode published 6"),
    ):
        yield Case(
            f"prefill {reason}",
            [
                prefill_leg(fails="page_count.*", reason=reason),
                decode_leg(fails="page_count.*", pages=pages),
            ],
        )
    rowless = {"configured": lambda config: config._replace(rows=0)}
    yield Case(
        "the engines have no aux rows",
        [*both_legs(at_s=0, room=0), *both_legs(at_s=0)],
        host=rowless,
        breaks=["S5"],
    )


def _has_prefill_no_peers(cluster):
    return not any(rank.peers.instances() for rank in cluster.prefill[0].ranks.values())


def _begin_counting_attempts(cluster):
    for engine in cluster.engines():
        engine.counts_attempts = True


def unusual_calls():
    yield from _calls_without_effect()
    yield from _goodbyes_and_devices()


def _calls_without_effect():
    room = (FIRST_ROOM, 0)
    for call in ("release", "abort"):
        yield Case(
            f"decode's first call after a success is {call}",
            [prefill_leg(), decode_leg(on_success=call), *both_legs(at_s=1)],
        )
    for name, call in (
        ("goodbye without a drain", lambda rank: rank.say_goodbye()),
        (
            "a refusal of an admitted request",
            lambda rank: rank.decline(room, "not_served", "a reason"),
        ),
        (
            "the exit of an unknown peer",
            lambda rank: (rank.peers.closing("D0", 5), rank.peers.engine_ended("D0", 5)),
        ),
        ("a message from another address", lambda rank: rank.peers.heard("D0", 5, "elsewhere")),
    ):
        yield Case(
            f"{name} has no effect",
            both_legs(at_s=0, room=0, within_s=2.2, gap_s=2),
            calls=[on_rank("P0", 1, call)],
        )


def _goodbyes_and_devices():
    hasty = [
        on_rank("P0", 0.1, lambda rank: (rank.drain(), rank.say_goodbye())),
        counted("P0", "Goodbye", count=0, at_s=0.15),
    ]
    for name, options, faults in (
        ("a write", {}, [late_write(late_s=2)]),
        ("its device", {"device_s": 0.2}, []),
    ):
        yield Case(
            f"no goodbye during {name}",
            [prefill_leg(by_s=3, **options), decode_leg(by_s=3)],
            faults=faults,
            facts=hasty,
            breaks=["R1"],
        )
    for shape in ("pair", "pp"):
        ended = [Timed(1.5, _has_prefill_no_peers)]
        yield Case(
            f"decode says goodbye, {shape}",
            both_legs(at_s=0),
            topology=SHAPES[shape] | TCP,
            faults=[drain_of("D0", at_s=1, for_s=9)],
            facts=ended,
        )
    yield Case("the device is idle at once", [prefill_leg(device_s=-1), decode_leg(device_s=-1)])
    legs = []
    for device_s, room in ((0.2, 0), (0.1, 2)):
        by_s = device_s + 0.05
        legs += [
            prefill_leg(by_s=by_s, room=room),
            decode_leg(by_s=by_s, room=room, device_s=device_s),
        ]
    yield Case("a busy device does not delay an idle one", legs)


def explanations():
    taken = {"at_s": 1, "by_s": 1.2, "room": 4, "fails": "page_in_use"}
    legs = [
        *both_legs(at_s=0, room=0, hold_s=5),
        *both_legs(at_s=0.5, room=2, hold_s=5),
        prefill_leg(**taken),
    ]
    yield Case(
        "the holder of a page is named",
        [*legs, decode_leg(**taken, takes_held_pages=True, reason=f"room {FIRST_ROOM + 2} ")],
    )
    for named, remedy in ((None, "route by room"), (0, "the rank that it names")):
        legs = [
            prefill_leg(fails="dp_conflict", dp=1, named_dp=named, reason=remedy),
            decode_leg(fails="dp_conflict", by_s=1.6, named_dp=named),
        ]
        yield Case(f"a DP conflict has its remedy, {named}", legs, topology=SHAPES["dp by room"])
    legs = [
        prefill_leg(fails="dp_conflict", dp=1, named_dp=0),
        decode_leg(fails="dp_conflict", by_s=1.6, named_dp=0),
    ]
    yield Case("a named DP rank is checked where others are looked up", legs, topology=LOOKUP)
    hangs = [on_rank("P0", 0, lambda rank: rank.progressed())]
    legs = [
        prefill_leg(
            fails="bootstrap_timeout",
            by_s=251,
            after_s=220,
            computes_s=NEVER,
            reason="paused or hung",
        )
    ]
    yield Case("a hung scheduler is named", legs, calls=hangs)
    counts = [Timed(20, _begin_counting_attempts)]
    legs = [*both_legs(at_s=0, room=0), *both_legs(at_s=21, room=0, attempt=3)]
    uncounted = [on_rank(node, 22, lambda rank: not rank.numbers.size) for node in ("P0", "D0")]
    yield Case(
        "the engines begin to count attempts",
        legs,
        topology=UNCOUNTED,
        calls=counts,
        facts=uncounted,
    )


class Batch:
    """A device event of several requests, which ends at 0.1 s."""

    def start(self, cluster):
        self._world = cluster.world
        self._query_times_s = []

    def __call__(self):
        now_s = self._world.now - START_S
        if 0.05 < now_s < 0.1:  # By then all of the requests wait for it.
            self._query_times_s.append(now_s)
        return now_s >= 0.1

    def is_shared(self, cluster):
        """Return whether the rank has queried the event, but never twice at one moment."""
        return 0 < len(self._query_times_s) == len(set(self._query_times_s))


def batches():
    for waits, other in ((prefill_leg, decode_leg), (decode_leg, prefill_leg)):
        batch = Batch()
        aborted = {"fails": "aborted", "room": 3, "by_s": 0.08, "free_by_s": 0.09}
        legs = []
        for room in range(3):
            legs += [waits(room=room, device_s=1, event=batch), other(room=room)]
        legs += [waits(**aborted, device_s=1, event=batch, abort_at_s=0.04), other(**aborted)]
        yield Case(
            f"{legs[0].engine} queries the event of a batch once",
            legs,
            calls=[Timed(0, batch.start)],
            facts=[Timed(1, batch.is_shared)],
        )


def lost_for_good():
    """A loss that no serial reveals. Both sides wait, so neither may renew its timeout."""
    for message in ("Metadata", "WriteGrant"):
        loss = fault("message_loss", "D0", at_s=0, for_s=1, message=message)
        topology = {"transport": "unfenced"}
        legs = [*both_legs(at_s=0, room=0, within_s=125, fails=".*_timeout"), *both_legs(at_s=130)]
        deaf = [
            Timed(0, lambda cluster: setattr(cluster.world.network, "on_gap", lambda *link: None))
        ]
        yield Case(
            f"{message} is lost unnoticed", legs, topology=topology, faults=[loss], calls=deaf
        )
    legs = [
        *both_legs(at_s=0, room=0, fails="transfer_.*", free_by_s=NEVER),
        *both_legs(at_s=25, room=2, within_s=1.2, fails="aborted", abort_at_s=26, gap_s=9),
    ]
    legs += [prefill_leg(at_s=27, by_s=27.2, room=4), decode_leg("D1", at_s=27, by_s=27.2, room=4)]
    faults = [
        fault("write_unsettled", "P0", at_s=0, for_s=1, share=1.0),
        drain_of("P0", at_s=30, for_s=5),
    ]
    knows = [
        on_rank(node, 32, lambda rank: rank.peers.confirm_quiet("P0", 0) == (rank.node == "D1"))
        for node in ("D0", "D1")
    ]
    yield Case(
        "a dropped write concerns only its own room and decode",
        legs,
        topology=TWO_DECODES | {"transport": "unfenced"},
        faults=faults,
        facts=knows,
        max_sent={"Leaving": 1},
        breaks=["R1"],
    )
    ended = [on_rank("D0", 1.2, lambda rank: rank.peers.engine_ended("P0", 0))]
    legs = [prefill_leg(ends=NO_RESULT, gap_s=9), decode_leg(fails="prefill_.*", by_s=1.3)]
    crashes = [crash("P0", at_s=1, for_s=500)]
    yield Case(
        "the search for a successor ends",
        legs,
        topology=TCP,
        faults=crashes,
        calls=ended,
        max_sent={"GET": 123},
        host=NEW_ADDRESS,
    )


def peer_names():
    alias = Timed(0, listing(lambda node, epoch: Listing(epoch, own_name="P0")))
    both = {"prefill": {"count": 2}}
    for first, second in (("P0", "P1"), ("P1", "P0")):
        legs = []
        for number, name in enumerate((first, second)):
            request = {"at_s": number, "by_s": number + 0.2, "room": number}
            legs += [prefill_leg(name, **request), decode_leg(prefill=name, **request)]
        names = [
            on_rank("D0", at_s, lambda rank: sorted(rank.peers.names_of("P0")) == ["P0", "P1"])
            for at_s in (2, 20)
        ]
        yield Case(
            f"two addresses of one name, {first} first",
            legs,
            topology=both,
            faults=[crash("P1", at_s=3, for_s=0.1)],
            calls=[alias],
            facts=names,
        )
    renamed = [
        Timed(1, listing(lambda node, epoch: Listing(0, own_name="another"))),
        on_rank("D0", 1, lambda rank: rank.rerouted("P0")),
    ]
    yield Case(
        "another process has the epoch and the address",
        [*both_legs(at_s=0, room=0), decode_leg(fails="epoch_conflict", by_s=2.1, at_s=2, room=2)],
        calls=renamed,
    )
    for is_fresh in (False, True):
        calls = [on_rank("D0", 1, lambda rank: rank.peers.engine_ended("P0", 0))]
        calls += [
            on_rank(
                "D0",
                2.5,
                lambda rank, is_fresh=is_fresh: rank.peers.heard("P0", 0, is_fresh=is_fresh),
            )
        ]
        last = (
            decode_leg(fails="epoch_conflict", by_s=3.1, after_s=3, at_s=2, room=2)
            if is_fresh
            else decode_leg(fails="bootstrap_timeout", by_s=123, after_s=122, at_s=2, room=2)
        )
        yield Case(
            f"an ended prefill is heard, fresh {is_fresh}",
            [*both_legs(at_s=0, room=0), last],
            calls=calls,
            facts=[counted("D0", "probes", count=1, at_s=2.4)],
        )


def ended_peers():
    legs = [
        *both_legs(at_s=0, room=0),
        prefill_leg(fails="decode_lost", by_s=2.3, at_s=2, room=2, reason="needs a new epoch"),
        decode_leg(fails="decode_lost", by_s=2.3, at_s=2.1, room=2),
    ]
    yield Case(
        "an ended decode publishes",
        legs,
        calls=[on_rank("P0", 1, lambda rank: rank.peers.engine_ended("D0", 0))],
    )
    for name, call in (
        ("is lost", lambda rank: rank.suspect("P0")),
        ("has ended", lambda rank: rank.peers.engine_ended("P0", 0)),
    ):
        legs = [
            prefill_leg(ends=ANY_RESULT, by_s=9, wait_s=5),
            decode_leg(fails="prefill_.*", by_s=1.1),
            prefill_leg("P1", by_s=2.2, room=2, gap_s=2),
            decode_leg(by_s=2.2, room=2, prefill="P1"),
        ]
        topology = {"prefill": {"count": 2, "pp": 2}} | TCP
        crashes = [crash("P0", at_s=0.9, for_s=9)]
        yield Case(
            f"a whole engine {name}",
            legs,
            topology=topology,
            faults=crashes,
            calls=[on_rank("D0", 1, call)],
        )


def other_instances():
    for name, other in (
        ("at another address", Listing(1, "elsewhere")),
        ("that is older", Listing(-1)),
    ):
        met = [on_rank("D0", 1, lambda rank, other=other: rank.peers.meet("P0", other))]
        yield Case(
            f"an instance {name} replaces nobody",
            both_legs(at_s=0, room=0, within_s=2.2, gap_s=2),
            calls=met,
            host=NO_HEARTBEATS,
        )
    for route, detail in (
        ("PUT /route", ("P0", 0, 1)),
        ("DELETE /route", ("P0", 0)),
        ("DELETE /route", ("P9", 1)),
    ):
        stale = [Timed(3, lambda cluster, asked=(route, detail): cluster.servers[0].serve(*asked))]
        yield Case(
            f"a late {route} of {detail} leaves the successor listed",
            both_legs(at_s=4),
            faults=[crash("P0", at_s=1, for_s=1)],
            calls=stale,
        )
    for odd, at_s in product(range(4), (0, 1)):
        host = {
            "configured": lambda config, odd=odd: config._replace(
                epoch=int(config.node == f"D0/tp{odd}")
            )
        }
        legs = [
            prefill_leg(fails="epoch_conflict", by_s=3, at_s=at_s, reason="the same epoch"),
            decode_leg(fails="epoch_conflict", by_s=0.2),
        ]
        yield Case(
            f"rank {odd} of four has another epoch, {at_s}",
            legs,
            topology={"decode": {"tp": 4}},
            host=host | NO_HEARTBEATS,
        )


def server_load():
    slow = [fault("bootstrap_slow", "B0", at_s=0.2, for_s=9, slow_s=2.0)]
    yield Case(
        "one conflict query at a time",
        [decode_leg(by_s=8.2), prefill_leg(at_s=8, by_s=8.2)],
        topology=SHAPES["dp by room"],
        faults=slow,
        max_sent={"POST": 4},
    )
    legs = []
    for room in range(12):
        at_s = room / 15
        legs.append(decode_leg(at_s=at_s, by_s=1.3, room=room))
        legs.append(prefill_leg(at_s=at_s + 0.015, by_s=1.3, room=room))
    quick = [on_rank("D0", 0.9, lambda rank: len(rank.finder._quick_s) == 8)]
    yield Case(
        "quick repeats are limited",
        legs,
        topology=LOOKUP,
        values={"dp_query_quick_s": 0.02},
        facts=quick,
    )
    legs = []
    for room in range(4):
        legs += [prefill_leg(by_s=12.4, room=room), decode_leg(by_s=12.4, at_s=12, room=room)]
    yield Case(
        "DP ranks are registered one at a time in an outage",
        legs,
        topology=LOOKUP,
        faults=[fault("bootstrap_error", "B0", at_s=-1, for_s=11, share=1.0)],
        max_sent={"POST /register": 18},
    )
    yield Case(
        "one lookup serves many requests",
        [leg for room in range(6) for leg in both_legs(at_s=room // 3, room=room)],
        max_sent={"GET": 2},
    )
    stop = [on_rank("P0", at_s, lambda rank: rank.stop_loop("a bug")) for at_s in (1, 2)]
    stop.append(on_rank("P0", 9, lambda rank: rank.drain()))
    left = [on_rank("P0", 10, lambda rank: rank.registrar.state == "Left")]
    yield Case(
        "a stopped rank only unregisters",
        both_legs(at_s=0),
        faults=[fault("bootstrap_amnesia", "B0", at_s=3, for_s=1)],
        calls=stop,
        facts=left,
        breaks=["R1", "S10"],
    )


def features_off():
    """Each decision of a defect has the effect that its name says."""
    for transport in ("tcp", "nixl", "nvlink", "unfenced"):
        legs = [
            prefill_leg(fails="aborted", by_s=1.1, free_by_s=45),
            decode_leg(fails="aborted", by_s=1.1, abort_at_s=1, free_by_s=45),
        ]
        yield Case(
            f"without a fence pages wait for the write, {transport}",
            legs,
            topology={"transport": transport},
            faults=[late_write(late_s=20)],
            values={"refusal": "no"},
            facts=[on_rank("D0", 19, lambda rank: rank.held)],
        )
    legs = [
        prefill_leg(fails=".*_timeout", by_s=61, after_s=60),
        decode_leg(fails="admission_timeout", by_s=61, after_s=60, wait_s=99),
        prefill_leg(fails="bootstrap_timeout", by_s=121, after_s=120, room=2, computes_s=50),
    ]
    yield Case(
        "fixed timeouts are not renewed", legs, values={"deadlines": "fixed"}, max_sent={"Keep": 0}
    )
    loss = [fault("message_loss", "P0", at_s=0, for_s=1, message="WriteRequest")]
    yield Case(
        "without resends a grant is asked for once",
        both_legs(at_s=0, room=0, within_s=125, fails=".*_timeout"),
        topology={"transport": "unfenced"},
        faults=loss,
        values={"resend": "no"},
    )
    for at_s in (-0.5, 0.5):
        legs = [
            prefill_leg(fails=".*_timeout", by_s=121, after_s=120),
            decode_leg(fails=".*_timeout", by_s=126, at_s=5),
        ]
        yield Case(
            f"a DP rank is registered once, {at_s}",
            legs,
            topology=LOOKUP,
            faults=[fault("bootstrap_amnesia", "B0", at_s=at_s, for_s=1)],
            values={"dp_registration": "once"},
            max_sent={"POST /register": 1},
            breaks=["L2"],
        )
    legs = [
        prefill_leg(ends=NO_RESULT, gap_s=50),
        decode_leg(fails="prefill_.*", by_s=6, after_s=1),
        *both_legs(at_s=25),
    ]
    yield Case(
        "decode probes only the server",
        legs,
        topology=TCP,
        faults=[crash("P0", at_s=1, for_s=20)],
        values={"liveness_probe": "bootstrap_server"},
    )
    legs = [
        decode_leg(fails="topology_refused", by_s=43, after_s=40, at_s=at_s, room=at_s)
        for at_s in (2, 20)
    ]
    yield Case(
        "lookups share their attempts",
        legs,
        faults=[fault("bootstrap_crash", "B0", at_s=1, for_s=100)],
        values={"topology_count": "shared"},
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
