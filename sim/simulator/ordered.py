"""A run in which things happen in the order that a scenario names, with clock, network, transport and monitors as ever.

This is how a behaviour that the explorer found becomes a fact: other code than the search, the same ranks. Whatever the
order does not name yet has to wait: it is late. Each line of an order says who does what::

    R dispatches: r0
    P0 hears R: open r0 + P0 begin_turn
    a deadline of P0 passes: bootstrap of room 1001
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.order import Form
from kvpoll.sim.inputs.workload import Arrival
from kvpoll.sim.schedulers.direct import DirectWorker
from kvpoll.sim.schedulers.prefill import REPLACED_BY_LATER
from kvpoll.sim.schedulers.scheduler import Scheduler
from kvpoll.sim.schedulers.worker import Worker
from kvpoll.sim.simulator.cluster import Cluster
from kvpoll.sim.simulator.engines import Engine
from kvpoll.sim.simulator.transport import Write
from kvpoll.sim.simulator.world import World
from kvpoll.spec.invariants.monitor import DRAIN, HELD_BACK, STALE_RESUME
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultBegan, Healed, covers, engine_of
from kvpoll.statemachine.ranks.rank import Rank

FIRST_ROOM: Final = 1001
"""The room of the first request that names none, unless another does."""

PROBE: Final = (512, 2)
"""Tokens of a probe: prompt and answer."""

STEP_S: Final = 0.001
"""How much time passes with each line, unless it is a deadline that everybody waits for."""

GAP: Final = "a gap"
"""What a rank hears in place of a message that was lost."""

FAULTS: Final = (
    " (with an error|too late|passes early|fails|stands still|has no memory|is set back|cut off|astray|reuses|twice"
    "|falsely|loses)"
)
"""Words that say that something is done to the cluster."""


class Ask(NamedTuple):
    """One request, and the number of the room that it uses. probe: it comes after the heal."""

    rid: str
    room: int
    input_tokens: int
    output_tokens: int
    probe: bool = False


def asks_of(requests: Sequence[Arrival], probes: int) -> list[Ask]:
    """The listed requests of a scenario by name, in order of time, and one more for the heal where it probes."""
    named = {each.room for each in requests}
    free = (room for room in itertools.count(FIRST_ROOM) if room not in named)
    asks = [
        Ask(f"r{number}", next(free) if each.room is None else each.room, each.input_tokens, each.output_tokens)
        for number, each in enumerate(requests)
    ]
    return asks + ([Ask("probe0", next(free), *PROBE, probe=True)] if probes else [])


def name_of(function: Callable[..., Any]) -> str:
    """Whose continuation it is, and which: "P0/tp1 begin_turn"."""
    while isinstance(function, partial):
        function = function.func
    owner = getattr(function, "__self__", None)
    node = getattr(owner, "node", "") or getattr(getattr(owner, "rank", None), "node", "")
    return f"{node} {function.__name__}".strip()


def _is_over(function: Callable[..., Any]) -> bool:
    """Was this to be done by a process that has died?"""
    owner = getattr(getattr(function, "func", function), "__self__", None)
    rank = getattr(owner, "rank", owner)
    return isinstance(rank, Rank) and rank.timers.stopped


def call_name(node: str, route: str, detail: Any) -> str:
    """An HTTP request, for people and for an order; with who asks, where an engine has several ranks."""
    said = f"{route} {detail}" if isinstance(detail, str) else route
    return f"{said} for {node}" if "/" in node else said


def write_name(write: Any) -> str:
    """A write, for people and for an order."""
    room, attempt, _ = write.destination.incarnation
    return f"chunk {write.chunk} of room {room}/{attempt} to {write.destination.node}"


@contextmanager
def without_memory(workers: Iterable[Worker]) -> Iterator[None]:
    """Make the allocations of these workers fail meanwhile."""
    pools = [worker.kv for worker in workers]
    for pool in pools:
        pool.fail_next = [lambda: None]
    yield
    for pool in pools:
        pool.fail_next = []


def submit(router: Any, ask: Ask, shift: int = 0) -> Any:
    """A client's request arrives; ``shift``: the router picks another DP rank than it should, so many further."""
    dp = router.fleet.prefill.sizes.dp
    router.override = (lambda request: (request.prefill_dp + shift) % dp) if shift else None
    request = router.submit(ask.rid, ask.input_tokens, ask.output_tokens, ask.room)
    router.override = None
    return request


class Waiting(NamedTuple):
    """Something that waits to be named: when it is due, and what is then called."""

    due_s: float
    function: Callable[..., object]
    arguments: tuple[Any, ...]


class OrderedWorld(World):
    """A world in which nothing happens by itself from ``hold`` to ``release``, but for what takes no time."""

    is_held = False
    waiting: list[Waiting]

    def after(self, delay_s: float, function: Callable[..., object], *arguments: Any) -> None:
        """Call a function later; where things come in order, when its line comes."""
        if not self.is_held or not delay_s:
            super().after(delay_s, function, *arguments)
        else:
            self.waiting.append(Waiting(self.now + delay_s, function, arguments))

    later = forget_after = after

    def hold(self) -> None:
        """From now on things happen in order."""
        self.is_held, self.waiting = True, []

    def release(self) -> None:
        """From now on they happen by themselves again."""
        self.is_held = False
        for due_s, function, arguments in self.waiting:
            self.after(max(0.0, due_s - self.now), function, *arguments)

    def pass_time(self, until_s: float) -> None:
        """What takes no time happens."""
        self.env.run(until=max(self.now + STEP_S / 10, until_s))


class Missing(BadInput):
    """A line names something that does not wait to happen."""


class Named(dict[str, Any]):
    """What an order can name, by name."""

    def __missing__(self, name: str) -> Any:
        raise Missing(f"the order names {name!r}, which is not there by then")


class Order:
    """Carries out the lines of an order on a cluster."""

    def __init__(self, world: OrderedWorld, cluster: Cluster, asks: Sequence[Ask]) -> None:
        self.world = world
        self.cluster = cluster
        self.asks = Named({ask.rid: ask for ask in asks})
        self.requests = Named()
        self.failed = Named()
        self.amnesia: dict[str, bool] = {}

    def begin_without(self, servers: Sequence[str]) -> None:
        """Start the engines. These bootstrap servers start when a line says so."""
        for server in servers:
            self.world.emit(FaultBegan(self.world.now, server, "bootstrap_late", "bootstrap_late", ()))
            self.amnesia[server] = True
        self.cluster.start(servers)

    def play(self, line: str) -> None:
        """Have one line come true. Raises Missing."""
        what, *then = line.split(" + ")
        if re.search(FAULTS, what):
            self.world.emit(FaultBegan(self.world.now, "R", what, HELD_BACK if " early" in what else "order", ()))
        for pattern, act in LINES.items():
            found = re.fullmatch(pattern, what)
            if found is not None:
                act(self, *found.groups())
                self.world.pass_time(0.0)
                for name in then:
                    self._take_named(name)
                return
        raise Missing(f"the order names {what!r}, and nothing of that form can happen")

    def _find(self, what: str, is_wanted: Callable[[Waiting], bool]) -> Waiting:
        found = next(filter(is_wanted, self.world.waiting), None)
        if found is None:
            raise Missing(f"the order names {what!r}, which does not wait to happen")
        return found

    def _take(self, found: Waiting) -> None:
        self.world.waiting.remove(found)
        self.world.pass_time(self.world.now + STEP_S)
        found.function(*found.arguments)
        self.world.pass_time(0.0)

    def _take_when_due(self, found: Waiting) -> None:
        self.world.pass_time(found.due_s)
        self._take(found)

    def _take_named(self, name: str) -> None:
        """Run the continuation of that name; with " #2" behind the name, the second of those that wait."""
        plain, _, number = name.partition(" #")
        named = [waits for waits in self.world.waiting if name_of(waits.function) == plain]
        wanted = named[int(number) - 1 :][:1] if number.isdecimal() else named[:1]
        self._take(self._find(name, lambda waits: waits in wanted))

    def _workers(self, process: str) -> list[Worker]:
        """The workers of an engine, or of a part of it."""
        engine = self.cluster.engine(engine_of(process))
        return [worker for node, worker in engine.workers.items() if covers(process, node)] if engine else []

    def _ranks(self, process: str) -> list[Any]:
        return [worker.rank for worker in self._workers(process)]

    # -- what happens by itself

    def dispatch(self, rid: str, shift: str = "0") -> None:
        """A client's request arrives."""
        self.requests[rid] = submit(self.cluster.router, self.asks[rid], int(shift))

    def dispatch_again(self, rid: str, room: str) -> None:
        """A request gets the room of another."""
        self.asks[rid] = self.asks[rid]._replace(room=int(room))
        self.dispatch(rid)

    def go_on(self, node: str, name: str) -> None:
        """A process goes on with something."""
        if node in self.amnesia and name == "start":
            self.start_server(node, self.amnesia.pop(node))
            return
        self._take_named(name)

    def forget(self, node: str, name: str) -> None:
        """A process forgets something, when its time has come."""
        self._take_when_due(self._find(name, lambda waits: name_of(waits.function) == name))

    def wake(self, node: str, name: str) -> None:
        """The earliest timer of that name fires, when it is due."""
        named = [waits for waits in self.world.waiting if name_of(waits.function) == name]
        earliest = min(named, key=lambda waits: waits.due_s, default=None)
        self._take_when_due(self._find(name, lambda waits: waits is earliest))

    def pass_time(self, seconds: str) -> None:
        """Time passes, while everything waits for its line."""
        self.world.pass_time(self.world.now + int(seconds))

    def hear(self, to: str, node: str, again: str | None, what: str) -> None:
        """A message arrives; a router's commands are taken in by a turn."""
        if what == GAP:  # the order itself names what follows from it
            channel = self.world.network.channels[node, to]
            channel.serial, channel.has_gap = channel.serial - 1, False
        if what in ("link restored", GAP):
            for rank in self._ranks(to):
                rank.restored(engine_of(node))
            return

        self._drop_superseded(node, to)
        names = [waits.arguments[0][2] for waits in self._messages(node, to)]
        skipped = names.index(what) if what in names else 0  # repeats that the explorer has left out arrive first
        for _ in range(len(what.split(", ")) if node == "R" else 1 + skipped):
            heard = self._message(node, to)
            self._take(heard)
            if again:
                self.world.after(STEP_S, heard.function, *heard.arguments)
        if node == "R" or what == "Step":
            for worker in [each for each in self._workers(to) if isinstance(each, Scheduler)]:
                turn = next((waits for waits in self.world.waiting if waits.function == worker.begin_turn), None)
                if turn is not None and (worker.commands if node == "R" else worker.node == to):
                    self._take(turn)

    def _drop_superseded(self, node: str, to: str) -> None:
        """Leave out a status that a later one on the same channel replaces, as the explorer does."""
        latest: dict[Any, Waiting] = {}
        for waits in self._messages(node, to):
            _, _, message, incarnation, *_, arguments = waits.arguments[0]
            if message in REPLACED_BY_LATER:
                subject = incarnation, arguments[-1][:-1]
                if subject in latest:
                    self.world.waiting.remove(latest[subject])
                latest[subject] = waits

    def _message(self, node: str, to: str) -> Waiting:
        """The first message on a channel."""
        first = self._messages(node, to)[:1]
        return self._find(f"{to} hears {node}", lambda waits: waits in first)

    def _messages(self, node: str, to: str) -> list[Waiting]:
        """The messages on a channel."""

        def is_wanted(waits: Waiting) -> bool:
            if waits.function.__name__ != "_arrive" or len(waits.arguments) != 1:
                return False
            sender, target = waits.arguments[0][:2]
            return bool(covers(node, sender) and covers(to, target))

        return list(filter(is_wanted, self.world.waiting))

    def lose(self, node: str, to: str) -> None:
        """The first message on a channel is lost."""
        found = self._message(node, to)
        self.world.waiting.remove(found)
        self.world.network.lose(*found.arguments)

    def answer(self, server: str, engine: str, how: str | None, call: str) -> None:
        """An HTTP request is served and answered, or fails."""
        asked = self._find(call, lambda waits: self._is_call(waits, server, engine, call))
        reply = asked.arguments[-1]
        if how is None:
            self._take(asked)
            if asked.function.__name__ == "_handle":
                self._take(self._find(call, lambda w: w.function.__name__ == "_answer" and w.arguments[-1] is reply))
            return
        self.world.waiting.remove(asked)
        _, route, detail, *_ = asked.arguments
        if how == " too late":
            self.cluster.server_of("P" + server[1:]).serve(route, detail)
        reply(500 if how == " with an error" else "timeout", None)

    def _is_call(self, waits: Waiting, server: str, engine: str, call: str) -> bool:
        kind, arguments = waits.function.__name__, waits.arguments
        if kind not in ("_handle", "_answer") or not covers(engine, arguments[0]):
            return False
        if waits.function.__self__.name != server:  # type: ignore[attr-defined]
            return False
        if kind == "_handle":
            return call_name(*arguments[:3]) == call
        return call.startswith(arguments[1]) and call.partition(" for ")[2] in ("", arguments[0])

    def ring(self, engine: str, name: str, room: str, attempt: str) -> None:
        """A deadline passes, when it is due; others that are due as well wait for their own line."""
        pair = (int(room), int(attempt))
        for rank in self._ranks(engine):
            due_s = rank.timers.due_s(pair, name)
            if due_s is not None:
                self.world.pass_time(max(self.world.now + STEP_S, due_s))
                rank.timers.ring(pair, name)
                return
        raise Missing(f"the order names the deadline {name!r} of room {room}/{attempt}, which does not run")

    # -- writes

    def _write(self, engine: str, name: str) -> Waiting:
        def is_wanted(waits: Waiting) -> bool:
            write = waits.arguments[0] if waits.function.__name__ == "finish" else None
            return isinstance(write, Write) and covers(engine, write.source.node) and write_name(write) == name

        return self._find(name, is_wanted)

    def end_write(self, engine: str, name: str) -> None:
        """A write lands, or is cut where its target has died."""
        self._take(self._write(engine, name))

    def fail_write(self, engine: str, unconfirmed: str | None, name: str) -> None:
        """A write fails; it is over later, if that is ever confirmed."""
        found = self._write(engine, name)
        self.world.waiting.remove(found)
        self.failed[name] = found.arguments[0]
        self.cluster.transport.fail(found.arguments[0], 1.0, not unconfirmed)

    def land_write(self, engine: str, name: str) -> None:
        """The bytes of a failed write arrive."""
        self.cluster.transport.land(self.failed[name], len(self.failed[name].pages))

    def settle_write(self, engine: str, name: str) -> None:
        """No byte of a failed write moves any more."""

        def is_wanted(waits: Waiting) -> bool:
            is_settling = waits.function.__name__ in ("_settle_failed", "await_fence")
            return is_settling and write_name(waits.arguments[0]) == name

        self._take(self._find(name, is_wanted))

    def drop_write(self, engine: str, name: str) -> None:
        """The writer destroys the agent of a failed write."""

        def is_wanted(waits: Waiting) -> bool:
            return waits.function.__name__ == "drop" and write_name(waits.arguments[0]) == name

        self._take(self._find(name, is_wanted))

    # -- faults

    def cancel(self, side: str, rid: str) -> None:
        """One side, or both, are told to give a request up."""
        leg = None if side == "everybody" else side
        self.cluster.router.cancel(self.requests[rid], leg, f"{side}_abort" if leg else "abort_storm")

    def give_up(self, engine: str, node: str, rid: str) -> None:
        """A pipeline stage gives a request up by itself."""
        for worker in self._workers(node):
            worker.give_up(self.requests[rid], "stage_abort")

    def call(self, process: str, name: str) -> None:
        """A direct engine makes a call that is legal but not due."""
        workers = [each for each in self._workers(process) if isinstance(each, DirectWorker)]
        if not workers or name not in workers[0].legal_calls():
            raise Missing(f"the order names the call {name!r}, which is not legal at this point")
        workers[0].call(name)

    def suspect_falsely(self, process: str, target: str) -> None:
        """The ranks of a process lose the heartbeats of a live engine."""
        for detector in self._engine(process).detectors:
            if detector.target == target and covers(process, detector.rank.node):
                detector.suspect_falsely()

    def replace(self, engine: str) -> None:
        """A prefill engine is paused, and its successor starts."""
        self.world.emit(FaultBegan(self.world.now, engine, STALE_RESUME, STALE_RESUME, ()))
        self.cluster.replace(self.cluster.prefill[int(engine[1:])])
        self._lose_mail(engine)

    def resume_write(self, process: str, name: str) -> None:
        """A write of the replaced process ends."""
        orphans = self.cluster.transport.orphans.values()
        named = Named({write_name(each): each for each in orphans if covers(process, each.source.node)})
        self.cluster.transport.resume(named[name])

    def bury(self, engine: str) -> None:
        """The replaced process exits."""
        if engine not in self.world.survivors:
            raise Missing(f"the order names the former {engine}, which has not been replaced")
        self.cluster.bury(engine)

    def drain(self, engine: str) -> None:
        """The router drains an engine."""
        self.world.emit(FaultBegan(self.world.now, engine, DRAIN, DRAIN, ()))
        self.cluster.router.drain(engine)

    def leave(self, engine: str) -> None:
        """A drained engine exits."""
        self.cluster.leave(self._engine(engine))
        self._lose_mail(engine)

    def _engine(self, process: str) -> Engine:
        engine = self.cluster.engine(engine_of(process))
        assert engine is not None, "a scenario checks the nodes of its order"
        return engine

    def starve(self, engine: str, name: str) -> None:
        """It goes on, and whoever asks for pages gets none."""
        with without_memory(self._workers(engine)):
            self.go_on(engine, name)

    def set_back(self, engine: str) -> None:
        """The wall clock of an engine jumps back."""
        for rank in self._ranks(engine):
            rank.timers.jump(-1e9)

    def cut(self, left: str, right: str) -> None:
        """A link loses what is on it."""

        def is_on_it(waits: Waiting) -> bool:
            return waits.function.__name__ == "_arrive" and {*waits.arguments[0][:2]} == {left, right}

        self.world.waiting = [waits for waits in self.world.waiting if not is_on_it(waits)]

    def die(self, engine: str) -> None:
        """An engine dies, and its bootstrap server with it."""
        if engine[0] == "P":
            self.cluster.server_of(engine).stop()
            self.cluster.disturb("B" + engine[1:])
        self._engine(engine).crash()
        self._lose_mail(engine)

    def _lose_mail(self, engine: str) -> None:
        def is_lost(waits: Waiting) -> bool:
            is_mail = waits.function.__name__ == "_arrive" and len(waits.arguments) == 1
            return _is_over(waits.function) or (is_mail and engine_of(waits.arguments[0][1]) == engine)

        self.world.waiting = [waits for waits in self.world.waiting if not is_lost(waits)]
        channels = self.world.network.channels
        for key in [key for key in channels if engine_of(key[1]) == engine]:  # so that its successor sees no gap
            del channels[key]

    def start(self, engine: str) -> None:
        """It begins another life."""
        self.cluster.restart(self._engine(engine))

    def restart(self, engine: str) -> None:
        """It is back before anybody has missed it."""
        self.die(engine)
        self.start(engine)

    def stop_server(self, server: str, how: str) -> None:
        """A bootstrap server stops listening."""
        self.cluster.server_of("P" + server[1:]).stop()
        self.amnesia[server] = how == "and forgets"
        self.cluster.disturb(server)

    def start_server(self, server: str, amnesia: bool) -> None:
        """It listens again."""
        self.cluster.server_of("P" + server[1:]).start(amnesia)
        self.cluster.disturb(server)


LINES: Final[dict[Form, Callable[..., None]]] = {
    Form.DISPATCH: Order.dispatch,
    Form.DISPATCH_ASTRAY: Order.dispatch,
    Form.REUSE_ROOM: Order.dispatch_again,
    Form.RECEIVE: Order.hear,
    Form.CONTINUE: Order.go_on,
    Form.FORGET: Order.forget,
    Form.ANSWER: Order.answer,
    Form.DEADLINE: Order.ring,
    Form.EXPIRY: Order.ring,
    Form.WAKE: Order.wake,
    Form.PASS_TIME: Order.pass_time,
    Form.END_WRITE: Order.end_write,
    Form.FAIL_WRITE: Order.fail_write,
    Form.LAND_WRITE: Order.land_write,
    Form.SETTLE_WRITE: Order.settle_write,
    Form.DROP_WRITE: Order.drop_write,
    Form.LOSE_WRITE: lambda order, *write: None,
    Form.STALL_WRITE: lambda order, *write: None,
    Form.CLIENT_LEAVES: lambda order, rid: order.cluster.router.client_leaves(rid),
    Form.CANCEL: Order.cancel,
    Form.STAGE_ABORT: Order.give_up,
    Form.NO_MEMORY: Order.starve,
    Form.SET_CLOCK_BACK: Order.set_back,
    Form.PARTITION: Order.cut,
    Form.LOSE_MESSAGE: Order.lose,
    Form.CRASH: Order.die,
    Form.START: Order.start,
    Form.RESTART: Order.restart,
    Form.SUSPECT_FALSELY: Order.suspect_falsely,
    Form.REPLACE: Order.replace,
    Form.RESUME_WRITE: Order.resume_write,
    Form.PREDECESSOR_EXITS: Order.bury,
    Form.DRAIN: Order.drain,
    Form.DRAINED: Order.leave,
    Form.ENGINE_CALL: Order.call,
    Form.STOP_SERVER: Order.stop_server,
    Form.HEAL: lambda order: order.world.emit(Healed(order.world.now, "R")),
    Form.SURVEY: lambda order: order.cluster.survey(),
}
"""The method that executes each form of line."""
