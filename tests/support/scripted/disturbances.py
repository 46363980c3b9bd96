"""What happens in a case beside its legs: faults, direct calls, and facts that are checked."""

from collections.abc import Callable
from typing import NamedTuple

from support.scripted.legs import START_S

# -- the simulator's faults, as the tables of a scenario file


def fault(kind, target, *, at_s, for_s, **parameters):
    return {"kind": kind, "target": target, "at_s": START_S + at_s, "for_s": for_s, **parameters}


def crash(engine, *, at_s, for_s):
    """An engine dies, and restarts after ``for_s``."""
    return fault("rank_crash", engine, at_s=at_s, for_s=for_s)


def drain_of(engine, *, at_s, for_s):
    """An engine drains and exits. Its successor starts after ``for_s`` at the earliest."""
    return fault("drain", engine, at_s=at_s, for_s=for_s)


def partition(*, at_s, for_s, kind="partition"):
    """P0 and D0 cannot reach each other."""
    return fault(kind, "P0", at_s=at_s, for_s=for_s, peer="D0")


def late_write(*, late_s):
    """The writes that P0 posts in the first half second land this much later."""
    return fault("write_late", "P0", at_s=0, for_s=0.5, share=1.0, late_s=float(late_s))


# -- methods that replace those of the simulated host

NEW_ADDRESS = {"keeps_address": lambda engine: False}
"""A restarted engine listens at another address."""

NO_HEARTBEATS = {"watch_peer": lambda *peer: None}


# -- calls and facts


class Timed(NamedTuple):
    """A function that gets the cluster at a time of the script. A fact must return a true value."""

    at_s: float
    function: Callable


def on_rank(node, at_s, function):
    """Return a call or a fact whose function gets one rank."""
    return Timed(at_s, lambda cluster: function(cluster.rank(node)))


def counted(node, name, *, count, at_s=800):
    """Return the fact that a rank has reported something so many times."""
    return on_rank(node, at_s, lambda rank: rank.host.counts[name] == count)


def health_of(node, *, can_serve_at_s=(), cannot_at_s=()):
    """Return the facts that a rank can serve at some times and not at others, and has said so."""

    def fact(at_s, expected):
        def holds(cluster):
            reported = cluster.worker(node).reported_health
            return cluster.rank(node).can_serve() == reported == expected

        return Timed(at_s, holds)

    facts = [fact(at_s, True) for at_s in can_serve_at_s]
    facts += [fact(at_s, False) for at_s in cannot_at_s]
    return sorted(facts, key=lambda timed: timed.at_s)


def answering(change):
    """Return a call that changes the later answers to "GET /route".

    change: takes the rank that was asked for or None, the status and the body, and returns the last
    two.
    """

    def install(cluster):
        send_request = cluster.request

        def request(node, engine, route, detail, repeat, reply):
            def changed_reply(status, body):
                reply(*change(detail, status, body))

            on_reply = changed_reply if route == "GET /route" else reply
            send_request(node, engine, route, detail, repeat, on_reply)

        cluster.request = request

    return install


def listing(make):
    """Return a call after which the server lists each rank as ``make(node, epoch)``."""

    def change(node, status, body):
        if node and status == 200:
            return status, {node: make(node, body[node])}
        return status, body

    return answering(change)
