"""Scripts that were written so that an invariant fails without one decision.

They state no results. A disturbance that is made by a call is no fault in the trace, and so excuses
nothing: the protocol has to hide it.
"""

from dataclasses import replace
from functools import partial

from support.scripted.cases import Case, D, P, fault
from support.scripted.corners import LOOKUP, TWO, UNCOUNTED, late, on
from support.scripted.engines import FIRST_ROOM, START_S, Leg
from support.scripted.instances import MOVES, TCP, answering

from kvpoll.spec.trace import covers
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import SUSPENDED
from kvpoll.statemachine.ranks.messages import Status

D1 = partial(Leg, "D1")
TP_PREFILL = {"prefill": {"tp": 2}}
UNNOTICED = {"numbers_messages": False}
NO_DIGEST = {"has_digest": False}
REPLICAS = UNCOUNTED | TWO | TCP

WARM_UP = [P(at=-2, room=2), D(at=-2, room=2)]
"""A prefill rank learns from its first request whether the engine gives attempt numbers."""

D1_STAYS = [P(at=-3, room=4), D1(at=-3, room=4, hold_s=60)]
D1_DRAINS = [fault("drain", "D1", -2, 90)]


def cases():
    for family in (
        lost_messages,
        peers,
        registrations,
        drains,
        endings,
        announcers,
        guesses,
        earlier_uses,
    ):
        yield from family()


def retry(at, attempt=1, lag_s=0):
    """Return both legs of an attempt. lag_s: how much later decode gets it."""
    return [P(at=at, attempt=attempt), D(at=at + lag_s, attempt=attempt)]


def loses(node, name, until_s):
    """Return a call after which a node's messages of one kind are lost."""

    def install(cluster):
        def is_lost(sender, message):
            is_active = cluster.world.now < START_S + until_s
            return is_active and covers(node, sender) and message.startswith(name)

        cluster.world.network.losing.append(is_lost)

    return -0.1, install


def echoes(at, name, sent_by_s):
    """Return a call that delivers earlier messages of one kind, as an old connection may."""

    def deliver(cluster):
        for t, to, message in list(cluster.messages):
            if 0 <= t < sent_by_s and type(message).__name__ == name:
                cluster.hand(to, message)

    return at, deliver


def slow_writes(node):
    """Return a call after which this rank of a pair ends at 5.8 s, and the other at 2.9 s."""
    return -0.1, lambda cluster: cluster.transport.slow.append((node, 2000))


def router_cancels(node, at):
    """Return the call by which a router passes on that the other engine has crashed."""
    return on(node, at, lambda rank: rank.abort((FIRST_ROOM, 0), "engine_crashed"))


def lost_messages():
    success_is_lost = [slow_writes("P0/tp1"), loses("P0/tp0", "Status", 3.5)]
    for node, peer in (("P0/tp0", "D0"), ("D0", "P0")):
        repair = on(node, 4, lambda rank, peer=peer: rank.peers.restored(peer))
        yield Case(
            f"only {node} notices a lost Success",
            [P(), D()],
            TP_PREFILL | UNNOTICED,
            calls=[*success_is_lost, repair],
        )
    yield Case(
        "a failure is lost while a write runs",
        [P(abort_at=1), D()],
        UNNOTICED,
        [late(9)],
        calls=[loses("P0", "Status", 1.001), on("P0", 2, lambda rank: rank.peers.restored("D0"))],
    )
    yield Case(
        "a keep-alive follows a lost Success",
        [P(gap_s=9.9), D()],
        calls=[loses("P0", "Status", 9.999)],
    )
    yield Case(
        "the abort that answers a failure is lost",
        [P(gap_s=9, abort_at=1), D()],
        values={"drain_timeout_s": 30},
        calls=[loses("D0", "Abort", 1.01)],
    )
    stray = Status(addressed=Incarnation(FIRST_ROOM, 0, 0), bit=0, outcome="Success", cause=None)
    for stage, at in (("its lookup", 0.0001), ("its wait for memory", 1)):
        yield Case(
            f"decode gets a stray Success during {stage}",
            [P(), D(wait_s=5)],
            calls=[(at, lambda cluster: cluster.hand("D0", stray))],
        )
    yield Case(
        "a hung write holds the only aux row",
        [P(), D(), P(at=200, room=2), D(at=200, room=2)],
        TCP | {"decode": {"rows": 1}},
        [late(900)],
    )


def peers():
    yield Case(
        "decode dies, and its exit cannot be proven",
        [P(wait_s=200), D()],
        {"transport": "unfenced"},
        [fault("rank_crash", "D0", 1, 300)],
    )
    refusal = on("D0", 1, lambda rank: rank.missed(rank.peers.find("P0", 0), is_refused=True))
    yield Case("one heartbeat is refused", [P(wait_s=5), D()], TCP, calls=[refusal])
    exits = on("D0", 4, lambda rank: rank.peers.ended("P0/tp0", 0))
    yield Case(
        "one prefill rank exits after its part",
        [P(), D()],
        TP_PREFILL,
        calls=[slow_writes("P0/tp1"), exits],
    )
    yield Case(
        "one prefill rank exits before its part", [P(wait_s=50), D()], TP_PREFILL, calls=[exits]
    )
    yield Case(
        "an expired announcement fills the quota",
        [D(), D(at=140, room=2), P(at=141, room=2)],
        limits={"prefill.backlog.UNOPENED_MAX": 1},
    )
    yield Case("a request comes after its announcement has expired", [D(), P(at=140)])
    yield Case(
        "decode gets an attempt that it has declined", [P(), D(declines="declined"), D(at=1)]
    )


def _suspend(is_for_ranks, cluster):
    """Answer one kind of lookup as a server whose ranks are suspended, beyond all its attempts."""

    def answer(node, status, body):
        is_suspended = bool(node) == is_for_ranks and cluster.world.now < START_S + 60
        return (SUSPENDED, None) if is_suspended else (status, body)

    answering(answer)(cluster)


def registrations():
    values = {
        "heartbeat_interval_s": 0.2,
        "register_attempts": 1,
        "register_slow_retry_s": 200,
        "topology_attempts": 300,
    }
    for moment, at_s in (("before", 0.5), ("after", 2.2)):
        yield Case(
            f"the server restarts just {moment} it gets a registration",
            retry(80, attempt=0),
            {"http_latency_s": 4.0},
            [fault("bootstrap_amnesia", "B0", at_s - START_S, 0.05)],
            values,
        )
    for slow_s in (3.0, 5.0):
        faults = [
            fault("bootstrap_amnesia", "B0", 1, 0.05),
            fault("bootstrap_slow", "B0", 1, 0.6, slow_s=slow_s),
            fault("drain", "P0", 2, 30),
        ]
        yield Case(
            f"a drain overtakes a registration of {slow_s} s",
            [P(gap_s=20), D()],
            {},
            faults,
            values,
        )
    for lookup, is_for_ranks in (("topology", False), ("route", True)):
        yield Case(
            f"prefill is suspended during the lookup of its {lookup}",
            [D(), P(at=60)],
            calls=[(-1, partial(_suspend, is_for_ranks))],
        )


def drains():
    drain = [fault("drain", "P0", 1, 300)]
    stays = [P(room=2, gap_s=200), D(room=2)]
    yield Case(
        "a draining prefill rejects a request that waits for memory",
        [*stays, P(at=2), D(at=0.5, wait_s=100)],
        {},
        drain,
    )
    listed = [P(room=2, computes_s=200), D(room=2, at=200)]
    yield Case("a draining DP rank rejects a request", [*listed, P(at=2), D(at=2)], LOOKUP, drain)
    yield Case(
        "only a Goodbye frees decode's pages",
        [*stays, P(gap_s=9), D1(abort_at=2)],
        TWO,
        drain,
        calls=[loses("P0", "AbortAck", 100)],
    )
    yield Case(
        "decode restarts during prefill's drain",
        [*stays, P(gap_s=9), D1()],
        TWO,
        [*drain, fault("rank_crash", "D1", 2, 0.1)],
    )
    yield Case(
        "a failover comes after the room's next request",
        [*D1_STAYS, P(), D1(), P(at=1, attempt=1), D(at=1.5)],
        REPLICAS | NO_DIGEST,
        D1_DRAINS,
    )
    yield Case(
        "a TP group takes over from one of which a rank was not heard",
        [*D1_STAYS, P(), D1(), D(at=1)],
        {"decode": {"count": 2, "tp": 2}},
        D1_DRAINS,
        calls=[loses("D1/tp0", "Abort", 90)],
    )
    yield Case(
        "a TP group retries after one of which a rank was not heard",
        [*D1_STAYS, P(), D1(), *retry(8)],
        UNCOUNTED | {"decode": {"count": 2, "tp": 2}},
        D1_DRAINS,
        calls=[loses("D1/tp0", "Abort", 90)],
    )
    yield Case(
        "an earlier rejection comes again during a failover",
        [*D1_STAYS, P(), D1(), D(at=1.5), D1(at=6, attempt=1), *retry(6, lag_s=1)],
        TWO,
        D1_DRAINS,
        calls=[echoes(6.5, "Abort", 1)],
    )
    parked = [P(at=1.1, attempt=1), D(at=1.2, attempt=1, wait_s=3)]
    yield Case(
        "a drain begins while a retry waits for its room",
        [P(abort_at=0.5), D(), *parked],
        REPLICAS,
        [late(0.9), fault("drain", "P0", 1.15, 30)],
    )
    yield Case(
        "without a digest, another replica retries after a failover",
        [*D1_STAYS, P(), D1(), D(at=0.5), P(at=9, attempt=1), Leg("D2", at=9, attempt=1)],
        UNCOUNTED | NO_DIGEST | {"decode": {"count": 3}},
        D1_DRAINS,
    )


def endings():
    elsewhere = [D(at=20, attempt=1), P(at=21, attempt=1, dp=1)]
    amnesia = [fault("bootstrap_amnesia", "B0", 5, 0.1)]
    for story, legs, calls in (
        ("that decode finds later", [P(abort_at=0.1), D(at=1)], []),
        ("that decode has caused", [P(), D(wait_s=9, abort_at=1)], []),
        ("that the router has passed on", [P()], [router_cancels("P0/dp0", 1)]),
    ):
        yield Case(
            f"the server restarts after a failure {story}",
            legs + elsewhere,
            LOOKUP,
            amnesia,
            calls=calls,
        )
    for stage, at, down_s in (("lookup", 1.05, 3), ("transfer", 0, 40)):
        yield Case(
            f"a retry after prefill was down for {down_s} s during a {stage}",
            [P(wait_s=9), D(at=at), *retry(60, lag_s=3)],
            REPLICAS,
            [fault("rank_crash", "P0", 1, down_s)],
            calls=[router_cancels("D0", 1.1)],
        )
    yield Case(
        "a retry after an answered abort and a restart",
        [P(wait_s=9), D(abort_at=1), *retry(60, lag_s=3)],
        REPLICAS,
        [fault("rank_crash", "P0", 40, 10)],
    )
    yield Case(
        "the abort for a successor is lost",
        [D(abort_at=0.1), P(at=8)],
        TCP,
        [fault("rank_crash", "P0", 1, 0.1)],
        calls=[(1, loses("D0", "Abort", 4)[1])],
    )
    yield Case(
        "a duplicate reaches another DP rank late",
        [P(gap_s=20), D(), D(at=1, attempt=1), P(at=4, attempt=1, dp=1)],
        LOOKUP,
    )
    yield Case(
        "a duplicate's lookup outlasts the holder",
        [P(), D(abort_at=0.5), D(at=0.2, attempt=1), P(at=12, attempt=1)],
        UNCOUNTED,
        [fault("bootstrap_crash", "B0", -0.1, 3)],
    )
    yield Case(
        "a duplicate finds prefill before the holder does",
        [P(), D(), *retry(5, lag_s=-0.1), D(at=5.01, attempt=2, named_dp=0)],
        LOOKUP,
    )
    yield Case(
        "a retry after another request has found the successor",
        [P(wait_s=9), D(), P(room=2, wait_s=9), D(room=2), *retry(60, lag_s=3)],
        REPLICAS | UNNOTICED,
        [fault("rank_crash", "P0", 1, 0.05)],
        calls=[
            router_cancels("D0", 1.001),
            on("D0", 1.002, lambda rank: rank.peers.ended("P0", 0)),
        ],
        host=MOVES,
    )


def announcers():
    d1_dies = [fault("rank_crash", "D1", 2, 0.1)]
    stray = [P(), D(), D1(at=1)]
    yield Case(
        "a request follows a dead announcer", [*stray, *retry(10, lag_s=0.3)], REPLICAS, d1_dies
    )
    yield Case(
        "a retry replaces a dead announcer", [*stray, *retry(10, lag_s=-1)], REPLICAS, d1_dies
    )
    yield Case(
        "a refusal replaces a dead announcer",
        [*stray, D(at=9, attempt=1, declines="declined"), P(at=13, attempt=1)],
        REPLICAS,
        d1_dies,
    )
    yield Case(
        "a rank's first request replaces a dead announcer",
        [D1(), *retry(13, lag_s=-4)],
        REPLICAS,
        d1_dies,
    )
    yield Case(
        "a numbered request meets the pages of a dead announcer's duplicate",
        [D1(), D(at=9), P(at=10, attempt=1)],
        TWO | TCP | NO_DIGEST,
        d1_dies,
    )
    yield Case(
        "a declined attempt reaches a second replica before prefill",
        [*WARM_UP, D1(declines="declined"), D(at=1), P(at=2)],
        TWO,
    )
    yield Case(
        "two replicas give up before prefill has a request",
        [*WARM_UP, D1(declines="declined"), D(at=1, attempt=1, abort_at=1), P(at=5, attempt=1)],
        REPLICAS,
    )
    for end, abort_at, at in (("is aborted", 1.2, 9), ("expires", None, 140)):
        yield Case(
            f"a second announcement {end} before a rank's first request",
            [D1(abort_at=0.1), D1(at=1, attempt=1, abort_at=abort_at), *retry(at + 4, 2, lag_s=-4)],
            REPLICAS,
            d1_dies,
        )
    yield Case(
        "a duplicate is declined while the original waits for memory",
        [P(), D(wait_s=9), D1(at=3, declines="declined")],
        TWO,
    )
    yield Case(
        "a retry is declined after a waiting replica has died",
        [P(abort_at=3), D1(wait_s=9), D(at=9, attempt=1, declines="declined"), P(at=10, attempt=1)],
        TWO | TCP,
        d1_dies,
    )


def guesses():
    stray = [P(), D(), D1(at=1, abort_at=1.1)]
    yield Case(
        "a retry without memory follows a stray abort",
        [*stray, P(at=8, attempt=1), D(at=8, attempt=1, wait_s=9)],
        REPLICAS,
        values={"reuse_wait_s": 0.1},
    )
    yield Case(
        "an abort is heard only after prefill has got the retry",
        [*WARM_UP, P(abort_at=0.1), D(at=0.2, declines="declined"), *retry(6, lag_s=0.5)],
        UNCOUNTED | UNNOTICED,
        calls=[loses("D0", "Abort", 6.1), on("D0", 6.2, lambda rank: rank.peers.restored("P0"))],
    )
    refused = []
    for attempt in range(5):
        prefill, decode = retry(15 * attempt, attempt, lag_s=1.5)
        refused += [replace(prefill, declines="not_served"), decode]
    yield Case("prefill refuses five attempts before decode gets them", refused, UNCOUNTED)
    for leg, abort_at in (("publishes", 8.5), ("only aborts", 8)):
        yield Case(
            f"a slow retry follows a wrong guess, whose other leg {leg}",
            [
                D(abort_at=0.1),
                P(at=5, attempt=1),
                D(at=8, attempt=1, abort_at=abort_at),
                *retry(14, 2, lag_s=3),
            ],
            UNCOUNTED,
        )


def earlier_uses():
    aborted = [P(wait_s=9), D(abort_at=1)]
    yield Case(
        "an abort comes again after the tombstone",
        [*aborted, *retry(205, lag_s=3)],
        UNCOUNTED,
        calls=[echoes(200, "Abort", 2)],
    )
    yield Case(
        "a retry is declined after the tombstone",
        [*aborted, D1(at=400, attempt=1, declines="declined"), P(at=401, attempt=1)],
        REPLICAS,
    )
    unheard = [P(abort_at=1), D(wait_s=9, abort_at=1), *retry(4)]
    for message, at, legs in (
        ("Abort", 8, retry(12, 2, lag_s=3)),
        ("KeepAlive", 13, [P(at=12, attempt=2), D1(at=14, attempt=2, declines="declined")]),
    ):
        yield Case(
            f"a retry overtakes the {message} of the first attempt",
            unheard + legs,
            REPLICAS | UNNOTICED,
            calls=[loses("D0", "", 2), echoes(at, message, 2)],
        )
    yield Case(
        "a duplicate's abort comes after the holder's end",
        [P(gap_s=3), D(), *retry(1), *retry(9, 2, lag_s=3)],
        UNCOUNTED | {"latency_s": 0.05},
    )
    yield Case(
        "a computing retry is aborted before decode gets it",
        [D(declines="declined"), P(at=2, attempt=1, computes_s=5, abort_at=4), D(at=9, attempt=1)],
        UNCOUNTED,
    )
    yield Case(
        "a restarted decode counts from zero",
        [P(), D(), *retry(3), *retry(20, 2)],
        UNCOUNTED,
        [fault("rank_crash", "D0", 5, 1)],
    )
    yield Case(
        "a retry goes to another DP rank of decode",
        [P(), D(), P(at=5, attempt=1), D(at=5, attempt=1, dp=1)],
        UNCOUNTED | {"decode": {"dp": 2}},
    )
    yield Case(
        "a duplicate comes late in a long transfer",
        [P(computes_s=0, gap_s=600), D(), D1(at=300)],
        REPLICAS,
    )
    others = [
        make(at=100 * attempt, attempt=attempt) for attempt in range(1, 5) for make in (P, D1)
    ]
    yield Case(
        "a replica returns to a room that it has forgotten",
        [P(), D(), *others, *retry(500, 5)],
        REPLICAS,
    )
