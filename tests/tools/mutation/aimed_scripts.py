"""Scripts that were written so that an invariant fails without one decision.

They state no results. A disturbance that is made by a call is no fault in the trace, and so excuses
nothing: the protocol has to hide it.
"""

from dataclasses import replace
from functools import partial

from support.scripted.cases import Case
from support.scripted.disturbances import (
    NEW_ADDRESS,
    Timed,
    answering,
    crash,
    drain_of,
    fault,
    late_write,
    on_rank,
)
from support.scripted.legs import FIRST_ROOM, START_S, decode_leg, prefill_leg
from support.scripted.topologies import LOOKUP, TCP, TWO_DECODES, UNCOUNTED

from kvpoll.spec.trace import covers
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decisions import SUSPENDED
from kvpoll.statemachine.ranks.messages import Status

TP_PREFILL = {"prefill": {"tp": 2}}
UNNOTICED = {"numbers_messages": False}
NO_DIGEST = {"has_digest": False}
REPLICAS = UNCOUNTED | TWO_DECODES | TCP

WARM_UP = [prefill_leg(at_s=-2, room=2), decode_leg(at_s=-2, room=2)]
"""A prefill rank learns from its first request whether the engine gives attempt numbers."""

D1_STAYS = [prefill_leg(at_s=-3, room=4), decode_leg("D1", at_s=-3, room=4, hold_s=60)]
D1_DRAINS = [drain_of("D1", at_s=-2, for_s=90)]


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


def retry(at_s, attempt=1, lag_s=0):
    """Return both legs of an attempt. lag_s: how much later decode gets it."""
    return [prefill_leg(at_s=at_s, attempt=attempt), decode_leg(at_s=at_s + lag_s, attempt=attempt)]


def loses(node, name, until_s):
    """Return a call after which a node's messages of one kind are lost."""

    def install(cluster):
        def is_lost(sender, message):
            is_active = cluster.world.now < START_S + until_s
            return is_active and covers(node, sender) and message.startswith(name)

        cluster.world.network.losing.append(is_lost)

    return Timed(-0.1, install)


def echoes(at_s, name, sent_by_s):
    """Return a call that delivers earlier messages of one kind, as an old connection may."""

    def deliver(cluster):
        for t, to, message in list(cluster.messages):
            if 0 <= t < sent_by_s and type(message).__name__ == name:
                cluster.hand(to, message)

    return Timed(at_s, deliver)


def slow_writes(node):
    """Return a call after which this rank of a pair ends at 5.8 s, and the other at 2.9 s."""
    return Timed(-0.1, lambda cluster: cluster.transport.slow.append((node, 2000)))


def router_cancels(node, at_s):
    """Return the call by which a router passes on that the other engine has crashed."""
    return on_rank(node, at_s, lambda rank: rank.abort((FIRST_ROOM, 0), "engine_crashed"))


def lost_messages():
    success_is_lost = [slow_writes("P0/tp1"), loses("P0/tp0", "Status", until_s=3.5)]
    for node, peer in (("P0/tp0", "D0"), ("D0", "P0")):
        repair = on_rank(node, 4, lambda rank, peer=peer: rank.peers.restored(peer))
        yield Case(
            f"only {node} notices a lost Success",
            [prefill_leg(), decode_leg()],
            topology=TP_PREFILL | UNNOTICED,
            calls=[*success_is_lost, repair],
        )
    yield Case(
        "a failure is lost while a write runs",
        [prefill_leg(abort_at_s=1), decode_leg()],
        topology=UNNOTICED,
        faults=[late_write(late_s=9)],
        calls=[
            loses("P0", "Status", until_s=1.001),
            on_rank("P0", 2, lambda rank: rank.peers.restored("D0")),
        ],
    )
    yield Case(
        "a keep-alive follows a lost Success",
        [prefill_leg(gap_s=9.9), decode_leg()],
        calls=[loses("P0", "Status", until_s=9.999)],
    )
    yield Case(
        "the abort that answers a failure is lost",
        [prefill_leg(gap_s=9, abort_at_s=1), decode_leg()],
        values={"drain_timeout_s": 30},
        calls=[loses("D0", "Abort", until_s=1.01)],
    )
    stray = Status(addressed=Incarnation(FIRST_ROOM, 0, 0), bit=0, node="P0", outcome="Success")
    for stage, at_s in (("its lookup", 0.0001), ("its wait for memory", 1)):
        yield Case(
            f"decode gets a stray Success during {stage}",
            [prefill_leg(), decode_leg(wait_s=5)],
            calls=[Timed(at_s, lambda cluster: cluster.hand("D0", stray))],
        )
    yield Case(
        "a hung write holds the only aux row",
        [prefill_leg(), decode_leg(), prefill_leg(at_s=200, room=2), decode_leg(at_s=200, room=2)],
        topology=TCP | {"decode": {"rows": 1}},
        faults=[late_write(late_s=900)],
    )


def peers():
    yield Case(
        "decode dies, and its exit cannot be proven",
        [prefill_leg(wait_s=200), decode_leg()],
        topology={"transport": "unfenced"},
        faults=[crash("D0", at_s=1, for_s=300)],
    )
    refusal = on_rank("D0", 1, lambda rank: rank.missed(rank.peers.find("P0", 0), is_refused=True))
    yield Case(
        "one heartbeat is refused",
        [prefill_leg(wait_s=5), decode_leg()],
        topology=TCP,
        calls=[refusal],
    )
    exits = on_rank("D0", 4, lambda rank: rank.peers.ended("P0/tp0", 0))
    yield Case(
        "one prefill rank exits after its part",
        [prefill_leg(), decode_leg()],
        topology=TP_PREFILL,
        calls=[slow_writes("P0/tp1"), exits],
    )
    yield Case(
        "one prefill rank exits before its part",
        [prefill_leg(wait_s=50), decode_leg()],
        topology=TP_PREFILL,
        calls=[exits],
    )
    yield Case(
        "an expired announcement fills the quota",
        [decode_leg(), decode_leg(at_s=140, room=2), prefill_leg(at_s=141, room=2)],
        limits={"prefill.backlog.UNOPENED_MAX": 1},
    )
    yield Case(
        "a request comes after its announcement has expired", [decode_leg(), prefill_leg(at_s=140)]
    )
    yield Case(
        "decode gets an attempt that it has declined",
        [prefill_leg(), decode_leg(declines="declined"), decode_leg(at_s=1)],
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
            retry(at_s=80, attempt=0),
            topology={"http_latency_s": 4.0},
            faults=[fault("bootstrap_amnesia", "B0", at_s=at_s - START_S, for_s=0.05)],
            values=values,
        )
    for slow_s in (3.0, 5.0):
        faults = [
            fault("bootstrap_amnesia", "B0", at_s=1, for_s=0.05),
            fault("bootstrap_slow", "B0", at_s=1, for_s=0.6, slow_s=slow_s),
            drain_of("P0", at_s=2, for_s=30),
        ]
        yield Case(
            f"a drain overtakes a registration of {slow_s} s",
            [prefill_leg(gap_s=20), decode_leg()],
            faults=faults,
            values=values,
        )
    for lookup, is_for_ranks in (("topology", False), ("route", True)):
        yield Case(
            f"prefill is suspended during the lookup of its {lookup}",
            [decode_leg(), prefill_leg(at_s=60)],
            calls=[Timed(-1, partial(_suspend, is_for_ranks))],
        )


def drains():
    yield from _drains_of_prefill()
    yield from _failovers()


def _drains_of_prefill():
    drain = [drain_of("P0", at_s=1, for_s=300)]
    stays = [prefill_leg(room=2, gap_s=200), decode_leg(room=2)]
    yield Case(
        "a draining prefill rejects a request that waits for memory",
        [*stays, prefill_leg(at_s=2), decode_leg(at_s=0.5, wait_s=100)],
        faults=drain,
    )
    listed = [prefill_leg(room=2, computes_s=200), decode_leg(room=2, at_s=200)]
    yield Case(
        "a draining DP rank rejects a request",
        [*listed, prefill_leg(at_s=2), decode_leg(at_s=2)],
        topology=LOOKUP,
        faults=drain,
    )
    yield Case(
        "only a Goodbye frees decode's pages",
        [*stays, prefill_leg(gap_s=9), decode_leg("D1", abort_at_s=2)],
        topology=TWO_DECODES,
        faults=drain,
        calls=[loses("P0", "AbortAck", until_s=100)],
    )
    yield Case(
        "decode restarts during prefill's drain",
        [*stays, prefill_leg(gap_s=9), decode_leg("D1")],
        topology=TWO_DECODES,
        faults=[*drain, crash("D1", at_s=2, for_s=0.1)],
    )


def _failovers():
    yield Case(
        "a failover comes after the room's next request",
        [
            *D1_STAYS,
            prefill_leg(),
            decode_leg("D1"),
            prefill_leg(at_s=1, attempt=1),
            decode_leg(at_s=1.5),
        ],
        topology=REPLICAS | NO_DIGEST,
        faults=D1_DRAINS,
    )
    yield Case(
        "a TP group takes over from one of which a rank was not heard",
        [*D1_STAYS, prefill_leg(), decode_leg("D1"), decode_leg(at_s=1)],
        topology={"decode": {"count": 2, "tp": 2}},
        faults=D1_DRAINS,
        calls=[loses("D1/tp0", "Abort", until_s=90)],
    )
    yield Case(
        "a TP group retries after one of which a rank was not heard",
        [*D1_STAYS, prefill_leg(), decode_leg("D1"), *retry(at_s=8)],
        topology=UNCOUNTED | {"decode": {"count": 2, "tp": 2}},
        faults=D1_DRAINS,
        calls=[loses("D1/tp0", "Abort", until_s=90)],
    )
    yield Case(
        "an earlier rejection comes again during a failover",
        [
            *D1_STAYS,
            prefill_leg(),
            decode_leg("D1"),
            decode_leg(at_s=1.5),
            decode_leg("D1", at_s=6, attempt=1),
            *retry(at_s=6, lag_s=1),
        ],
        topology=TWO_DECODES,
        faults=D1_DRAINS,
        calls=[echoes(at_s=6.5, name="Abort", sent_by_s=1)],
    )
    parked = [prefill_leg(at_s=1.1, attempt=1), decode_leg(at_s=1.2, attempt=1, wait_s=3)]
    yield Case(
        "a drain begins while a retry waits for its room",
        [prefill_leg(abort_at_s=0.5), decode_leg(), *parked],
        topology=REPLICAS,
        faults=[late_write(late_s=0.9), drain_of("P0", at_s=1.15, for_s=30)],
    )
    yield Case(
        "without a digest, another replica retries after a failover",
        [
            *D1_STAYS,
            prefill_leg(),
            decode_leg("D1"),
            decode_leg(at_s=0.5),
            prefill_leg(at_s=9, attempt=1),
            decode_leg("D2", at_s=9, attempt=1),
        ],
        topology=UNCOUNTED | NO_DIGEST | {"decode": {"count": 3}},
        faults=D1_DRAINS,
    )


def endings():
    yield from _endings_across_restarts()
    yield from _duplicates_and_successors()


def _endings_across_restarts():
    elsewhere = [decode_leg(at_s=20, attempt=1), prefill_leg(at_s=21, attempt=1, dp=1)]
    amnesia = [fault("bootstrap_amnesia", "B0", at_s=5, for_s=0.1)]
    for story, legs, calls in (
        ("that decode finds later", [prefill_leg(abort_at_s=0.1), decode_leg(at_s=1)], []),
        ("that decode has caused", [prefill_leg(), decode_leg(wait_s=9, abort_at_s=1)], []),
        ("that the router has passed on", [prefill_leg()], [router_cancels("P0/dp0", at_s=1)]),
    ):
        yield Case(
            f"the server restarts after a failure {story}",
            legs + elsewhere,
            topology=LOOKUP,
            faults=amnesia,
            calls=calls,
        )
    for stage, at_s, down_s in (("lookup", 1.05, 3), ("transfer", 0, 40)):
        yield Case(
            f"a retry after prefill was down for {down_s} s during a {stage}",
            [prefill_leg(wait_s=9), decode_leg(at_s=at_s), *retry(at_s=60, lag_s=3)],
            topology=REPLICAS,
            faults=[crash("P0", at_s=1, for_s=down_s)],
            calls=[router_cancels("D0", at_s=1.1)],
        )
    yield Case(
        "a retry after an answered abort and a restart",
        [prefill_leg(wait_s=9), decode_leg(abort_at_s=1), *retry(at_s=60, lag_s=3)],
        topology=REPLICAS,
        faults=[crash("P0", at_s=40, for_s=10)],
    )
    yield Case(
        "the abort for a successor is lost",
        [decode_leg(abort_at_s=0.1), prefill_leg(at_s=8)],
        topology=TCP,
        faults=[crash("P0", at_s=1, for_s=0.1)],
        calls=[loses("D0", "Abort", until_s=4)._replace(at_s=1)],
    )


def _duplicates_and_successors():
    yield Case(
        "a duplicate reaches another DP rank late",
        [
            prefill_leg(gap_s=20),
            decode_leg(),
            decode_leg(at_s=1, attempt=1),
            prefill_leg(at_s=4, attempt=1, dp=1),
        ],
        topology=LOOKUP,
    )
    yield Case(
        "a duplicate's lookup outlasts the holder",
        [
            prefill_leg(),
            decode_leg(abort_at_s=0.5),
            decode_leg(at_s=0.2, attempt=1),
            prefill_leg(at_s=12, attempt=1),
        ],
        topology=UNCOUNTED,
        faults=[fault("bootstrap_crash", "B0", at_s=-0.1, for_s=3)],
    )
    yield Case(
        "a duplicate finds prefill before the holder does",
        [
            prefill_leg(),
            decode_leg(),
            *retry(at_s=5, lag_s=-0.1),
            decode_leg(at_s=5.01, attempt=2, named_dp=0),
        ],
        topology=LOOKUP,
    )
    yield Case(
        "a retry after another request has found the successor",
        [
            prefill_leg(wait_s=9),
            decode_leg(),
            prefill_leg(room=2, wait_s=9),
            decode_leg(room=2),
            *retry(at_s=60, lag_s=3),
        ],
        topology=REPLICAS | UNNOTICED,
        faults=[crash("P0", at_s=1, for_s=0.05)],
        calls=[
            router_cancels("D0", at_s=1.001),
            on_rank("D0", 1.002, lambda rank: rank.peers.engine_ended("P0", 0)),
        ],
        host=NEW_ADDRESS,
    )


def announcers():
    yield from _dead_announcers()
    yield from _declining_announcers()


def _dead_announcers():
    d1_dies = [crash("D1", at_s=2, for_s=0.1)]
    stray = [prefill_leg(), decode_leg(), decode_leg("D1", at_s=1)]
    yield Case(
        "a request follows a dead announcer",
        [*stray, *retry(at_s=10, lag_s=0.3)],
        topology=REPLICAS,
        faults=d1_dies,
    )
    yield Case(
        "a retry replaces a dead announcer",
        [*stray, *retry(at_s=10, lag_s=-1)],
        topology=REPLICAS,
        faults=d1_dies,
    )
    yield Case(
        "a refusal replaces a dead announcer",
        [
            *stray,
            decode_leg(at_s=9, attempt=1, declines="declined"),
            prefill_leg(at_s=13, attempt=1),
        ],
        topology=REPLICAS,
        faults=d1_dies,
    )
    yield Case(
        "a rank's first request replaces a dead announcer",
        [decode_leg("D1"), *retry(at_s=13, lag_s=-4)],
        topology=REPLICAS,
        faults=d1_dies,
    )
    yield Case(
        "a numbered request meets the pages of a dead announcer's duplicate",
        [decode_leg("D1"), decode_leg(at_s=9), prefill_leg(at_s=10, attempt=1)],
        topology=TWO_DECODES | TCP | NO_DIGEST,
        faults=d1_dies,
    )


def _declining_announcers():
    d1_dies = [crash("D1", at_s=2, for_s=0.1)]
    yield Case(
        "a declined attempt reaches a second replica before prefill",
        [*WARM_UP, decode_leg("D1", declines="declined"), decode_leg(at_s=1), prefill_leg(at_s=2)],
        topology=TWO_DECODES,
    )
    yield Case(
        "two replicas give up before prefill has a request",
        [
            *WARM_UP,
            decode_leg("D1", declines="declined"),
            decode_leg(at_s=1, attempt=1, abort_at_s=1),
            prefill_leg(at_s=5, attempt=1),
        ],
        topology=REPLICAS,
    )
    for end, abort_at_s, at_s in (("is aborted", 1.2, 9), ("expires", None, 140)):
        yield Case(
            f"a second announcement {end} before a rank's first request",
            [
                decode_leg("D1", abort_at_s=0.1),
                decode_leg("D1", at_s=1, attempt=1, abort_at_s=abort_at_s),
                *retry(at_s=at_s + 4, attempt=2, lag_s=-4),
            ],
            topology=REPLICAS,
            faults=d1_dies,
        )
    yield Case(
        "a duplicate is declined while the original waits for memory",
        [prefill_leg(), decode_leg(wait_s=9), decode_leg("D1", at_s=3, declines="declined")],
        topology=TWO_DECODES,
    )
    yield Case(
        "a retry is declined after a waiting replica has died",
        [
            prefill_leg(abort_at_s=3),
            decode_leg("D1", wait_s=9),
            decode_leg(at_s=9, attempt=1, declines="declined"),
            prefill_leg(at_s=10, attempt=1),
        ],
        topology=TWO_DECODES | TCP,
        faults=d1_dies,
    )


def guesses():
    stray = [prefill_leg(), decode_leg(), decode_leg("D1", at_s=1, abort_at_s=1.1)]
    yield Case(
        "a retry without memory follows a stray abort",
        [*stray, prefill_leg(at_s=8, attempt=1), decode_leg(at_s=8, attempt=1, wait_s=9)],
        topology=REPLICAS,
        values={"reuse_wait_s": 0.1},
    )
    yield Case(
        "an abort is heard only after prefill has got the retry",
        [
            *WARM_UP,
            prefill_leg(abort_at_s=0.1),
            decode_leg(at_s=0.2, declines="declined"),
            *retry(at_s=6, lag_s=0.5),
        ],
        topology=UNCOUNTED | UNNOTICED,
        calls=[
            loses("D0", "Abort", until_s=6.1),
            on_rank("D0", 6.2, lambda rank: rank.peers.restored("P0")),
        ],
    )
    refused = []
    for attempt in range(5):
        prefill, decode = retry(at_s=15 * attempt, attempt=attempt, lag_s=1.5)
        refused += [replace(prefill, declines="not_served"), decode]
    yield Case("prefill refuses five attempts before decode gets them", refused, topology=UNCOUNTED)
    for leg, abort_at_s in (("publishes", 8.5), ("only aborts", 8)):
        yield Case(
            f"a slow retry follows a wrong guess, whose other leg {leg}",
            [
                decode_leg(abort_at_s=0.1),
                prefill_leg(at_s=5, attempt=1),
                decode_leg(at_s=8, attempt=1, abort_at_s=abort_at_s),
                *retry(at_s=14, attempt=2, lag_s=3),
            ],
            topology=UNCOUNTED,
        )


def earlier_uses():
    yield from _late_aborts()
    yield from _forgotten_uses()


def _late_aborts():
    aborted = [prefill_leg(wait_s=9), decode_leg(abort_at_s=1)]
    yield Case(
        "an abort comes again after the tombstone",
        [*aborted, *retry(at_s=205, lag_s=3)],
        topology=UNCOUNTED,
        calls=[echoes(at_s=200, name="Abort", sent_by_s=2)],
    )
    yield Case(
        "an attempt reaches decode after prefill's tombstone, and is aborted",
        [
            prefill_leg(abort_at_s=0.1),
            decode_leg(at_s=200, abort_at_s=200),
            *retry(at_s=205, lag_s=3),
        ],
        topology=UNCOUNTED,
    )
    yield Case(
        "a retry is declined after the tombstone",
        [
            *aborted,
            decode_leg("D1", at_s=400, attempt=1, declines="declined"),
            prefill_leg(at_s=401, attempt=1),
        ],
        topology=REPLICAS,
    )
    unheard = [prefill_leg(abort_at_s=1), decode_leg(wait_s=9, abort_at_s=1), *retry(at_s=4)]
    for message, at_s, legs in (
        ("Abort", 8, retry(at_s=12, attempt=2, lag_s=3)),
        (
            "KeepAlive",
            13,
            [
                prefill_leg(at_s=12, attempt=2),
                decode_leg("D1", at_s=14, attempt=2, declines="declined"),
            ],
        ),
    ):
        yield Case(
            f"a retry overtakes the {message} of the first attempt",
            unheard + legs,
            topology=REPLICAS | UNNOTICED,
            calls=[loses("D0", "", until_s=2), echoes(at_s=at_s, name=message, sent_by_s=2)],
        )


def _forgotten_uses():
    yield Case(
        "a duplicate's abort comes after the holder's end",
        [prefill_leg(gap_s=3), decode_leg(), *retry(at_s=1), *retry(at_s=9, attempt=2, lag_s=3)],
        topology=UNCOUNTED | {"latency_s": 0.05},
    )
    yield Case(
        "a computing retry is aborted before decode gets it",
        [
            decode_leg(declines="declined"),
            prefill_leg(at_s=2, attempt=1, computes_s=5, abort_at_s=4),
            decode_leg(at_s=9, attempt=1),
        ],
        topology=UNCOUNTED,
    )
    yield Case(
        "a restarted decode counts from zero",
        [prefill_leg(), decode_leg(), *retry(at_s=3), *retry(at_s=20, attempt=2)],
        topology=UNCOUNTED,
        faults=[crash("D0", at_s=5, for_s=1)],
    )
    yield Case(
        "a retry goes to another DP rank of decode",
        [
            prefill_leg(),
            decode_leg(),
            prefill_leg(at_s=5, attempt=1),
            decode_leg(at_s=5, attempt=1, dp=1),
        ],
        topology=UNCOUNTED | {"decode": {"dp": 2}},
    )
    yield Case(
        "a duplicate comes late in a long transfer",
        [prefill_leg(computes_s=0, gap_s=600), decode_leg(), decode_leg("D1", at_s=300)],
        topology=REPLICAS,
    )
    others = []
    for attempt in range(1, 5):
        request = {"at_s": 100 * attempt, "attempt": attempt}
        others += [prefill_leg(**request), decode_leg("D1", **request)]
    yield Case(
        "a replica returns to a room that it has forgotten",
        [prefill_leg(), decode_leg(), *others, *retry(at_s=500, attempt=5)],
        topology=REPLICAS,
    )
