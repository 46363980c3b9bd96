"""Plays overlapping requests into recordings, while `kvpoll validate --follow` reads them."""

import heapq
import itertools
from collections import Counter

import numpy as np

from kvpoll.engines.watch import recording
from kvpoll.engines.watch.checks import Recordings, metrics
from kvpoll.spec.vocabulary import POLL_NUMBERS
from support.recordings import ABORT, SglangStory, VllmStory, checked

PAGE_BYTES = 1 << 20


class Play:
    """A scene is a generator that yields how long it waits. Its events have the time ``t``.

    suspended: the ranks that write nothing. alerts: the labels of each outage that was exported.
    """

    def __init__(self, story, ranks, is_sampled):
        self.story = story
        self.ranks = ranks
        self.prefill, self.decode = ranks[:2]
        self.t = 0.0
        self.suspended = set()
        self.alerts = set()
        self.metrics = metrics.Metrics()
        self._due = []
        self._numbers = itertools.count(1)
        for rank in ranks:
            rank.state = "idle" if is_sampled else None

    def add(self, t, scene):
        heapq.heappush(self._due, (t, next(self._numbers), scene))

    def requests(self, first_t, apart_s, count, scene, *arguments, **options):
        """Add a scene for each request, and return their numbers."""
        numbers = [next(self._numbers) for _ in range(count)]
        for index, number in enumerate(numbers):
            self.add(first_t + index * apart_s, scene(number, *arguments, **options))
        return numbers

    def state(self, rank, state, seconds):
        rank.at(self.t)
        rank.state = state
        yield seconds
        rank.at(self.t)
        rank.state = "idle"

    def suspend(self, rank, seconds):
        rank.at(self.t)
        self.suspended.add(rank)
        yield seconds
        self.suspended.remove(rank)
        rank.resume(self.t)

    def exit(self, rank):
        rank.at(self.t).stopped()
        rank.files.write(rank.events.take())
        self.suspended.add(rank)
        yield 0

    def report(self, until_t, look_s=1.0):
        """Play all, and return the report. Following must have given the same counts and causes."""
        followed = Recordings([str(self.story.folder)])
        self.add(0.6, self._follow(followed, look_s))
        while self._due[0][0] <= until_t:
            self.t, _, scene = heapq.heappop(self._due)
            if (delay_s := next(scene, None)) is not None:
                self.add(self.t + delay_s, scene)
        self.t = until_t
        self._beat()
        followed.look(until_t)
        report = checked(self.story.folder)
        assert summary(followed.finish()) == summary(report)
        return report

    def _beat(self):
        for rank in self.ranks:
            if rank not in self.suspended:
                rank.at(self.t)

    def _follow(self, followed, look_s):
        while True:
            self._beat()
            followed.look(self.t)
            self.metrics.update(followed.report())
            self.alerts |= {sample.labels["cause"] for sample in self.samples("outage")}
            yield look_s

    def samples(self, name):
        samples = (sample for family in self.metrics.collect() for sample in family.samples)
        return [sample for sample in samples if sample.name == metrics.PREFIX + name]


def summary(report):
    return {
        "counts": report.counts,
        "open": report.still_open,
        "outages": [(+Counter(each.causes), each.is_ongoing) for each in report.outages],
        "slow": [(each.first.id, each.is_ongoing) for each in report.slowdowns],
        "holes": [hole.kind for hole in report.holes],
        "silent": [silence.node for silence in report.silences],
    }


class SglangPlay(Play):
    def __init__(self, folder, is_sampled=True):
        story = SglangStory(folder)
        super().__init__(story, [story.prefill, story.decode], is_sampled)

    def request(self, room, stuck=None, patience_s=1e9, compute_s=0.05, transfer_s=0.05, end=ABORT):
        """stuck: the step that never happens. end: with what decode gives up."""
        began_t = self.t
        steps = self._steps(room, compute_s, transfer_s)
        for name, delay_s in steps:
            if name == stuck or self.t + delay_s > began_t + patience_s:
                yield began_t + patience_s - self.t
                self._leave(room, end)
                if name == "transfer" and name != stuck:
                    yield delay_s - patience_s
                    self.story.settle(self.t, room)
                    self.story.release(self.t, room)
                return
            yield delay_s

    def _leave(self, room, cause):
        for rank in {self.prefill, self.decode} - self.suspended:
            rank.at(self.t).stored(room, POLL_NUMBERS["Failed"], cause)
            rank.events.cleared(room)

    def _steps(self, room, compute_s, transfer_s):
        prefill, decode, targets = self.prefill, self.decode, [("d", 1, room)]
        decode.at(self.t).opened(room, POLL_NUMBERS["WaitingForInput"], room, f"r{room}", "p:0")
        decode.events.published(room, np.array([room]), room, [("p", 1)], (16, PAGE_BYTES))
        yield "admission", 0.001
        prefill.at(self.t).opened(room, POLL_NUMBERS["Bootstrapping"], room, f"r{room}", "")
        yield "pages", 0.001
        prefill.at(self.t).addressed(room, targets)
        yield "computation", compute_s
        prefill.at(self.t).dequeued(room + 1, room, targets, is_last=True)
        prefill.events.posted(room + 1)
        yield "transfer", transfer_s
        prefill.at(self.t).settled(room + 1, True)
        yield "conclusion", 0.001
        prefill.at(self.t).stored(room, POLL_NUMBERS["Success"], None)
        prefill.events.cleared(room)
        yield "completion", 0.001
        decode.at(self.t).stored(room, POLL_NUMBERS["Success"], None)
        decode.events.cleared(room)
        decode.events.released(room)

    def one_sided(self, room, rank, patience_s):
        """Only one rank gets the request, and it gets no pages."""
        poll = "Bootstrapping" if rank is self.prefill else "WaitingForInput"
        rank.at(self.t).opened(room, POLL_NUMBERS[poll], room, f"r{room}", "p:0")
        yield patience_s
        self._leave(room, ABORT)


class VllmPlay(Play):
    def __init__(self, folder, is_sampled=True):
        story = VllmStory(folder)
        super().__init__(story, [story.prefill, *story.decodes], is_sampled)

    def request(
        self,
        number,
        stuck=None,
        patience_s=1e9,
        compute_s=0.05,
        transfer_s=0.05,
        decode=0,
        step_s=0,
    ):
        """stuck: the step that never happens. step_s: as in ``recording.Sized``."""
        name, prefill, reader = f"r{number}", self.prefill, self.story.decodes[decode]
        prefill.at(self.t).queued(name)
        if stuck == "computation" or compute_s > patience_s:
            yield patience_s
            prefill.at(self.t).not_leased(name, recording.ABORTED)
            return
        yield compute_s
        prefill.at(self.t).leased(name)
        yield 0.01
        reader.at(self.t).arrived(name, "p", name)
        if stuck != "blocks":
            reader.events.reads(name)
        if stuck == "completion":
            prefill.at(self.t).lease_ended(name, has_expired=False)
        if stuck or transfer_s > patience_s:
            yield patience_s - compute_s
            reader.at(self.t).left(name)
            yield 30.0 if stuck else transfer_s - patience_s
        else:
            yield transfer_s
        if not stuck:
            reader.at(self.t).sized(name, 16, PAGE_BYTES, step_s)
            reader.events.read(name, is_complete=True)
            reader.events.runs(name, None, "")
        prefill.at(self.t).lease_ended(name, has_expired=bool(stuck))
