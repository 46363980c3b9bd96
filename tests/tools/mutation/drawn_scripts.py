"""Draws scripts with several attempts in one room, whose legs are late, missing or repeated.

No router cancels a leg, and the last attempt is clean, so that L11 notices what the others have
left behind. Witnesses name the scripts by number, so a change here needs a new search.
"""

from dataclasses import replace
from random import Random

from support.scripted.cases import Case
from support.scripted.disturbances import drain_of, fault
from support.scripted.legs import decode_leg, leg_on, prefill_leg

DRAINING = ("D2", "D3")
LAGS_S = (0, 0, 0.1, 0.4, 0.8, 1.5, 3)
NO_MEMORY_S = (2, 6, 14)


def drawn_script(number):
    """Return the script with this number."""
    return _Drawing(f"drawn script {number}").case()


class _Drawing:
    """Draws one script. It has only some of the features, because many would excuse everything."""

    def __init__(self, name):
        self.name = name
        self.draw = Random(name)
        self.has_numbers = self._chance(0.3)
        self.is_prefill_first = self._chance(0.15)
        self.looks_up = self._chance(0.2)
        self.drains = self._chance(0.25)
        self.repeats_legs = self.drains or self._chance(0.3)
        self.loses_legs = self._chance(0.45)
        self.lacks_memory = self._chance(0.5)
        self.has_long_writes = self._chance(0.5)
        self.replicas = self.draw.choice([["D0"], ["D0", "D1"]])
        self.tp = self.draw.choice([1, 1, 1, 2])

    def _chance(self, probability):
        return self.draw.random() < probability

    def case(self):
        legs = []
        faults = []
        if self._chance(0.5):  # Prefill learns from its first request how its engine works.
            computes_s = 0 if self.is_prefill_first else None
            legs += [
                prefill_leg("P0", at_s=-2, room=2, computes_s=computes_s),
                decode_leg("D0", at_s=-1.9, room=2),
            ]
        for room, engine in enumerate(DRAINING if self.drains else (), start=3):
            # This request keeps the engine from exiting.
            legs += [
                prefill_leg("P0", at_s=-3, room=room),
                leg_on(engine, at_s=-3, room=room, hold_s=60),
            ]
            faults.append(drain_of(engine, at_s=-2, for_s=90))
        at_s = 0
        attempts = self.draw.choice([1, 2, 2, 2, 3, 3, 4])
        for attempt in range(attempts):
            legs += self._troubled(attempt, at_s)
            at_s += self.draw.choice([0.1, 0.5, 0.5, 1.2, 2.5, 4, 7])
        at_s += self.draw.choice([0, 2, 4, 4, 8, 16, 300])
        legs += [self._prefill(attempts, at_s), self._decode(attempts, at_s, self.replicas)]
        if self.tp > 1 and self._chance(0.5):
            faults.append(fault("message_delay", "D0/tp1", at_s=0, for_s=1, delay_s=1.0))
        return Case(self.name, legs, topology=self._topology(), faults=faults)

    def _topology(self):
        return {
            "counts_attempts": self.has_numbers,
            "has_digest": self._chance(0.3 if self.has_numbers else 0.9),
            "transport": "tcp",
            "load_balance": "total_requests",
            "prefill": {"dp": 2 if self.looks_up else 1},
            "decode": {"count": 4 if self.drains else 2, "tp": self.tp},
        }

    def _troubled(self, attempt, at_s):
        is_rejected = self.drains and self._chance(0.6)
        decode = self._decode(attempt, at_s, DRAINING if is_rejected else self.replicas)
        legs = [self._cut_short(self._prefill(attempt, at_s), 0.3), self._cut_short(decode, 0.4)]
        if self.loses_legs and self._chance(0.5):
            legs = [self._cut_short(self.draw.choice(legs), 0.8)]
        others = [engine for engine in ("D0", "D1", "D3") if engine != decode.engine]
        if self.repeats_legs and self._chance(0.6):
            second = self._decode(attempt, decode.at_s + 0.05, others[: None if self.drains else 1])
            legs.append(self._cut_short(second, 0.3))
        return legs

    def _prefill(self, attempt, at_s):
        lag_s = self.draw.choice(LAGS_S)
        return prefill_leg(
            "P0",
            attempt=attempt,
            at_s=at_s - lag_s - 0.01 if self.is_prefill_first else at_s + lag_s,
            computes_s=lag_s if self.is_prefill_first else None,
            dp=self.draw.choice([0, 1]) if self.looks_up else 0,
            gap_s=self.draw.choice([0, 1, 5]) if self.has_long_writes else 0,
        )

    def _decode(self, attempt, at_s, engines):
        waits = self.lacks_memory and self._chance(0.6)
        return leg_on(
            self.draw.choice(engines),
            attempt=attempt,
            at_s=at_s + self.draw.choice(LAGS_S),
            wait_s=self.draw.choice(NO_MEMORY_S) if waits else 0,
        )

    def _cut_short(self, leg, probability):
        if leg.declines or leg.abort_at_s is not None or not self._chance(probability):
            return leg
        can_decline = leg.engine != "P0" or not self.has_numbers
        if can_decline and self._chance(0.2):
            return replace(leg, declines="not_served" if leg.engine == "P0" else "declined")
        return replace(leg, abort_at_s=leg.at_s + self.draw.choice([0, 0.05, 0.3, 0.8, 2, 4]))
