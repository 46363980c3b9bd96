"""An endpoint's work follows what has changed: each operation runs as many lines of kvpoll at ten
times the load.

The test turns the loops of two real endpoints itself, with a stopped clock and messages in lists.
Further peers exist only as their messages.
"""

import itertools
import sys
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage

import kvpoll
from kvpoll.runtime import KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.mapping import Sizes
from kvpoll.statemachine.ranks.host import Listing, Plan

SOURCE = str(Path(kvpoll.__file__).parent)
BASE = 80
"""Requests in each state, and peers, at the smaller load. It is more than one slice."""


class Loaded:
    """count: how many there are of each: peers, tombstones, and requests that are new, ready, or
    quarantined.
    """

    def __init__(self, stage, count):
        self.stage, self.count, self.prefill, self.decode = (
            stage,
            count,
            stage.prefill,
            stage.decode,
        )
        self.inboxes, self.pages, self.lines, self.longest_turn = {}, itertools.count(2), 0, 0
        self.parked = threading.Event()
        stage.served()
        for each in (self.prefill, self.decode):
            self.take_over(each)
        self.decode.host.request = self.answer_lookup

    def take_over(self, endpoint):
        is_parked = threading.Event()
        endpoint.do(endpoint.host.after, 0, lambda: (is_parked.set(), self.parked.wait()))
        assert is_parked.wait(LIMIT_S)
        plane, loop = endpoint.host.plane, endpoint.host.loop
        inbox = self.inboxes[plane.endpoint] = []

        def send(address, node, epoch, message, may_wait=False):
            self.inboxes.get(address, []).append(
                (wire.Envelope(plane.node, plane.epoch, plane.endpoint, 0, node), message)
            )
            return True

        plane.send, plane.receive = send, lambda: [inbox.pop(0) for _ in inbox[:32]]
        loop.change_speed(time.monotonic(), 1e-3)
        loop._due.clear()

    def answer_lookup(self, node, engine, route, detail, repeat, reply):
        self.decode.host.lookups.plans[engine] = Plan(Sizes(), True)
        self.decode.host.loop.soon(reply, 200, {engine: Listing(1, f"tcp://{engine}")})

    def tell(self, endpoint, peer, message):
        self.inboxes[endpoint.host.plane.endpoint].append(
            (wire.Envelope(peer, 1, f"tcp://{peer}", 0, "x"), message)
        )

    def settle(self):
        for _ in range(3):
            for host in (self.prefill.host, self.decode.host):
                loop = host.loop
                while (
                    loop._posted
                    or loop._soon
                    or self.inboxes[host.plane.endpoint]
                    or self.is_due(loop)
                ):
                    before = self.lines
                    loop.turn(host.receive, 0)
                    self.longest_turn = max(self.longest_turn, self.lines - before)
                assert not loop.failed
            self.stage.fabric.run()

    def is_due(self, loop):
        return loop._due and loop._due[0][0] <= loop.now

    def load(self):
        self.greet("small:1")
        self.published("small:1")
        for number in range(self.count):
            self.serve()
            self.greet(f"peer:{number + 1}")
            self.prefill.admit(next(self.stage.rooms))
            self.ready()
            self.quarantine()

    def greet(self, peer):
        room = Incarnation(next(self.stage.rooms), 0, self.prefill.epoch)
        self.tell(self.prefill, peer, wire.Abort(room, 0, room._replace(epoch=1)))
        self.decode.admit(room.room, peer)
        self.settle()

    def published(self, address, room=None, pages=None):
        target = self.decode.admit(room or next(self.stage.rooms), address)
        self.settle()
        assert target.publish([next(self.pages)] if pages is None else pages)
        self.settle()
        return target

    def ready(self, pages=None):
        source = self.prefill.admit(next(self.stage.rooms))
        return source, self.published(self.stage.address, source.room, pages)

    def end(self, poll, *ends):
        self.settle()
        assert {each.poll() for each in ends} == {poll}
        for each in ends:
            each.release()
        self.settle()
        assert all(each.is_over for each in ends)

    # -- the operations

    def serve(self):
        source, target = self.ready()
        source.send([0], last=True)
        self.end(KVPoll.Success, source, target)

    def abort_a_long_prompt(self):
        source, target = self.ready(np.arange(8000, 8000 + 10 * self.count))
        target.abort()
        self.end(KVPoll.Failed, source, target)

    def abort_on_prefill(self):
        source, target = self.ready()
        source.abort()
        self.end(KVPoll.Failed, source, target)

    def quarantine(self):
        target = self.published("silent:1")
        target.release()
        self.settle()
        self.decode.rank.expire(Incarnation(*target.pair, self.decode.epoch), "drain")
        assert target.room in self.decode.rank.quarantine.overdue

    def keep_an_announced_room_alive(self):
        target = self.published(self.stage.address)
        self.decode.rank.keep_alive(self.decode.rank.entries[target.pair])
        self.settle()

    def repair_the_link_to_a_small_peer(self):
        for each in (self.prefill, self.decode):
            self.tell(each, "small:1", wire.Missed(1))
        self.settle()

    def meet_a_peer_that_leaves(self):
        peer = f"brief:{next(self.pages)}"
        self.greet(peer)
        for each in (self.prefill, self.decode):
            self.tell(each, peer, wire.Goodbye())
        self.settle()
        assert (
            peer not in self.decode.rank.peers.watched
            and peer not in self.prefill.rank.peers.watched
        )

    def read_health_and_metrics(self):
        for each in (self.prefill, self.decode):
            assert each.health()["ok"] and each.metrics.text()
        self.settle()

    def lines_of(self, operation, *arguments):
        def count(frame, event, argument):
            self.lines += event == "line"
            return count

        self.lines = self.longest_turn = 0
        former = sys.gettrace()
        sys.settrace(
            lambda frame, *_: count if frame.f_code.co_filename.startswith(SOURCE) else None
        )
        try:
            operation(*arguments)
            self.settle()
        finally:
            sys.settrace(former)
        return self.lines


OPERATIONS = [
    Loaded.serve,
    Loaded.abort_a_long_prompt,
    Loaded.abort_on_prefill,
    Loaded.quarantine,
    Loaded.keep_an_announced_room_alive,
    Loaded.repair_the_link_to_a_small_peer,
    Loaded.meet_a_peer_that_leaves,
    Loaded.read_health_and_metrics,
]


@contextmanager
def loaded(count):
    with Stage(layout=replace(LAYOUT, pages=20_000, rows=2000), allowed_prefills=["*"]) as stage:
        pair = Loaded(stage, count)
        try:
            yield pair
        finally:
            for each in (stage.prefill, stage.decode):
                each.host.loop.change_speed(time.monotonic(), 100.0)
            pair.parked.set()


def work_at(count):
    with loaded(count) as pair:
        pair.load()
        found = {
            each.__name__: min(pair.lines_of(each, pair) for _ in range(2)) for each in OPERATIONS
        }
        source, _ = pair.ready()
        pair.prefill.do(pair.prefill.rank.drain)
        pair.settle()
        found["fail during a drain"] = pair.lines_of(source.abort)
        for name, *event in (
            ("all are renewed", pair.decode.do, pair.decode.rank._renew),
            (
                "a peer with quarantined pages ends",
                pair.tell,
                pair.decode,
                "silent:1",
                wire.Goodbye(),
            ),
            ("a peer is lost", pair.prefill.do, pair.prefill.rank.suspect, pair.decode.node),
            (
                "all are released",
                lambda: [each.release() for each in pair.decode.transfers.values()],
            ),
        ):
            pair.lines_of(*event)
            found[f"longest turn when {name}"] = pair.longest_turn
        assert pair.decode.health()["quarantined_pages"] <= 1
        return found


@pytest.mark.slow
def test_ten_times_the_requests_tombstones_and_peers_add_no_work():
    small, large = work_at(BASE), work_at(10 * BASE)
    # where a slice begins varies
    factors = {name: 2 if name.startswith("longest") else 1.05 for name in small}
    assert {
        name: (lines, large[name])
        for name, lines in small.items()
        if large[name] > factors[name] * lines
    } == {}
    assert all(small.values())


def test_a_repair_sends_only_the_outcome_that_is_awaited():
    with loaded(0) as pair:
        for _ in range(20):
            pair.serve()
        source, target = pair.ready()
        plane, sent = pair.prefill.host.plane, []
        send, plane.send = plane.send, lambda *lost: True
        source.send([0], last=True)
        pair.end(KVPoll.Success, source)
        plane.send = lambda *given: sent.append(type(given[3])) or send(*given)
        pair.prefill.rank.peers.restored(pair.decode.node)
        pair.decode.rank.peers.restored(pair.stage.address)
        pair.end(KVPoll.Success, target)
        assert sent == [wire.StatusWithReceipt]


def test_health_and_metrics_do_not_wait_for_the_protocol_thread(monkeypatch):
    with loaded(0) as pair, monkeypatch.context() as patch:
        pair.quarantine()
        patch.setattr(pair.decode.client, "catch_up", lambda *given: pytest.fail("it waits"))
        assert pair.decode.health()["quarantined_pages"] == 1
        assert b'kvpoll_pages_quarantined{node="D"} 1.0' in pair.decode.metrics.text()
