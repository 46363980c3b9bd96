"""Plays a scenario on two real servers, and records their answers and the memory left held.

The simulator's injector schedules the faults here too. Most are injected by HTTP and signals into
unmodified servers, so any connector can be between them. With kvpoll between them, faults can also
hit messages and writes, and be triggered by any trace event; that code runs inside the servers
(``harness.cluster.injection``).

A fault that is triggered by decode's allocation must find the transfer unfinished. Prefill is
therefore paused from its answer, or from that allocation, until the fault has begun. No injector
would be quick enough otherwise.
"""

from __future__ import annotations

import asyncio
import json
import random
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib import import_module
from itertools import product
from typing import Any, Final

from kvpoll.harness.cluster.channel import Command, Notice, encode_command
from kvpoll.harness.cluster.config import LAUNCHER
from kvpoll.harness.cluster.injection import Faults
from kvpoll.harness.incident_result import LEFT, LOOKS_S, RIGHT, SERVED, TIE, WRONG, Answer, Result
from kvpoll.harness.servers.bootstrap import BootstrapControl
from kvpoll.harness.servers.server import Pair, Refused, Server, Tokens, prompt
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control.messages import Envelope
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.lookups import server_name
from kvpoll.runtime.observability.trace_file import TraceFile, began, unwritten
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.sim.inputs.faults import Fault
from kvpoll.sim.inputs.scenario import Scenario
from kvpoll.sim.inputs.workload import Arrival, Turn
from kvpoll.sim.simulator.fault_targets import SlowableCluster
from kvpoll.sim.simulator.injector import Injector
from kvpoll.spec.source import BadInput
from kvpoll.spec.trace import FaultBegan, FaultEnded, Reserved, Stream, decode, encode, engine_of
from kvpoll.spec.vocabulary import NOBODY
from kvpoll.statemachine.ranks.host import Request

MOMENT: Final = {"event": "Reserved", "node": "D0"}
"""The one event that can be seen from outside: decode has memory for a request."""

SIDES: Final = {"P0": "prefill", "D0": "decode"}
PROBE: Final = (100, 8)
"""The prompt and output tokens of a request that is sent after all faults."""

LISTEN_S: Final = 0.005
HITS_S: Final = 0.05
"""The intervals at which the endpoints' messages and the servers' files are polled."""

READY_S: Final = 0.25
"""The interval at which a restarting server is asked whether it is ready."""

REFERENCE_REQUESTS_MAX: Final = 8
"""How many requests the reference server gets at once."""

ANSWER_TOKENS: Final = 32
"""Longer answers are cut to this length."""

SCALED_TOKENS: Final = 4000
"""The most prompt tokens of all requests together, where several ranks share the cores.

A scenario in which decode runs out of memory keeps its long prompts.
"""


class FaultyEngine:
    """A server, as a fault injector sees it."""

    def __init__(self, incident: Incident, name: str) -> None:
        self.incident = incident
        self.name = name
        self.up = True
        self.slowdowns: list[tuple[str, float]] = []
        self._slowed_passes = self.server.slowed_passes()

    @property
    def server(self) -> Server:
        """The engine's current server process, or its last one."""
        server: Server = getattr(self.incident.pair, SIDES[self.name])
        return server

    def apply_slowdowns(self) -> None:
        """Add to every step the scenario's ``iteration_s``, times the factor of each slowdown."""
        factor = sum(factor for target, factor in self.slowdowns if engine_of(target) == self.name)
        shape = getattr(self.incident.topology, SIDES[self.name])
        self.server.slow_down(factor * shape.iteration_s)

    def report_slowed(self) -> None:
        """Count the engine's slowdowns as fired if a pass was delayed since the last call."""
        before = self._slowed_passes
        self._slowed_passes = self.server.slowed_passes()
        for target, _ in self.slowdowns:
            if engine_of(target) == self.name and self._slowed_passes > before:
                self.incident.network.on_hit("slow_rank", target)

    def crash(self) -> None:
        """SIGKILL to all of its processes."""
        self.server.close()
        self.up = False

    def start(self) -> None:
        """Restart the server."""
        pair = self.incident.pair
        side = SIDES[self.name]
        setattr(pair, side, pair.start(side))
        self.up = True


class EndpointChannel:
    """The control channel to kvpoll's endpoints inside the servers. Only one thread may use it."""

    def __init__(self) -> None:
        self.plane = ControlPlane(LAUNCHER, 0, secret=own_secret())
        self._known: dict[str, Envelope] = {}

    def listen(self) -> Iterator[tuple[str, Any]]:
        """The kind and content of the messages that the endpoints have sent."""
        for envelope, message in self.plane.receive():
            if isinstance(message, wire.Command):
                self._known[envelope.node] = envelope
                yield message.kind, json.loads(message.payload)

    def send(self, kind: Command, content: object) -> None:
        """Send a command to every endpoint."""
        message = encode_command(kind, content)
        for envelope in self._known.values():
            self.plane.send(envelope.endpoint, envelope.node, envelope.epoch, message)


class Clients:
    """The HTTP clients, which are the injector's ``FaultRouter``."""

    def __init__(self, pair: Pair, name: Callable[[str], str]) -> None:
        self.pair = pair
        self._name = name
        self.active: dict[str, asyncio.Task[Any]] = {}
        self.before_dispatch: list[Callable[[Request], None]] = []
        self.reuse_room: Callable[[], int | None] = lambda: None
        self.override: Callable[[Request], int | None] = lambda request: None
        self._aborts: set[asyncio.Task[None]] = set()

    def client_leaves(self, rid: str) -> None:
        """Close the connection of a request's client."""
        if rid in self.active:
            self.active[rid].cancel()

    def is_leg_open(self, request: Request, side: str) -> bool:
        """Return whether the request is unanswered. A client cannot see its legs apart."""
        return request.rid in self.active

    def cancel(self, request: Request, side: str | None, cause: str) -> None:
        """Ask one server, or both, to abort a request."""
        for name in SIDES.values() if side is None else [side]:
            task = asyncio.create_task(self.pair.abort(name, self._name(request.rid)))
            self._aborts.add(task)
            task.add_done_callback(self._aborts.discard)


class Incident:
    """One run of a scenario. It is the injector's ``SlowableCluster`` and its ``FaultWorld``."""

    def __init__(
        self,
        pair: Pair,
        scenario: Scenario,
        faults: Sequence[Fault],
        seed: int,
        channel: EndpointChannel | None,
    ) -> None:
        self.pair = pair
        self.scenario = scenario
        self.seed = seed
        self.channel = channel
        self.network = Faults()
        self.transport = self.network
        self.world = self
        self.topology = scenario.topology
        self.stream = Stream()
        self.router = Clients(pair, self._rid)
        self.prefill = [FaultyEngine(self, "P0")]
        self.decode = [FaultyEngine(self, "D0")]
        self.servers = [BootstrapControl(pair.folder)]
        self.injector: Injector[SlowableCluster] = Injector(self, list(faults))
        self._awaited = [fault.trigger for fault in faults if fault.trigger not in (None, MOMENT)]
        self._awaits_allocation = any(fault.trigger == MOMENT for fault in faults)
        self._began_s = 0.0
        self._errors: list[BaseException] = []
        self._trace: TraceFile | None = None
        self._ends: set[asyncio.Task[None]] = set()
        self._nonce = random.getrandbits(32)
        self._longest = pair.LONGEST
        self._references: dict[tuple[int, int, int], Tokens] = {}

    # -- the fault injector's interface

    @property
    def now(self) -> float:
        """Seconds since the run began."""
        return asyncio.get_running_loop().time() - self._began_s

    def after(self, delay_s: float, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function later."""
        asyncio.get_running_loop().call_later(delay_s, function, *arguments)

    def _soon(self, function: Callable[[], None], event: Any) -> None:
        """Call a function once the fault of this event has taken effect."""
        self.after(0.0, function)

    def emit(self, event: Any) -> None:
        """Pass an event to its subscribers, and record which faults may excuse a failure."""
        self.stream.emit(event)
        if isinstance(event, FaultBegan):
            self._record(event)
        elif isinstance(event, FaultEnded):
            task = asyncio.create_task(self._record_end(event))
            self._ends.add(task)
            task.add_done_callback(self._ends.discard)

    def _record(self, event: Any) -> None:
        """Trace a fault, with the names that prefill and its server have in their traces."""
        if self._trace is None:
            return
        line = encode(event._replace(t=self.now))
        line = line.replace('"P0"', f'"{self.pair.bootstrap}"')
        line = line.replace('"B0"', f'"{server_name(self.pair.bootstrap)}"')
        self._trace(decode(line))

    async def _record_end(self, event: FaultEnded) -> None:
        """Record the end of a fault.

        A restarted server counts as back when it answers, not when it was started. It is asked
        also if nothing is traced, so that every connector bears the same load.
        """
        engine = self.engine(event.node)
        while engine is not None and not await asyncio.to_thread(engine.server.is_ready):
            await asyncio.sleep(READY_S)
        self._record(event)

    def mark(self, node: str, mark: str) -> None:
        """No-op: the injector's marks are not counted here."""

    def disturb(self, target: str) -> None:
        """No-op: real failure detectors notice a fault by themselves."""

    def random(self, purpose: str) -> random.Random:
        """A separate seeded generator for each purpose."""
        return random.Random(f"{self.seed}/{purpose}")

    def engines(self) -> list[FaultyEngine]:
        """Both engines, prefill first."""
        return [*self.prefill, *self.decode]

    def engine(self, name: str) -> FaultyEngine | None:
        """The engine of that name."""
        return next((engine for engine in self.engines() if engine.name == name), None)

    def pause(self, target: str) -> Callable[[], None]:
        """Pause a server with SIGSTOP. Returns the function that resumes it."""
        engine = self.engine(target)
        assert engine is not None
        engine.server.signal(signal.SIGSTOP)
        return partial(engine.server.signal, signal.SIGCONT)

    # -- the run

    def _limit_prompts(self, arrivals: Sequence[Arrival]) -> None:
        """Apply ``SCALED_TOKENS``."""
        has_several_ranks = len(self.topology.ranks) > len(SIDES)
        decode_tokens = self.topology.decode.kv_pages * self.topology.page_tokens
        prompt_tokens = sum(arrival.input_tokens for arrival in arrivals)
        if has_several_ranks and 0 < prompt_tokens <= decode_tokens:
            self._longest = min(self._longest, max(1, SCALED_TOKENS // len(arrivals)))

    async def _fetch_references(self, arrivals: Sequence[Arrival]) -> None:
        """Get a single server's answer to every request and probe, for comparison."""
        slots = asyncio.Semaphore(REFERENCE_REQUESTS_MAX)

        async def fetch(number: int, length: int, count: int) -> None:
            async with slots:
                tokens = await self.pair.single(self._prompt(length, number), count)
            self._references[number, length, count] = tokens

        sizes = [self._size(arrival) for arrival in arrivals]
        sizes += [PROBE] * self.scenario.timing.probes
        await asyncio.gather(*(fetch(number, *size) for number, size in enumerate(sizes)))

    async def _warm_up(self) -> None:
        """Send the pair a first request, or restart the engines whose first contact has a fault."""
        to_restart = {
            trigger["node"]
            for trigger in self._awaited
            if trigger["event"] in ("Requested", "Answered")
        }
        is_bootstrap_down = "B0" in self.injector.down_from_the_start()
        if is_bootstrap_down:
            self.servers[0].stop()
            to_restart.add("P0")
        for engine in map(self.engine, to_restart):
            assert engine is not None
            engine.crash()
            engine.start()
        if is_bootstrap_down:  # Prefill is ready only once it has registered.
            await asyncio.to_thread(self.pair.prefill.wait_live)
            await asyncio.to_thread(self.pair.decode.wait_ready)
        elif to_restart:
            await asyncio.to_thread(self.pair.wait_ready)
        else:
            await self.pair.answer(prompt(*PROBE), 1)

    def _size(self, arrival: Arrival) -> tuple[int, int]:
        """Return the prompt and output tokens of a request, cut to what these servers can take."""
        return min(arrival.input_tokens, self._longest), min(arrival.output_tokens, ANSWER_TOKENS)

    def _rid(self, rid: str) -> str:
        """The engine's id for a request.

        It is unique, since the engine may remember those of an earlier incident.

        No id begins with another, because SGLang aborts by prefix.
        """
        return f"{rid}-{self._nonce:08x}"

    def _prompt(self, length: int, number: int) -> Tokens:
        """A prompt that no earlier incident has left in a prefix cache."""
        return prompt(length, f"{self._nonce}/{number}")

    async def play(self, arrivals: Sequence[Arrival], result: Result) -> None:
        """Send the requests under faults, measure the held memory, and send probe requests."""
        self._limit_prompts(arrivals)
        await self._fetch_references(arrivals)
        await self._warm_up()
        if self._awaits_allocation:
            await self._wait_until_decode_is_free()

        self._began_s = asyncio.get_running_loop().time()
        if self.channel is not None:
            self._connect_endpoints(self.channel)
        self._schedule_faults()
        allocation = None
        if self._awaits_allocation:
            allocation = asyncio.create_task(self._trigger_at_allocation())
        result.answers += await self._ask_all(arrivals)
        if allocation is not None and allocation.cancel():
            # Decode never allocated, and prefill may still be paused for that.
            self.pair.before_decode = lambda: None
            self._resume_prefill()
        result.held = await self._measure_held()

        self.injector.heal()
        result.ended = [engine.name for engine in self.engines() if engine.server.has_ended()]
        for engine in self.engines():
            if engine.name in result.ended:
                engine.start()
        await asyncio.to_thread(self.pair.wait_ready)
        for index in range(self.scenario.timing.probes):
            probe = await self._ask(f"probe{index}", len(arrivals) + index, *PROBE)
            result.probes.append(probe)
            if probe.told not in SERVED:
                break  # The others would wait as long.

        result.unfired = self.injector.unfired
        result.fired = sorted(self.injector.acted)
        result.untested += self._shortfalls(arrivals)
        if self._errors:
            raise BadInput(f"error in the harness, so the run has no verdict: {self._errors[0]!r}")

    def _connect_endpoints(self, channel: EndpointChannel) -> None:
        """Trace the faults beside the endpoints' traces, and send the endpoints every change."""
        header = {"node": LAUNCHER, "epoch": 0, "part": True, **began(self._began_s)}
        self._trace = TraceFile(unwritten(self.pair.folder / "faults.jsonl"), header)
        self._listen(channel)
        for trigger in self._awaited:
            pattern = {name: self._own_name(value) for name, value in trigger.items()}
            channel.send(Command.AWAIT, pattern)
        for change in (FaultBegan, FaultEnded):
            self.stream.subscribe(change, partial(self._soon, partial(self._send_faults, channel)))

    def _schedule_faults(self) -> None:
        for engine, change in product(self.engines(), (FaultBegan, FaultEnded)):
            self.stream.subscribe(change, partial(self._soon, engine.apply_slowdowns))
        asyncio.get_running_loop().set_exception_handler(self._note_error)
        self._look_for_hits()
        self.injector.schedule()
        self.after(self.scenario.timing.hostile_s, self.injector.heal)

    def _note_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Keep the exception of a timer, such as a fault's, which asyncio would only log."""
        if "handle" in context:
            self._errors.append(context["exception"])
        loop.default_exception_handler(context)

    def _look_for_hits(self) -> None:
        """Keep checking for the effects that the servers report through files."""
        for engine in self.engines():
            engine.report_slowed()
        if self.servers[0].take_hit():
            self.network.on_hit("server_slow", "B0")
        self.after(HITS_S, self._look_for_hits)

    def _shortfalls(self, arrivals: Sequence[Arrival]) -> Iterator[str]:
        """Describe what the servers did not run as the scenario asks."""
        for fault, lasted_s in self.injector.cut_short.items():
            yield (
                f"fault {fault} ended after {lasted_s:g} s, with the last request or at hostile_s; "
                "lower its for_s, or add a later request"
            )
        sizes = [(arrival.input_tokens, arrival.output_tokens) for arrival in arrivals]
        if sizes != [self._size(arrival) for arrival in arrivals]:
            yield (
                f"--engine cut prompts to {self._longest:,} tokens and answers to {ANSWER_TOKENS}; "
                "use shorter requests"
            )
        if max(*self.topology.prefill.sizes, *self.topology.decode.sizes) > 2:
            yield "--engine ran at most two ranks in each dimension; use a smaller topology"

    async def _ask_all(self, arrivals: Sequence[Arrival]) -> list[Answer]:
        """Run all clients.

        A later turn waits for the previous answer, and is left out if the load ends first.
        """

        async def ask(number: int, arrival: Arrival) -> Answer | None:
            if isinstance(arrival, Turn):
                if await clients[arrival.after] is None:
                    return None
                if self.now + arrival.pause_s >= self.scenario.timing.hostile_s:
                    return None
                await asyncio.sleep(arrival.pause_s)
            return await self._ask(f"r{number}", number, *self._size(arrival), arrival)

        clients: list[asyncio.Task[Answer | None]] = [
            asyncio.create_task(ask(number, arrival)) for number, arrival in enumerate(arrivals)
        ]
        return [answer for answer in await asyncio.gather(*clients) if answer is not None]

    async def _ask(
        self, rid: str, number: int, length: int, count: int, arrival: Arrival | None = None
    ) -> Answer:
        """Run one client, from its request to its answer or error."""
        router = self.router
        if arrival is not None:
            await asyncio.sleep(max(0.0, arrival.t - self.now))
            if arrival.leaves_at_s is not None:
                self.after(arrival.leaves_at_s - self.now, router.client_leaves, rid)
        given_room = None if arrival is None else arrival.room
        room = given_room or router.reuse_room() or random.getrandbits(62)
        replicas = min(self.topology.prefill.sizes.dp, 2)  # see Pair.arguments_for
        request = Request(rid, (room, 0), self.now, length, count, 0, room % replicas, 0, 0)
        chosen = router.override(request)
        routed = {} if chosen is None else {"routed_dp_rank": chosen % replicas}
        router.active[rid] = asyncio.create_task(
            self.pair.answer(
                self._prompt(length, number), count, room, rid=self._rid(rid), **routed
            )
        )
        for hook in router.before_dispatch:
            hook(request)
        try:
            got = self.pair.tokens(await router.active[rid])
            if got == self._references[number, length, count]:
                verdict = RIGHT
            elif len(got) == count:
                verdict = await asyncio.to_thread(
                    self._tie_or_wrong, self._prompt(length, number), got
                )
            else:
                verdict = WRONG
        except Refused as error:
            verdict = str(error)
        except asyncio.CancelledError:
            verdict = LEFT
        del router.active[rid]
        return Answer(rid, request.t, self.now - request.t, verdict)

    def _tie_or_wrong(self, asked: Tokens, got: Tokens) -> str:
        """Classify an answer that differs from a single server's.

        Rounding can cause that where two tokens nearly tie.
        """
        model = import_module("kvpoll.harness.servers.model")
        return TIE if model.shortfall(self.pair.model, asked, got) < model.ROUNDING else WRONG

    async def _wait_until_decode_is_free(self) -> None:
        """Wait for the metric, which behind vLLM's Rust frontend still shows the warm-up."""
        for _ in range(100):
            if not await self._held(self.decode[0].server):
                return
            await asyncio.sleep(0.1)

    async def _trigger_at_allocation(self) -> None:
        """Emit ``MOMENT`` when decode holds memory, and pause prefill until the fault begins."""
        prefill = self.prefill[0]
        self.pair.before_decode = partial(prefill.server.signal, signal.SIGSTOP)
        while not await self._held(self.decode[0].server):
            await asyncio.sleep(0.005)
        self.pair.before_decode = lambda: None
        prefill.server.signal(signal.SIGSTOP)
        self.stream.subscribe(FaultBegan, lambda event: self.after(0.0, self._resume_prefill))
        if any(fault.trigger and fault.at_s for fault in self.injector.faults):
            self._resume_prefill()
        self.emit(Reserved(self.now, "D0", "kv", NOBODY, ()))

    def _resume_prefill(self) -> None:
        """Resume prefill, unless it is down or a fault has paused it."""
        prefill = self.prefill[0]
        faults = [fault for fault, _ in self.injector.active.values()]
        is_paused = any(fault.kind.name == "pause" and fault.target == "P0" for fault in faults)
        if prefill.up and not is_paused:
            prefill.server.signal(signal.SIGCONT)

    # -- inside the servers

    def _listen(self, channel: EndpointChannel) -> None:
        """Keep receiving the endpoints' messages.

        An endpoint that reports an event waits for its fault.
        """
        for kind, content in channel.listen():
            if kind == Notice.HIT:
                key = [name.replace(self.pair.bootstrap, "P0") for name in content["key"]]
                self.network.on_hit(*key)
            elif kind == Notice.HAPPENED:
                self.emit(decode(content["event"].replace(self.pair.bootstrap, "P0")))
                self.after(0.0, self._send_faults, channel)
                self.after(0.0, channel.send, Command.GO_ON, None)
        self.after(LISTEN_S, self._listen, channel)

    def _send_faults(self, channel: EndpointChannel) -> None:
        """Send the endpoints the faults that are active now."""
        s_per_token = self.topology.kv_bytes_per_token / self.topology.link_bytes_per_s
        active = self.network.snapshot(s_per_token, self._own_name)
        if active is not None:
            channel.send(Command.FAULTS, active)

    def _own_name(self, node: str) -> str:
        """The endpoint's own name for a node of the scenario."""
        return self.pair.bootstrap if node == "P0" else node

    async def _measure_held(self) -> dict[str, list[int | None]]:
        """Measure the held memory. Once none is held and no request is open, none will be."""
        held: dict[str, list[int | None]] = {name: [] for name in SIDES}
        began_s = self.now
        for look_s in LOOKS_S:
            busy = [engine for engine in self.engines() if held[engine.name][-1:] != [0]]
            if busy:
                await asyncio.sleep(max(0.0, began_s + look_s - self.now))
            for engine in self.engines():
                held[engine.name].append(await self._held(engine.server) if engine in busy else 0)
        return held

    async def _held(self, server: Server) -> int | None:
        return await asyncio.to_thread(server.held)
