"""Simulated engines that make the calls of a script."""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Callable
from dataclasses import dataclass

from kvpoll.runtime import DecodeTransfer, KVPoll, RankGroup
from kvpoll.sim.schedulers.worker import Job, Worker, rank_config
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import DecodeEngine, PrefillEngine
from kvpoll.spec.trace import HealthReported
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Request
from support.scripted import recounts
from support.scripted.checked_host import CheckedHost

START_S = 5.0
"""Time 0 of a script. All ranks have registered by then."""

FIRST_ROOM = 7_000_000
STEP_S = 0.005
CHUNK_PAGES = 2


@dataclass(frozen=True, eq=False)
class Leg:
    """One side of a request: what its engine does, and what it must observe. Times are seconds of
    the script.
    """

    engine: str
    # a pattern for "ok" or the failure cause; "" if the engine declines the request or dies
    ends: str = "ok"
    by: float = 0.2  # the latest time of that end
    after: float = 0.0  # the earliest
    free_by: float | None = None  # when the pages must be free; by default, soon after the end
    at: float = 0.0  # the admission
    room: int = 0
    attempt: int = 0
    prefill: str = "P0"  # where decode looks for it
    dp: int = 0
    named_dp: int | None = None
    pages: int = 4
    wait_s: float = 0.0  # from "ready" until it has pages
    gap_s: float = 0.0  # between two chunks
    # until the device is done with pages that the rank was given; negative if it is
    device_s: float = 0.0
    event: Callable[[], bool] | None = None  # reports that instead, for several requests
    device_fails: bool = False
    # prefill computes the prompt at once, before decode gets the request
    computes_s: float | None = None
    hold_s: float = 0.0  # decode generates for so long
    on_success: str = "commit"  # decode's first call then; or "release", or "abort"
    abort_at: float | None = None  # on the engine's last rank
    releases: bool = False  # instead of that abort
    declines: str = ""  # with this cause, instead of admitting it
    reason: str = ""  # a pattern for the explanation of its failure
    takes_held_pages: bool = False  # by mistake, decode publishes the pages of another request

    @property
    def pair(self):
        return FIRST_ROOM + self.room, self.attempt

    @property
    def rid(self):
        return f"{self.room}/{self.attempt}"


class Part(Job):
    """One rank's part of a leg, with the methods of ``Transfer`` that ``RankGroup`` uses."""

    given_up_as = None
    is_released = False
    setups = 0

    def __init__(self, worker, leg, request):
        self.worker, self.rank, self.leg, self.lent = worker, worker.rank, leg, []
        self.taken = []
        super().__init__(request, Incarnation(*worker.pair_of(request), worker.rank.epoch))
        self.is_decode, self.seen = leg.engine[0] == "D", (KVPoll.Bootstrapping, None)

    __class__ = property(lambda self: DecodeTransfer if self.is_decode else Part)
    failure = property(lambda self: self.seen[1])
    pages_free = property(lambda self: not self.lent)

    def poll(self):
        if not self.is_released and not self.entry.is_committed:
            is_same = self.rank.report(self.entry) == self.seen
            self.worker.require(is_same, "the rank's events and its report differ")
        return self.seen[0]

    def aux(self):
        return self.entry.row

    def abort(self, cause):
        self.given_up_as = self.given_up_as or cause
        self.rank.abort(self.pair, cause)

    def commit(self):
        if self.leg.on_success == "commit" or self.given_up_as:
            self.rank.commit(self.pair)

    def release(self):
        self.is_released = True
        self.rank.release(self.pair)

    def admit(self):
        leg = self.leg
        self.worker.by_pair[self.pair] = self
        if self.is_decode:
            self.entry = self.rank.admit(self.pair, leg.prefill, leg.named_dp)
            return
        self.entry = self.rank.admit(self.pair, leg.computes_s is not None, leg.named_dp)
        if leg.computes_s is not None:
            self.worker.later(leg.computes_s, self.rank.computed, self.pair)

    def start(self):
        """Allocate the pages, and give them to the rank."""
        if self.is_released:
            return
        kv = self.worker.kv
        self.worker.require(
            self.setups == self.is_decode, "the end of decode's lookup must be reported once"
        )
        self.pages = kv.reserve(self.own, self.leg.pages)
        if self.is_decode:
            pages = kv.spread(self.pages)
            if self.leg.takes_held_pages:
                pages = (pages[0], *[*kv.held.values()][-2])
            self.lent += pages
            self.rank.publish(self.pair, pages, self._device(lambda: None))
        else:
            if self.rank.config.cp or (self.worker.host.topology.mla and self.rank.config.tp):
                assert self.rank.wanted_by_group(self.pair) == (0,)
            elif self.leg.ends == "ok":
                assert self.leg.pages <= self.rank.wanted(self.pair) <= len(kv.spread(self.pages))
            self._send(0)

    def _send(self, first):
        if self.is_released:
            return
        end = first + CHUNK_PAGES
        pages = self.worker.kv.spread(self.pages, first, end)
        self.lent += pages
        is_computed = self._device(lambda: self.worker.compute(self, first, self.pages[first:end]))
        self.rank.send(self.pair, pages, end >= len(self.pages), None, is_computed)
        if end < len(self.pages):
            self.worker.later(self.leg.gap_s, self._send, end)

    def _device(self, work):
        """Have the device do some work. Returns the function that reports its end, or None if it
        has ended.
        """
        if self.leg.device_s <= 0:
            work()
            return (lambda: True) if self.leg.device_s else None
        if self.leg.event:
            work()
            return self.leg.event
        done = []
        self.worker.later(self.leg.device_s, lambda: done.append(work()))

        def is_done():
            self.worker.require(not self.rank.stopped, "a stopped rank queries the device")
            if done and self.leg.device_fails:
                raise RuntimeError("the device has failed")
            return bool(done)

        return is_done

    def use(self):
        """Decode from the pages, or give them up at the last moment."""
        if self.leg.on_success == "commit":
            self.commit()
            self.abort("too_late")
            self.commit()
            assert self.lent and self.chunks == 1, (
                "a committed request must keep its pages, and commit once"
            )
            self.worker.later(self.leg.hold_s, self.release)
            return
        if self.leg.on_success == "abort":
            self.abort("aborted")
            self.commit()
        self.release()
        assert self.chunks == (self.leg.on_success == "release"), (
            "a success counts as committed unless it is aborted"
        )

    def free(self):
        """Reuse the pages, and repeat the calls that must have no effect on a released request."""
        rank, spare = self.rank, (-1,)
        self.abort("too_late")
        self.release()
        self.lent += spare
        if self.is_decode:
            self.commit()
            rank.publish(self.pair, spare)
        else:
            rank.computed(self.pair)
            rank.send(self.pair, spare, True)
        assert not self.lent, "the rank keeps pages of a released request"
        del self.worker.by_pair[self.pair], self.worker.jobs[self.request.rid]
        if self.pages:
            self.worker.kv.release(self.own)


class ScriptedWorker(Worker):
    """One rank of a scripted engine. reported_health: what ``can_serve`` was when the rank last
    announced a change.
    """

    def __init__(self, engine, group, node):
        super().__init__(engine, node)
        place = dict.fromkeys(("pp", "tp", "cp"), 0) | {
            each[:2]: int(each[2:]) for each in node.split("/")[1:]
        }
        config = self.host.configured(rank_config(engine, node, **place | {"dp": group.dp}))
        self.rank = (Receiver if node[0] == "D" else Sender)(
            CheckedHost(self.host, self), self, config
        )
        self.rank.numbers.on_change = lambda room: self.upcoming.update(
            {room: self.rank.upcoming(room)}
        )
        self.cleared_rows, self.upcoming, self.untold_polls = set(), {}, []
        self._is_audit_due, self._condition = False, self.condition
        self.group = RankGroup(self.host, self._all_gather)
        self.message = self.everyone = None
        self.reported_health = self.health

    health = property(lambda self: self.rank.can_serve() and not self.rank.is_draining)

    @property
    def condition(self):
        """All that the rank's health depends on."""
        rank = self.rank
        listing = (
            (rank.registrar.state, rank.is_server_down)
            if rank.role == "sender"
            else ("Registered", False)
        )
        return rank.stopped, rank.is_starved, rank.is_draining, *listing

    def require(self, holds, problem):
        if not holds:
            self.host.cluster.found.append(
                f"{self.node} at {self.host.now - START_S:.3f} s: {problem}"
            )

    def stepped(self, event):
        """The rank has traced a step. The client must get the same news."""
        if event.poll_after != event.poll_before:
            self.untold_polls.append((event.incarnation.room, event.poll_after, event.cause))
            if (event.role, event.poll_after) == ("sender", "Failed"):
                self.rank.host.counts["failed"] += 1
        if event.fact == "DeadlineReached":
            self.require(
                self.rank.host.counts[f"deadline_{event.detail}"], "a timeout is not counted"
            )
        self._audit_soon()

    def receive(self, message):
        before = dict(self.rank.rooms)
        super().receive(message)
        self.require(
            not self.rank.stopped or before == self.rank.rooms, "a stopped rank handles a message"
        )
        self._audit_soon()

    def _audit_soon(self):
        if not self._is_audit_due:
            self._is_audit_due = True
            self.host.after(STEP_S / 2, self.audit)

    def audit(self):
        """Compare what the rank reports to its engine, and its own tables, with its rooms."""
        rank, self._is_audit_due = self.rank, False
        if rank.timers.stopped:
            return
        is_well = self.condition == (False, False, False, "Registered", False)
        self.require(
            self.health == self.reported_health == is_well,
            "the health is wrong, or was not announced",
        )
        self.require(not self.untold_polls, "the client has missed a change of a poll")
        self.require(
            rank.host.counts["failed"] == rank.host.counts["abandoned"],
            "failed writes are not cancelled",
        )
        is_busy = any(each.lent or not each.is_released for each in self.jobs.values())
        self.require(
            not rank.is_drained or (rank.is_draining and not is_busy),
            "the rank is drained too early",
        )
        for room in () if self.engine.counts_attempts else {*self.upcoming, *rank.rooms}:
            # a loss is not announced
            if not any(each.is_replaced or each.state.misses for each in rank.host.met):
                self.require(
                    self.upcoming.get(room, 0) == rank.upcoming(room),
                    "the next attempt was not announced",
                )
        for problem in recounts.problems(rank):
            self.require(False, problem)

    def _all_gather(self, message):
        """A simulated collective cannot block, so a first step only hands in the message, and
        raises.
        """
        self.message, everyone, self.everyone = message, self.everyone, None
        if everyone is None:
            raise BlockingIOError
        return everyone

    def later(self, delay_s, function, *arguments):
        """Make a call after a delay, if the rank still runs."""

        def call():
            if not self.rank.stopped:
                function(*arguments)
                self.host.cluster.wake(self)

        if delay_s < math.inf:
            self.host.after(delay_s, call)

    def accept(self, command):
        assert command == ("drain",)
        for worker in self.host.cluster.replica(self.engine.name, self.rank.config.dp):
            worker.rank.drain()

    def begin(self, leg):
        room, _ = leg.pair
        request = Request(leg.rid, leg.pair, 0.0, 0, 0, 0, 0, 0, 0)
        if leg.declines and self.node[0] == "P":
            self.rank.decline(
                self.pair_of(request) if leg.attempt else room,
                leg.declines,
                "a reason",
                leg.named_dp,
            )
        elif leg.declines:
            self.rank.decline(self.pair_of(request), "P0", leg.named_dp)
        else:
            part = self.jobs[request.rid] = Part(self, leg, request)
            self.group.add(request.rid, part).admit()
            return part
        return None

    def polled(self, pair, poll, cause):
        if (pair[0], poll, cause) in self.untold_polls:
            self.untold_polls.remove((pair[0], poll, cause))
        else:
            self.require(self.rank.entries[pair].rejected, f"{poll} is reported without a step")
        if pair in self.by_pair and poll in KVPoll.__members__:
            self.by_pair[pair].seen = KVPoll[poll], cause
        self.host.cluster.wake(self)

    def setup_finished(self, entry):
        if part := self.by_pair.get(entry.incarnation.pair):
            part.setups += 1

    def clear_row(self, row):
        self.cleared_rows.add(row)
        super().clear_row(row)

    def pages_taken(self, entry, pages):
        self.by_pair[entry.incarnation.pair].taken += pages

    def pages_freed(self, own, pages, were_taken):
        host = self.rank.host
        if were_taken and self.rank.role == "receiver" and host.fences:
            self.require(
                host.counts["refused", own.pair], "pages are free before their writes are refused"
            )
        for page in pages:
            self.require(
                (page in self.by_pair[own.pair].taken) == were_taken,
                "pages_freed contradicts pages_taken",
            )
            self.by_pair[own.pair].lent.remove(page)
        self.host.cluster.wake(self)

    def committed(self, entry):
        self.by_pair[entry.incarnation.pair].chunks += 1
        self.read_pages(self.rank, entry)

    def health_changed(self):
        self.require(
            self._condition != self.condition or self.rank.is_draining, "needless health event"
        )
        self.reported_health, self._condition = self.health, self.condition
        super().health_changed()
        is_well = all(each.health for each in self.engine.workers.values())
        self.require(
            self.host.cluster.health[self.engine.name] == is_well,
            "the engine misreports its health",
        )


class _Scripted:
    def make_worker(self, group, node, cp, tp):
        return ScriptedWorker(self, group, node)


class _Prefill(_Scripted, PrefillEngine):
    pass


class _Decode(_Scripted, DecodeEngine):
    pass


class ScriptedCluster(Cluster):
    """ended: leg -> its result and time. freed: leg -> when its pages were free. found: the
    problems so far. clients: traces the requests, if set.
    """

    def __init__(self, world, stops):
        super().__init__(world)
        self.stops, self.messages, self.health = stops, [], {}
        world.stream.subscribe(
            HealthReported, lambda event: self.health.update({event.node: event.healthy})
        )
        self.clients = None
        self.ended, self.freed, self._awake, self.found = {}, {}, set(), []

    def make_prefill(self, number):
        return _Prefill(self.world, number)

    def make_decode(self, number):
        return _Decode(self.world, number)

    def replica(self, name, dp):
        engine = self.engine(name)
        return [each for each in engine.workers.values() if engine.up and each.rank.config.dp == dp]

    def begin(self, leg):
        workers = self.replica(leg.engine, leg.dp)
        if self.clients:
            self.clients.dispatched(leg)
        if not workers or workers[0].rank.stopped:
            self._answer(leg, "connection_refused")
            return
        if leg.declines and self.clients:
            self.clients.given_up(leg, leg.declines)
            self._answer(leg, leg.declines)
        *_, last = [worker.begin(leg) for worker in workers]
        if leg.abort_at is not None:
            last.worker.later(leg.abort_at - leg.at, self._give_up, last)

    def _give_up(self, part):
        if self.clients:
            self.clients.given_up(part.leg, "released" if part.leg.releases else "aborted")
        if part.leg.releases:
            part.release()
        else:
            part.abort("aborted")

    def _answer(self, leg, result):
        if self.clients:  # All ranks of the engine finish their step first.
            self.world.after(0.0, self.clients.ended, leg, result)

    def crashed(self, engine):
        super().crashed(engine)
        for worker in self.engine(engine).workers.values():
            for part in worker.jobs.values():
                self._answer(part.leg, "engine_crashed")

    def sent(self, to, message):
        self.messages.append((self.world.now - START_S, to, message))

    def scheduled(self, engine, function):
        """A rank waits for the call of a function. Stop its engine first, if the case says so."""
        if self.stops[:2] == (engine.name, getattr(function, "func", function).__name__):
            self.world.after(0.0, self._stop, engine, self.stops[2])
            self.stops = ()

    def _stop(self, engine, exits):
        if exits:
            engine.crash()
        for rank in engine.ranks.values():
            rank.stop_loop("a bug")

    def wake(self, worker):
        key = worker.engine.name, worker.rank.config.dp
        if key not in self._awake:
            self._awake.add(key)
            self.world.after(STEP_S, self._step, key)

    def _step(self, key):
        self._awake.remove(key)
        workers, agreed = self.replica(*key), set()
        for worker in workers:
            with contextlib.suppress(BlockingIOError):
                worker.group.step()
        messages = [worker.message for worker in workers]
        for worker in workers:
            worker.everyone = messages
            events = worker.group.step()
            agreed.add(tuple((each.rid, each.kind, each.cause) for each in events))
            for event in events:
                self._act(worker, event.transfer, event)
        assert len(agreed) <= 1, "the ranks of a group disagree"

    def _act(self, worker, part, event):
        leg, now = part.leg, self.world.now - START_S
        self.wake(worker)
        if event.kind == "ready":
            worker.later(leg.wait_s, part.start)
        elif event.kind == "free":
            self.freed[leg] = now
            part.free()
        else:
            self.ended[leg] = (
                "ok" if event.kind == "succeeded" else event.cause.partition(":")[0],
                now,
            )
            self._answer(leg, self.ended[leg][0])
            reason = worker.rank.host.reasons.get(part.pair, event.cause or "")
            worker.require(
                re.search(leg.reason, reason), f"the reason is {reason!r}, expected {leg.reason!r}"
            )
            if event.kind == "succeeded" and part.is_decode:
                part.use()
