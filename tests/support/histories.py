"""The short histories of two attempts in one room, and the deployments in which they are played.

A history is a sequence of these steps, which are ``STEP_S`` apart:

    prefill         prefill admits the first attempt
    cancel          prefill's engine aborts and releases it
    decode          a decode replica admits the first attempt, and publishes its pages
    leave           that replica aborts and releases it
    decline         that replica declines it
    drain           a draining replica rejects it
    failover        another replica admits the leg that was declined or rejected
    prefill2        prefill admits the second attempt, which has another prompt
    decode2         decode admits the second attempt
    pause           longer than ``reuse_wait_s`` passes
    timeout         longer than ``failover_wait_s`` passes

No time passes between ``cancel`` and ``prefill2``, because one scheduler step can read both.
"""

from itertools import pairwise, product
from typing import NamedTuple

STEP_S = 0.35
WAIT_STEPS = {"pause": 3, "timeout": 11}
FAILOVER_STEPS = 8

PREFILL_STEPS = [(), ("prefill",), ("prefill", "cancel")]
DECODE_STEPS = [
    (),
    ("decode",),
    ("decode", "leave"),
    ("decline",),
    ("decline", "failover"),
    ("drain",),
    ("drain", "failover"),
]


class Deployment(NamedTuple):
    """How a deployment tells two attempts apart, and how it routes them.

    identity: "numbers", "digest" or "neither".
    routing: "plain" has one prefill rank. So has "prefill-first", where decode gets a leg only after
        prefill. With "same-dp" and "other-dp", decode looks up the DP rank, and the name says which
        one gets the second attempt.
    """

    identity: str
    routing: str

    @property
    def looks_up(self):
        """Whether decode asks the bootstrap server for prefill's DP rank."""
        return self.routing.endswith("-dp")

    def has_race(self, history):
        """Return whether the outcome depends on which of two HTTP calls arrives first."""
        if not self.looks_up or self.identity == "numbers":
            return False
        registers_twice = self.routing == "other-dp" and ("cancel", "prefill2") in pairwise(history)
        if registers_twice and {"drain", "failover"} <= set(history):
            return True
        lookups = ("decode", "decline", "drain", "failover", "decode2")
        # A rank that registers twice has one entry, so after a drain two legs seek the spare one.
        entries_max = 1 if self.routing == "same-dp" and "drain" in history else 2
        waiting = 0
        for step in history:
            if step in lookups:
                waiting += 1
            elif step.startswith("prefill"):
                waiting = max(waiting - 1, -entries_max)
            if waiting > 1:
                return True
        return False

    def allows(self, history):
        """Return whether the router of this deployment can produce a history."""
        if self.routing != "prefill-first":
            return True
        needs = dict.fromkeys(("decode", "decline", "drain"), "prefill") | {"decode2": "prefill2"}
        return all(is_in_order(history, needs[step], step) for step in history if step in needs)


DEPLOYMENTS = [
    Deployment(identity, routing)
    for identity in ("numbers", "digest", "neither")
    for routing in ("plain", "prefill-first", "same-dp", "other-dp")
]


def is_in_order(history, *steps):
    """Return whether a history has all of these steps, in this order."""
    return tuple(step for step in history if step in steps) == steps


def interleavings(first, second):
    """Return every merge of two tuples that keeps the order within each."""
    if not first or not second:
        return [first + second]
    begin_with_first = [(first[0], *rest) for rest in interleavings(first[1:], second)]
    begin_with_second = [(second[0], *rest) for rest in interleavings(first, second[1:])]
    return begin_with_first + begin_with_second


def orders():
    """Yield every order of the steps of one or two attempts, without waits."""
    for prefill, decode in product(PREFILL_STEPS, DECODE_STEPS):
        if prefill and decode:
            yield from interleavings(prefill, decode)
        yield from interleavings((*prefill, "prefill2"), (*decode, "decode2"))
        if "cancel" in prefill:
            yield from interleavings(("prefill", "prefill2", "cancel"), (*decode, "decode2"))


def histories():
    """Return every order, and every order with one wait after a leg was declined or rejected."""
    found = []
    for order in orders():
        found.append(order)
        for position, wait in product(range(1, len(order)), WAIT_STEPS):
            if {"drain", "decline"} & set(order[:position]):
                found.append((*order[:position], wait, *order[position:]))
    return found


def overlaps(history):
    """Return whether the second attempt can begin while the first one's client still waits."""
    ticks = schedule(history)
    if "prefill2" not in ticks:
        return False
    first_attempt_ticks = [
        ticks[step] for step in ("prefill", "decode", "decline", "drain") if step in ticks
    ]
    if "failover" in ticks:
        # Its lookup and prefill may each take some seconds to rule out a new request.
        first_attempt_ticks = [
            tick + FAILOVER_STEPS for tick in (*first_attempt_ticks, ticks["failover"])
        ]
    return max(first_attempt_ticks, default=-1) >= min(ticks["prefill2"], ticks["decode2"])


def schedule(history):
    """Return after how many ``STEP_S`` each step of a history is taken."""
    ticks = {history[0]: 0}
    for earlier, step in pairwise(history):
        if (earlier, step) == ("cancel", "prefill2"):
            ticks[step] = ticks[earlier]
        else:
            ticks[step] = ticks[earlier] + WAIT_STEPS.get(step, 1)
    return {step: tick for step, tick in ticks.items() if step not in WAIT_STEPS}
