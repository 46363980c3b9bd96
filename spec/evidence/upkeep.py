"""The evidence of leaks and of false metrics. A "part" occurs only inside other evidence."""

from __future__ import annotations

from typing import Final

from kvpoll.spec.evidence.rendering import Evidence

_LEAKED: Final = {"requests": "request", "kv_pages": "KV page", "dp_entries": "DP routing record"}


# -- R1 quiesce-zero, R2 bounded-maps, R3 retry-budget


class PagesHeld(Evidence, frozen=True):
    """A rank keeps a finished request's pages."""

    TEXT = "its pages are still held {bound_s:g} s after the client got its answer"
    PLAIN = "the request's pages are still held {bound_s:g} s after the client got its answer"
    bound_s: float


class Entries(Evidence, frozen=True):
    """Part: a table that is not empty."""

    TEXT = "{count} in {table}"
    table: str
    count: int


class Leftovers(Evidence, frozen=True):
    """An idle node has entries of past requests."""

    TEXT = "left on an idle node: {tables:,}"
    PLAIN = "{summary}"
    tables: tuple[Entries, ...]

    @property
    def summary(self) -> str:
        """Say what has leaked."""
        counts = {entries.table: entries.count for entries in self.tables}
        leaked = {noun: counts[table] for table, noun in _LEAKED.items() if table in counts}
        if not leaked:
            # Here the table's name is the only clue to what has leaked.
            listed = ", ".join(entries.text for entries in self.tables)
            return f"the node is idle, but still has entries of past requests: {listed}"
        things = [f"{count:,} {noun}{'' if count == 1 else 's'}" for noun, count in leaked.items()]
        verb = "was" if sum(leaked.values()) == 1 else "were"
        return f"{' and '.join(things)} {verb} never released"


class NeverIdle(Evidence, frozen=True):
    """An explored process can keep an entry through an endless cycle of steps."""

    TEXT = "{process} never comes to rest, and holds something for ever"
    process: str


class TooManyOwnerless(Evidence, frozen=True):
    """Peers have made a rank keep too many rooms."""

    TEXT = "{count} rooms that nobody opened (at most {most})"
    PLAIN = "{count} rooms are kept without a request (at most {most})"
    count: int
    most: int


class OwnerlessTooLong(Evidence, frozen=True):
    """A room that a peer's message has made does not expire."""

    TEXT = "nobody opened the room within {bound_s:g} s, and it is still there"
    PLAIN = "this rank has kept a room for {bound_s:g} s without a request for it"
    bound_s: float


class TooManyRetries(Evidence, frozen=True):
    """A node repeats its HTTP requests too quickly."""

    TEXT = (
        "{count} repeated requests within one second (at most {most:g}), the last {route} to "
        "{server}"
    )
    count: int
    most: float
    route: str
    server: str


class MessageStorm(Evidence, frozen=True):
    """A node keeps sending control messages about one request."""

    TEXT = (
        "more than {most:g} messages to {to} about one request within a second, the last {message}"
    )
    most: float
    to: str
    message: str


class EndlessExchange(Evidence, frozen=True):
    """Two ranks answer each other's messages for ever, and no timer slows them down."""

    TEXT = "{sender} and {to} can answer each other for ever, without waiting for any timer"
    sender: str
    to: str


# -- O1 metric-truth, O2 health-truth


class NonzeroGauge(Evidence, frozen=True):
    """Part: a gauge that belongs to no queue."""

    TEXT = "{name} says {value:g}"
    PLAIN = "{name} is {value:g} on an idle node; expected 0"
    name: str
    value: float


class NonemptyQueue(NonzeroGauge, frozen=True):
    """Part: a gauge that agrees with its queue's length."""

    TEXT = "{name} says {value:g}, counted {length}"
    length: int


class WrongGauge(NonemptyQueue, frozen=True):
    """Part: a gauge that differs from its queue's length."""

    TEXT = "{name} says {value:g}, counted {length}"
    PLAIN = "{name} is {value:g}, but the queue holds {length}"


class MissingGauge(Evidence, frozen=True):
    """Part: a queue without a gauge."""

    TEXT = "{name} not reported, counted {length}"
    PLAIN = "{name} is not reported, but the queue holds {length}"
    name: str
    length: int


class WrongMetrics(Evidence, frozen=True):
    """The gauges or queues of an idle node are not zero."""

    TEXT = "on an idle node: {gauges:;}"
    PLAIN = "{gauges:;}"
    gauges: tuple[NonzeroGauge | MissingGauge, ...]


class Unregistered(Evidence, frozen=True):
    """Part: the bootstrap server lacks a rank of the engine."""

    TEXT = "not all of its ranks are registered"


class DeadLoop(Evidence, frozen=True):
    """Part: a rank of the engine has lost a loop."""

    TEXT = "the {loop} loop of {node} has stopped"
    loop: str
    node: str


class HungGroup(Evidence, frozen=True):
    """Part: ranks of the engine are in different collectives."""

    TEXT = "the ranks of {group} hang in a collective"
    group: str


class FalselyHealthy(Evidence, frozen=True):
    """An engine that cannot serve reports that it can."""

    TEXT = "says it is healthy, but no request can finish on it: {reason}"
    PLAIN = "the health check passes, but no request can finish on it: {reason}"
    reason: Evidence


class RouterWithoutSide(Evidence, frozen=True):
    """The router is ready, although all engines of one side are down."""

    TEXT = "says it is ready, but no {side} engine is running"
    PLAIN = "the router reports that it is ready, but no {side} engine is running"
    side: str


class RouterRefuses(Evidence, frozen=True):
    """The router is ready, and refuses a request for want of an engine."""

    TEXT = "says it is ready, but refuses a request because it has no available engine"
    PLAIN = "the router reports that it is ready, but has no available engine for a request"


class UnreportedPeer(Evidence, frozen=True):
    """A decode fails every request of a healthy prefill, and its health does not show it."""

    TEXT = (
        "has failed {count} requests of {prefill} in a row, the last with {cause}, and its health "
        "report does not name that peer"
    )
    count: int
    prefill: str
    cause: str


class FalselyReady(Evidence, frozen=True):
    """A bootstrap server with an incomplete table answers 404."""

    TEXT = "answers as if all ranks were registered, and does not know one that {asker} needs"
    PLAIN = (
        "the bootstrap server answers as if all ranks were registered, and does not know one that "
        "{asker} needs"
    )
    asker: str
