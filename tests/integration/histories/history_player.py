"""Plays histories through the public API of real endpoints, each in a room of its own.

An outcome has one letter for each of ``LEGS``:

    s  succeeded                       w  succeeded with the other prompt's KV
    d  failed with endpoint_draining   a  failed with room_ambiguous
    f  failed with another cause       h  still waits, ten seconds after the last step
    -  was not admitted
"""

from contextlib import ExitStack

import numpy as np
from support.histories import STEP_S, schedule
from support.manual_clock import ManualClock
from support.waiting import LIMIT_S

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load
from kvpoll.statemachine.mapping import Sizes

LEGS = (("prefill", 0), ("decode", 0), ("prefill", 1), ("decode", 1))
CAUSE_LETTERS = {"endpoint_draining": "d", "room_ambiguous": "a"}
FINAL_STEPS = round(10 / STEP_S)

# All rooms share the timer that repeats lookups. With one repeat between two steps, its phase
# cannot change an outcome.
NUMBERS = {"dp_query_retry_s": STEP_S - 0.001}


def play(deployment, histories):
    """Return the outcome of each history."""
    schedules = dict(enumerate(map(schedule, histories), start=1))
    last_ticks = {room: max(ticks.values()) + FINAL_STEPS for room, ticks in schedules.items()}
    outcomes = {}
    with ManualClock() as clock, ExitStack() as stack:
        engines = Engines(deployment, len(histories), clock, stack)
        for tick in range(max(last_ticks.values()) + 1):
            # Otherwise prefill's thread may or may not run between a cancel and the next admit.
            with clock.blocking(engines.prefills[0]):
                for room, ticks in schedules.items():
                    for step, due_tick in ticks.items():
                        if due_tick == tick:
                            engines.take(step, room)
                    if tick == last_ticks[room]:
                        outcomes[room] = engines.outcome(room)
            engines.serve()
            clock.advance(STEP_S)
            engines.serve()
    return [outcomes[room] for room in schedules]


class Engines:
    """The engines of a deployment. They serve whatever is ready, and release whatever has ended.

    open, letters: the transfers and the outcomes, by room, side and attempt.
    """

    def __init__(self, deployment, rooms, clock, stack):
        self.deployment = deployment
        self.clock = clock
        self.open = {}
        self.letters = {}
        self.published = set()

        pages = 2 * rooms + 2
        layout = Layout(
            (0,), pages=pages, page_tokens=1, heads=1, head_dim=8, rows=pages, weights="test"
        )
        server = BootstrapServer(load(), load().profile("reference"), port=0, clock=clock.now_s)
        self.address = stack.enter_context(server).address
        sizes = Sizes(dp=2 if deployment.looks_up else 1)
        self.prefills = []
        for dp in range(sizes.dp):
            settings = Settings(
                layout, bootstrap=self.address, sizes=sizes, dp=dp, epoch=1, follows_room=False
            )
            prefill = stack.enter_context(PrefillEndpoint(settings))
            for attempt in (0, 1):
                prefill.pool.put(0, "k", attempt, np.full(layout.page_bytes, 1 + attempt, np.uint8))
            prefill.wait_registered(LIMIT_S)
            self.prefills.append(prefill)
        self.decode = stack.enter_context(
            DecodeEndpoint(Settings(layout, numbers=NUMBERS, skip_checks=["prompt"]))
        )
        self.spare = stack.enter_context(
            DecodeEndpoint(Settings(layout, numbers=NUMBERS, skip_checks=["prompt"]))
        )
        self.draining = stack.enter_context(DecodeEndpoint(Settings(layout, numbers=NUMBERS)))
        self.draining.drain(LIMIT_S)
        # A rank learns from its first request how its engine works. Without this one, an outcome
        # would depend on the other histories.
        for dp, prefill in enumerate(self.prefills):
            self._admit_on_prefill(prefill, rooms + 1 + dp, attempt=0).release()

    def take(self, step, room):
        attempt = 1 if step.endswith("2") else 0
        number = self._number(attempt)
        if step in ("prefill", "prefill2"):
            prefill = self.prefills[attempt if self.deployment.routing == "other-dp" else 0]
            self.open[room, "prefill", attempt] = self._admit_on_prefill(prefill, room, attempt)
        elif step in ("decode", "decode2", "failover"):
            replica = self.spare if step == "failover" else self.decode
            self.open[room, "decode", attempt] = replica.admit(room, self.address, number)
        elif step == "drain":
            self.draining.admit(room, self.address, number).release()
        elif step == "decline":
            self.decode.decline(room, self.address, number)
        else:
            leg = (room, "prefill" if step == "cancel" else "decode", attempt)
            if leg in self.open:
                self.open[leg].abort()
                self._release(leg, "f")

    def serve(self):
        """Act on the polls until nothing changes without time passing."""
        has_acted = True
        while has_acted:
            self.clock.settle()
            polls = {leg: transfer.poll() for leg, transfer in self.open.items()}
            acted_on = [leg for leg, poll in polls.items() if self._act(leg, poll)]
            has_acted = bool(acted_on)

    def outcome(self, room):
        legs = [(room, side, attempt) for side, attempt in LEGS]
        return "".join("h" if leg in self.open else self.letters.get(leg, "-") for leg in legs)

    def _number(self, attempt):
        return attempt if self.deployment.identity == "numbers" else None

    def _admit_on_prefill(self, prefill, room, attempt):
        is_first = self.deployment.routing == "prefill-first"
        transfer = prefill.admit(room, self._number(attempt), computing=is_first)
        if is_first:
            transfer.computed()
        return transfer

    def _act(self, leg, poll):
        """Do what an engine does at this poll. Returns whether there was anything to do."""
        room, side, attempt = leg
        transfer = self.open[leg]
        digest = b"prompt %d" % attempt if self.deployment.identity == "digest" else b""
        page = 2 * room + attempt
        if poll == KVPoll.Failed:
            self._release(leg, CAUSE_LETTERS.get(transfer.failure.partition(":")[0], "f"))
        elif poll == KVPoll.Success:
            is_wrong = (
                side == "decode" and transfer.endpoint.pool.get(0, "k", page)[0] != 1 + attempt
            )
            self._release(leg, "w" if is_wrong else "s")
        elif poll == KVPoll.Bootstrapping or leg in self.published:
            return False
        elif side == "decode":
            transfer.publish([page], expect=digest)
            self.published.add(leg)
        elif poll == KVPoll.WaitingForInput:
            transfer.send([attempt], last=True, payload=digest)
        else:
            transfer.wait(timeout_s=LIMIT_S)
        return True

    def _release(self, leg, letter):
        self.letters[leg] = letter
        self.open.pop(leg).release()
