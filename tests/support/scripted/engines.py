"""Simulated engines that make the calls of a script, and audit what their ranks report."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import NamedTuple

from kvpoll.runtime import KVPoll, RankGroup
from kvpoll.sim.schedulers.worker import Worker, rank_config
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import DecodeEngine, PrefillEngine
from kvpoll.spec.trace import HealthReported
from kvpoll.statemachine.decode.receiver import Receiver
from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.host import Request
from support.scripted import recounts
from support.scripted.checked_host import CheckedHost, unbound
from support.scripted.legs import NEVER, START_S, SUCCEEDS
from support.scripted.parts import Part

STEP_S = 0.005
"""How long after some news the ranks of a replica take their next step together."""


class Stop(NamedTuple):
    """Stops an engine just after one of its ranks has first scheduled the function ``before``.

    exits: its process exits. Otherwise only its loop stops.
    """

    engine: str
    before: Callable[..., object]
    exits: bool


class Condition(NamedTuple):
    """All that a rank's health depends on. The defaults are those of a healthy one."""

    is_stopped: bool = False
    is_starved: bool = False
    is_draining: bool = False
    registration: str = "Registered"
    is_server_down: bool = False


class ScriptedWorker(Worker):
    """One rank of a scripted engine.

    * reported_health: what ``is_healthy`` was when the rank last announced a change.
    * cleared_rows: the aux rows that the rank has had cleared.
    * announced_attempts: by room, the next attempt that the rank has announced.
    * unreported_polls: the changes of a poll that the rank has traced, but not yet reported.
    * contribution, gathered: what it hands to the group's collective, and what that returns.
    """

    def __init__(self, engine, group, node):
        super().__init__(engine, node)
        place = {"pp": 0, "tp": 0, "cp": 0}
        for component in node.split("/")[1:]:  # Such as "tp1".
            place[component[:2]] = int(component[2:])
        place["dp"] = group.dp
        config = self.host.configured(rank_config(engine, node, **place))
        rank_class = Receiver if node.startswith("D") else Sender
        self.rank = rank_class(CheckedHost(self.host, self), self, config)
        self.rank.numbers.on_change = self._note_next_attempt
        self.group = RankGroup(self.host, self._all_gather)

        self.reported_health = self.is_healthy
        self.cleared_rows = set()
        self.announced_attempts = {}
        self.unreported_polls = []
        self.contribution = None
        self.gathered = None
        self._reported_condition = self.condition
        self._is_audit_due = False

    @property
    def is_healthy(self):
        return self.rank.can_serve() and not self.rank.is_draining

    @property
    def condition(self):
        rank = self.rank
        condition = Condition(rank.stopped, rank.is_starved, rank.is_draining)
        if rank.role != "sender":
            return condition
        return condition._replace(
            registration=rank.registrar.state, is_server_down=rank.is_server_down
        )

    def require(self, holds, problem):
        """Record a problem unless a condition holds. The run goes on."""
        if not holds:
            now_s = self.host.now - START_S
            self.host.cluster.problems.append(f"{self.node} at {now_s:.3f} s: {problem}")

    # -- the script's calls

    def begin(self, leg):
        """Admit or decline a leg. Returns its part, if there is one."""
        request = Request(leg.rid, leg.pair, 0.0, 0, 0, 0, 0, 0, 0)
        if not leg.declines:
            part = Part(self, leg, request)
            self.jobs[request.rid] = part
            self.group.add(request.rid, part).admit()
            return part
        if leg.is_decode:
            self.rank.decline(self.pair_of(request), "P0", leg.named_dp)
        else:
            # A first attempt is declined by its bare room, so that both forms of the call are used.
            room, _ = leg.pair
            key = self.pair_of(request) if leg.attempt else room
            self.rank.decline(key, leg.declines, "a reason", leg.named_dp)
        return None

    def later(self, delay_s, function, *arguments):
        """Make a call after a delay, if the rank still runs."""

        def call():
            if not self.rank.stopped:
                function(*arguments)
                self.host.cluster.wake(self)

        if delay_s < NEVER:
            self.host.after(delay_s, call)

    def accept(self, command):
        assert command == ("drain",)
        for worker in self.host.cluster.replica(self.engine.name, self.rank.config.dp):
            worker.rank.drain()

    def _all_gather(self, contribution):
        """A simulated collective cannot block. So a first step only hands in its part, and raises."""
        self.contribution = contribution
        gathered = self.gathered
        self.gathered = None
        if gathered is None:
            raise BlockingIOError
        return gathered

    # -- audits

    def stepped(self, event):
        """Take a step that the rank has traced. Its client must get the same news."""
        counts = self.rank.host.counts
        if event.poll_after != event.poll_before:
            self.unreported_polls.append((event.incarnation.room, event.poll_after, event.cause))
            if event.role == "sender" and event.poll_after == "Failed":
                counts["failed"] += 1
        if event.fact == "DeadlineReached":
            self.require(counts[f"deadline_{event.detail}"], "a timeout is not counted")
        self._audit_soon()

    def receive(self, message):
        rooms_before = dict(self.rank.rooms)
        super().receive(message)
        if self.rank.stopped:
            self.require(self.rank.rooms == rooms_before, "a stopped rank handles a message")
        self._audit_soon()

    def _audit_soon(self):
        if not self._is_audit_due:
            self._is_audit_due = True
            self.host.after(STEP_S / 2, self.audit)

    def audit(self):
        """Compare what the rank reports to its engine, and its own tables, with its rooms."""
        self._is_audit_due = False
        rank = self.rank
        if rank.timers.stopped:
            return
        should_be_healthy = self.condition == Condition()
        self.require(
            self.is_healthy == self.reported_health == should_be_healthy,
            "the health is wrong, or was not announced",
        )
        self.require(not self.unreported_polls, "the client has missed a change of a poll")
        counts = rank.host.counts
        self.require(counts["failed"] == counts["abandoned"], "failed writes are not cancelled")
        if rank.is_drained:
            is_busy = any(part.lent or not part.is_released for part in self.jobs.values())
            self.require(rank.is_draining and not is_busy, "the rank is drained too early")
        self._audit_attempts()
        for problem in recounts.problems(rank):
            self.require(False, problem)

    def _audit_attempts(self):
        rank = self.rank
        # A rank does not announce what the loss of a peer changes.
        has_lost_peer = any(peer.is_replaced or peer.state.misses for peer in rank.host.met)
        if self.engine.counts_attempts or has_lost_peer:
            return
        for room in {*self.announced_attempts, *rank.rooms}:
            announced = self.announced_attempts.get(room, 0)
            self.require(announced == rank.upcoming(room), "the next attempt was not announced")

    # -- what the rank reports to its client

    def _note_next_attempt(self, room):
        self.announced_attempts[room] = self.rank.upcoming(room)

    def polled(self, pair, poll, cause):
        room, _ = pair
        if (room, poll, cause) in self.unreported_polls:
            self.unreported_polls.remove((room, poll, cause))
        else:
            self.require(self.rank.entries[pair].rejected, f"{poll} is reported without a step")
        part = self.by_pair.get(pair)
        if part is not None and poll in KVPoll.__members__:
            part.polled = KVPoll[poll]
            part.failure = cause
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
            part = self.by_pair[own.pair]
            self.require((page in part.taken) == were_taken, "pages_freed contradicts pages_taken")
            part.lent.remove(page)
        self.host.cluster.wake(self)

    def committed(self, entry):
        self.by_pair[entry.incarnation.pair].commits += 1
        self.read_pages(self.rank, entry)

    def health_changed(self):
        has_changed = self._reported_condition != self.condition
        self.require(has_changed or self.rank.is_draining, "needless health event")
        self.reported_health = self.is_healthy
        self._reported_condition = self.condition
        super().health_changed()
        are_all_healthy = all(worker.is_healthy for worker in self.engine.workers.values())
        self.require(
            self.host.cluster.health[self.engine.name] == are_all_healthy,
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
    """The engines of one case. Times are seconds of the script.

    * problems: what has gone wrong so far.
    * ended: leg -> its result, and the time of that.
    * freed_s: leg -> when its pages were free.
    * messages: the time, receiver and content of each message between ranks.
    * health: what each engine has last reported.
    * pending_stop: the case's ``Stop``, until it has happened.
    * clients: traces the requests, if set.
    """

    def __init__(self, world, stop):
        super().__init__(world)
        self.problems = []
        self.ended = {}
        self.freed_s = {}
        self.messages = []
        self.health = {}
        self.pending_stop = stop
        self.clients = None
        self._awake_replicas = set()
        world.stream.subscribe(HealthReported, self._note_health)

    def _note_health(self, event):
        self.health[event.node] = event.healthy

    def make_prefill(self, number):
        return _Prefill(self.world, number)

    def make_decode(self, number):
        return _Decode(self.world, number)

    def replica(self, name, dp):
        """Return the workers of one DP rank of an engine, or none while it is down."""
        engine = self.engine(name)
        if not engine.up:
            return []
        return [worker for worker in engine.workers.values() if worker.rank.config.dp == dp]

    # -- legs

    def begin(self, leg):
        """Give a leg to its engine."""
        workers = self.replica(leg.engine, leg.dp)
        if self.clients:
            self.clients.dispatched(leg)
        if not workers or workers[0].rank.stopped:
            self._answer(leg, "connection_refused")
            return
        if leg.declines and self.clients:
            self.clients.given_up(leg, leg.declines)
            self._answer(leg, leg.declines)
        parts = [worker.begin(leg) for worker in workers]
        if leg.abort_at_s is not None:
            workers[-1].later(leg.abort_at_s - leg.at_s, self._give_up, parts[-1])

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

    # -- what the hosts of the ranks report

    def sent(self, to, message):
        self.messages.append((self.world.now - START_S, to, message))

    def scheduled(self, engine, function):
        """A rank waits for the call of a function. Stop its engine first, if the case says so."""
        stop = self.pending_stop
        if stop is not None and stop.engine == engine.name and stop.before is unbound(function):
            self.world.after(0.0, self._stop, engine, stop.exits)
            self.pending_stop = None

    def _stop(self, engine, exits):
        if exits:
            engine.crash()
        for rank in engine.ranks.values():
            rank.stop_loop("a bug")

    # -- the steps of a replica

    def wake(self, worker):
        """Have the replica of a worker take a step soon."""
        replica = (worker.engine.name, worker.rank.config.dp)
        if replica not in self._awake_replicas:
            self._awake_replicas.add(replica)
            self.world.after(STEP_S, self._step, replica)

    def _step(self, replica):
        self._awake_replicas.remove(replica)
        workers = self.replica(*replica)
        # Each rank steps twice: to hand in its part of the collective, and with the result.
        for worker in workers:
            with contextlib.suppress(BlockingIOError):
                worker.group.step()
        contributions = [worker.contribution for worker in workers]
        decisions = set()
        for worker in workers:
            worker.gathered = contributions
            events = worker.group.step()
            decisions.add(tuple((event.rid, event.kind, event.cause) for event in events))
            for event in events:
                self._act_on(worker, event)
        assert len(decisions) <= 1, "the ranks of a group disagree"

    def _act_on(self, worker, event):
        """Do what an engine does on an event of its ``RankGroup``."""
        part = event.transfer
        self.wake(worker)
        if event.kind == "ready":
            worker.later(part.leg.wait_s, part.start)
        elif event.kind == "free":
            self.freed_s[part.leg] = self.world.now - START_S
            part.free()
        else:
            self._end(worker, part, event)

    def _end(self, worker, part, event):
        leg = part.leg
        has_succeeded = event.kind == "succeeded"
        result = SUCCEEDS if has_succeeded else event.cause.partition(":")[0]
        self.ended[leg] = (result, self.world.now - START_S)
        self._answer(leg, result)
        reason = worker.rank.host.reasons.get(part.pair, event.cause or "")
        worker.require(
            re.search(leg.reason, reason), f"the reason is {reason!r}, expected {leg.reason!r}"
        )
        if has_succeeded and leg.is_decode:
            part.use()
