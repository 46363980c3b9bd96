"""Writes the recordings of a healthy fleet with the recorder's own classes: ``fleet.py FOLDER``.

Each line of input advances it by one second.
"""

import heapq
import itertools
import random
import sys
from pathlib import Path

import numpy as np
from tools.bench import children

from kvpoll.engines.watch.recorder.files import Files
from kvpoll.engines.watch.recorder.sglang_events import SglangEvents
from kvpoll.engines.watch.recording import Header
from kvpoll.spec.vocabulary import POLL_NUMBERS

SERVERS = 4
"""On each side."""

TP = 8
REQUESTS_PER_S = 100
PAGES = 8000
ANSWER_S = 10
SLOTS = 2 * ANSWER_S * REQUESTS_PER_S // SERVERS
"""A decode's pool holds so many prompts, each on pages drawn from all of it."""


class Rank:
    def __init__(self, folder, role, server, tp, draw):
        self.address = (f"10.{role == 'decode':d}.0.{server}", 9000 + tp)
        header = Header(
            node="{}:{}".format(*self.address),
            role=role,
            engine="SGLang 1.0.1",
            connector="Mooncake",
            server=f"{role}{server}:8000",
            position=f"tp{tp}",
            instance=f"{draw.getrandbits(32):08x}",
            started=1.8e9,
        )
        side = "sender" if role == "prefill" else "receiver"
        self.events = SglangEvents(header.node, side, (tp, TP))
        self.files = Files(folder, header)


class Fleet:
    def __init__(self, folder):
        self._draw = random.Random(0)
        self._prefills, self._decodes = (
            [[Rank(folder, role, n, tp, self._draw) for tp in range(TP)] for n in range(SERVERS)]
            for role in ("prefill", "decode")
        )
        self._pages = np.random.default_rng(0).permutation(SLOTS * PAGES).astype(np.int32)
        self._second = 0
        self._keys = itertools.count()
        self._due = []

    def advance(self):
        for number in range(REQUESTS_PER_S):
            key = next(self._keys)
            heapq.heappush(
                self._due, (self._second + number / REQUESTS_PER_S, key, self._life(key))
            )
        self._second += 1
        while self._due[0][0] < self._second:
            t, key, life = heapq.heappop(self._due)
            next(life)
            if delay_s := life.send(t):
                heapq.heappush(self._due, (t + delay_s, key, life))
        for rank in itertools.chain(*self._prefills, *self._decodes):
            self._at(rank, self._second).alive()
            rank.files.write(rank.events.take())

    def _at(self, rank, t):
        """Real times have all their digits, which matters to the size of the files."""
        rank.events.advance(t + self._draw.random() * 1e-4)
        return rank.events

    def _life(self, key):
        """Get the time of each stage, and yield the delay of the next."""
        pairs = list(
            zip(self._draw.choice(self._prefills), self._decodes[key % SERVERS], strict=True)
        )
        name, room = f"{self._draw.getrandbits(128):032x}", self._draw.getrandbits(62)
        row = key // SERVERS % SLOTS
        pages = self._pages[row * PAGES : (row + 1) * PAGES]
        t = yield
        for prefill, decode in pairs:
            self._at(prefill, t).opened(room, POLL_NUMBERS["Bootstrapping"], key, name, "")
            self._at(decode, t).opened(room, POLL_NUMBERS["Bootstrapping"], key, name, "p:8998")
            self._at(decode, t).stored(room, POLL_NUMBERS["WaitingForInput"], None)
            self._at(decode, t).published(key, pages, row, [prefill.address])
        yield 0.002
        t = yield
        for prefill, decode in pairs:
            self._at(prefill, t).addressed(room, [(*decode.address, row)])
        yield 0.5
        t = yield
        for prefill, decode in pairs:
            self._at(prefill, t).dequeued(key % 64, room, [(*decode.address, row)])
            self._at(prefill, t).posted(key % 64)
        yield 0.03
        t = yield
        for prefill, decode in pairs:
            self._at(prefill, t).settled(key % 64, True)
            for rank in (prefill, decode):
                self._at(rank, t).stored(room, POLL_NUMBERS["Success"], None)
                self._at(rank, t).cleared(room)
        yield ANSWER_S
        t = yield
        for _, decode in pairs:
            self._at(decode, t).released(key)
        yield None


if __name__ == "__main__":
    fleet = Fleet(Path(sys.argv[1]))
    for _ in sys.stdin:
        fleet.advance()
        children.print_json("written")
