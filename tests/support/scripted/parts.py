"""The calls that one rank of a scripted engine makes for one leg."""

from __future__ import annotations

from kvpoll.runtime import DecodeTransfer, KVPoll
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.vocabulary import Incarnation
from support.scripted.legs import SUCCEEDS

CHUNK_PAGES = 2

SPARE_PAGES = (-1,)
"""Pages that are offered for a released request. The rank must hand them back at once."""


class Part(Job):
    """One rank's part of a leg, with the methods of ``Transfer`` that ``RankGroup`` uses.

    * polled, failure: the latest poll and failure cause that the rank has reported.
    * given_up_as: the cause of the engine's first abort.
    * lent: the pages that the rank was given, and has not handed back.
    * taken: the pages that the rank has reported as taken.
    * setups, commits: how often the rank has reported the end of its lookup, and a commit.
    """

    def __init__(self, worker, leg, request):
        self.worker = worker
        self.rank = worker.rank
        self.leg = leg
        self.polled = KVPoll.Bootstrapping
        self.failure = None
        self.lent = []
        self.taken = []
        self.setups = 0
        self.commits = 0
        self.given_up_as = None
        self.is_released = False
        super().__init__(request, Incarnation(*worker.pair_of(request), worker.rank.epoch))

    # -- what ``RankGroup`` uses

    @property
    def __class__(self):
        """``RankGroup`` tells the two sides apart with ``isinstance``."""
        return DecodeTransfer if self.leg.is_decode else Part

    @property
    def pages_reusable(self):
        return not self.lent

    def poll(self):
        if not self.is_released and not self.entry.is_committed:
            is_same = self.rank.report(self.entry) == (self.polled, self.failure)
            self.worker.require(is_same, "the rank's events and its report differ")
        return self.polled

    def aux(self):
        return self.entry.row

    def abort(self, cause):
        self.given_up_as = self.given_up_as or cause
        self.rank.abort(self.pair, cause)

    def commit(self):
        # The group commits each success by itself. That must not pre-empt another first call.
        if self.leg.on_success == "commit" or self.given_up_as:
            self.rank.commit(self.pair)

    def release(self):
        self.is_released = True
        self.rank.release(self.pair)

    # -- the life of a leg, in order

    def admit(self):
        leg = self.leg
        self.worker.by_pair[self.pair] = self
        if leg.is_decode:
            self.entry = self.rank.admit(self.pair, leg.prefill, leg.named_dp)
            return
        computes_first = leg.computes_s is not None
        self.entry = self.rank.admit(self.pair, computes_first, leg.named_dp)
        if computes_first:
            self.worker.later(leg.computes_s, self.rank.computed, self.pair)

    def start(self):
        """Allocate the pages, and give them to the rank."""
        if self.is_released:
            return
        lookups = 1 if self.leg.is_decode else 0
        self.worker.require(
            self.setups == lookups, "the end of decode's lookup must be reported once"
        )
        self.pages = self.worker.kv.reserve(self.own, self.leg.pages)
        if self.leg.is_decode:
            self._publish()
        else:
            self._check_wanted_pages()
            self._send_chunk(first=0)

    def _publish(self):
        memory = self.worker.kv
        pages = memory.spread(self.pages)
        if self.leg.takes_held_pages:
            *_, pages_of_previous, _own_pages = memory.held.values()
            pages = (pages[0], *pages_of_previous)
        self.lent += pages
        self.rank.publish(self.pair, pages, self._on_device(lambda: None))

    def _check_wanted_pages(self):
        config = self.rank.config
        writes_nothing = config.cp or (self.worker.host.topology.mla and config.tp)
        if writes_nothing:
            assert self.rank.wanted_by_group(self.pair) == (0,)
        elif self.leg.ends == SUCCEEDS:
            pages_of_all_groups = self.worker.kv.spread(self.pages)
            assert self.leg.pages <= self.rank.wanted(self.pair) <= len(pages_of_all_groups)

    def _send_chunk(self, first):
        if self.is_released:
            return
        end = first + CHUNK_PAGES
        is_last = end >= len(self.pages)
        pages = self.worker.kv.spread(self.pages, first, end)
        self.lent += pages
        is_computed = self._on_device(
            lambda: self.worker.compute(self, first, self.pages[first:end])
        )
        self.rank.send(self.pair, pages, is_last, None, is_computed)
        if not is_last:
            self.worker.later(self.leg.gap_s, self._send_chunk, end)

    def _on_device(self, work):
        """Have the device do some work. Returns the function that reports its end, if any."""
        leg = self.leg
        if leg.device_s == 0:
            work()
            return None
        if leg.device_s < 0:
            work()
            return lambda: True
        if leg.event:
            work()
            return leg.event

        has_finished = False

        def finish():
            nonlocal has_finished
            work()
            has_finished = True

        def is_done():
            self.worker.require(not self.rank.stopped, "a stopped rank queries the device")
            if has_finished and leg.device_fails:
                raise RuntimeError("the device has failed")
            return has_finished

        self.worker.later(leg.device_s, finish)
        return is_done

    def use(self):
        """After a success, decode from the pages, or give them up at the last moment."""
        match self.leg.on_success:
            case "commit":
                self.commit()
                self.abort("too_late")
                self.commit()
                assert self.lent, "a committed request must keep its pages"
                assert self.commits == 1, "a request must commit once"
                self.worker.later(self.leg.hold_s, self.release)
            case "abort":
                self.abort("aborted")
                self.commit()
                self.release()
                assert self.commits == 0, "an aborted success must not count as committed"
            case "release":
                self.release()
                assert self.commits == 1, "a released success must count as committed"

    def free(self):
        """Reuse the pages, and repeat the calls that must have no effect on a released request."""
        self.abort("too_late")
        self.release()
        self.lent += SPARE_PAGES
        if self.leg.is_decode:
            self.commit()
            self.rank.publish(self.pair, SPARE_PAGES)
        else:
            self.rank.computed(self.pair)
            self.rank.send(self.pair, SPARE_PAGES, True)
        assert not self.lent, "the rank keeps pages of a released request"
        del self.worker.by_pair[self.pair]
        del self.worker.jobs[self.request.rid]
        if self.pages:
            self.worker.kv.release(self.own)
