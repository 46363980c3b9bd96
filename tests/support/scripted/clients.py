"""Traces a script's requests as a router would, so that the invariants about clients apply.

This router only watches. It cancels no leg, and answers when all legs of a request have ended. It
reports the last leg's failure, so that S9 notices a leg which has only waited for its timeout.
"""

from kvpoll.spec.trace import Admitted, GivenUp, Resulted
from kvpoll.spec.vocabulary import DECLINED, DRAINING
from kvpoll.statemachine.ranks.host import Request
from support.scripted.legs import SUCCEEDS

SHARE = 1e-4
"""A script's engines have the pages for all of its requests."""


class Clients:
    """Follows the requests of one script. A request is the legs with one room and attempt.

    decode_legs: the leg that answers each admitted request. Any other is a stray duplicate.
    results: "ok" or the failure cause of each leg, in the order in which they have ended.
    """

    def __init__(self, cluster, legs):
        self.cluster = cluster
        self.world = cluster.world
        self.legs = {}
        for leg in sorted(legs, key=lambda leg: leg.at_s):
            self.legs.setdefault(leg.pair, []).append(leg)
        self.decode_legs = {}
        self.results = {}
        self.answered = set()

    def dispatched(self, leg):
        """Trace the admission of a request at its first leg, and again at a failover."""
        if leg.pair not in self.decode_legs:
            # A leg can overtake an earlier attempt, which the router has dispatched all the same.
            for attempt in range(leg.attempt + 1):
                pair = (leg.pair[0], attempt)
                if pair in self.legs and pair not in self.decode_legs:
                    self._admit(pair, self._first(pair, "D"))
        elif leg.is_decode and self._was_turned_away(leg.pair):
            was_declined = self.results[self.decode_legs[leg.pair]] == DECLINED
            self._admit(leg.pair, leg)
            if was_declined:
                self.given_up(leg, DECLINED)
        if leg.engine in self.cluster.router.draining:
            self.given_up(leg, DRAINING)

    def given_up(self, leg, cause):
        """Trace that an engine ends a leg for reasons of its own."""
        if leg in self._current(leg.pair) and leg not in self.results:
            self.world.emit(GivenUp(self.world.now, "R", leg.pair, cause))

    def ended(self, leg, result):
        """Record a leg's result, and answer the client if that was the last one."""
        self.results.setdefault(leg, result)
        pair = leg.pair
        current = self._current(pair)
        awaited = self.legs[pair] if self._was_turned_away(pair) else current
        if pair in self.answered or not all(other in self.results for other in awaited):
            return
        self.answered.add(pair)
        is_served = self.results.get(self.decode_legs[pair]) == SUCCEEDS
        failures = [
            cause for other, cause in self.results.items() if other in current and cause != SUCCEEDS
        ]
        if len(current) == 1:
            failures = ["leg_lost"]
        cause = None if is_served else failures[-1]
        self.world.emit(Resulted(self.world.now, "R", leg.rid, pair, is_served, cause, None))

    def _first(self, pair, side):
        return next((leg for leg in self.legs[pair] if leg.engine[0] == side), None)

    def _current(self, pair):
        return [leg for leg in (self._first(pair, "P"), self.decode_legs[pair]) if leg]

    def _was_turned_away(self, pair):
        return self.results.get(self.decode_legs[pair]) in (DRAINING, DECLINED)

    def _admit(self, pair, decode):
        self.decode_legs[pair] = decode
        prefill = self._first(pair, "P")
        rid = (prefill or decode).rid
        request = Request(
            rid=rid,
            pair=pair,
            t=self.world.now,
            input_tokens=0,
            output_tokens=0,
            prefill=int((prefill.engine if prefill else decode.prefill)[1:]),
            prefill_dp=prefill.dp if prefill else 0,
            decode=int(decode.engine[1:]) if decode else 0,
            decode_dp=decode.dp if decode else 0,
        )
        router = self.cluster.router
        ranks = [router._ranks(side, request) for side in ("prefill", "decode")]
        now = self.world.now
        self.world.emit(Admitted(now, "R", rid, pair, *ranks, router._writers(request), SHARE))
        if not (prefill and decode):
            self.world.emit(GivenUp(now, "R", pair, "leg_lost"))
