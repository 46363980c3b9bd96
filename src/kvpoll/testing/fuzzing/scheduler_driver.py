"""The driver for SGLang's schedulers: their real event loops, queues, memory pools and collectives, over a backend.

Each rank is a process (``scheduler_rank``). This side decides when each rank runs an iteration, and turns the ranks'
notes into events. It does not look into the backend, or at the transferred bytes.
"""

from __future__ import annotations

import json
import os
import random
import tempfile
import time
from collections import defaultdict
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar, Final

from kvpoll.spec import trace
from kvpoll.spec.source import BadInput, nearest
from kvpoll.testing.fuzzing.backend_driver import TRANSFER_S
from kvpoll.testing.fuzzing.case import SIDES, Case, Node, Topology
from kvpoll.testing.fuzzing.cluster import Cluster, Job
from kvpoll.testing.fuzzing.processes import Process, Processes
from kvpoll.testing.sglang_backends import BUILT_IN, LAUNCHED

ORDERED_TURNS: Final = 4
"""For so many turns after an input, the ranks run one after the other in a shuffled order. Later they run at once."""

STEP_S: Final = 0.002
"""The time between two ranks in such a turn."""

TIMEOUT_TURNS: Final = 6
"""Each rank has its own timeout for a request. The clock stops at each of them for so many iterations."""

LOOKUPS_S: Final = 20.0
"""Decode asks for prefill's sizes once a second, and gives up before this time."""

DRAIN_GAPS_S: Final = (*[0.01] * 6, *[1.0] * 6, *[4.0] * 18)
"""The turns that the ranks are given to release what they still hold after the last request has ended."""


def schedulers_over(backend: str) -> type[Cluster]:
    """The driver for SGLang's schedulers over a built-in backend. Raises BadInput."""
    if backend not in BUILT_IN:
        raise BadInput(f"the schedulers run over {', '.join(BUILT_IN)}, not {backend!r}{nearest(backend, BUILT_IN)}")
    return type("Driver", (SchedulerCluster,), {"backend": backend})


class SchedulerCluster(Cluster):
    """The schedulers of one case. backend: their ``--disaggregation-transfer-backend``."""

    invariants = ("S7", "S10", "L1", "L4", "L8", "R1")
    pipelines = True
    backend: ClassVar[str] = "mooncake"

    @classmethod
    def prepare(cls) -> None:
        import_module("kvpoll.testing.fuzzing.scheduler_rank")
        BUILT_IN[cls.backend]().classes()
        import_module("kvpoll.testing.fuzzing.scheduler_launch").prepare()

    @classmethod
    def accepts(cls, topology: Topology) -> bool:
        """DP attention together with pipeline stages needs a model that takes part in it."""
        return all(min(engine.dp, engine.pp) == 1 for engine in (topology.prefill, topology.decode))

    def __init__(self, case: Case, processes: Processes) -> None:
        super().__init__(case, processes)
        self._folder = tempfile.TemporaryDirectory(prefix="kvpoll-fuzz-")
        model = import_module("kvpoll.testing.sglang_rank").MODEL | {"num_hidden_layers": 4}
        Path(self._folder.name, "config.json").write_text(json.dumps(model), encoding="utf-8")
        self._journal = Path(self._folder.name, "journal")
        self._journal.touch()
        self._read_bytes, self._began_us = 0, time.time_ns() // 1000
        self._nodes = {node.name: node for side in SIDES for node in case.topology.ranks(side)}
        self._jobs: dict[int, Job] = {}
        self._inputs: defaultdict[str, list[tuple[int, int | None]]] = defaultdict(list)  # by receiving rank
        self._searching: dict[tuple[str, int], float] = {}  # by decode rank and request: when its lookups began
        self._meetings: dict[tuple[str, int], list[trace.CollectiveEntered]] = {}
        self._latest_room, self._turns_since_input = 0, ORDERED_TURNS
        self._patience_s: dict[int, float] = {}  # by request: the real time that its transfer may still take

    def make(self, node: Node) -> Any:
        launcher = import_module("kvpoll.testing.fuzzing.scheduler_launch")
        launch = launcher.Launch(node, self.case.topology, self.backend, Path(self._folder.name))
        for name in ("BOOTSTRAP", "WAITING"):
            os.environ[f"SGLANG_DISAGGREGATION_{name}_TIMEOUT"] = str(self.case.timeout_s)
        lives = sum(isinstance(event, trace.NodeStopped) and event.node == node.name for event in self.events)
        os.environ[LAUNCHED] = str(self._began_us + lives)
        if node.side == "bootstrap":
            return launcher.start_server(launch)
        journal = os.open(self._journal, os.O_WRONLY | os.O_APPEND)
        return import_module("kvpoll.testing.fuzzing.scheduler_rank").Rank(launch, journal)

    def submit(self, side: str, job: Job) -> None:
        self._jobs[job.number] = job
        self._send(side, job.dp(side), job, job.room)

    def abort(self, side: str, job: Job) -> None:
        """With DP attention, the first DP rank receives an abort and broadcasts it."""
        self._send(side, 0, job, None)

    def forget(self, side: str) -> None:
        self._read_notes()
        for node in self.case.topology.ranks(side):
            self._inputs.pop(node.name, None)
        self._meetings = {key: each for key, each in self._meetings.items() if self._nodes[each[0].node].side != side}

    def turn(self) -> None:
        now = self.processes.clock.now
        is_timeout = any(t <= now for t in self.stops)
        self.stops = [t for t in self.stops if t > now]
        for _ in range(TIMEOUT_TURNS if is_timeout else 1):
            self._iterate()
        self._let_transfers_run()
        self.is_only_polling = all(now > t + LOOKUPS_S for t in self._searching.values())

    def _iterate(self) -> None:
        for name in self._inputs.keys() & self._free_ranks().keys():
            self.processes[name].call("deliver", self._inputs.pop(name))
            self.processes.settle()
        ranks = list(self._free_ranks().values())
        random.Random(f"{self._latest_room}/{self._turns_since_input}").shuffle(ranks)
        for process in ranks:
            process.call("step")
            if self._turns_since_input < ORDERED_TURNS:
                self.processes.settle()
                self._read_notes()
                self.processes.clock.advance(STEP_S)
        self.processes.settle()
        self._turns_since_input += 1
        self._read_notes()

    def survey(self) -> None:
        """Later pipeline stages, and pages that wait for a timeout, are released some time after the answer."""
        held = self._held()
        for gap_s in DRAIN_GAPS_S:
            if any(held.values()):
                self.processes.advance(gap_s)
                self.turn()
                held = self._held()
        for name, tables in held.items():
            self.emit(trace.Surveyed, name, tables, (), 0)

    # -- running the ranks

    def _send(self, side: str, dp: int, job: Job, room: int | None) -> None:
        self._inputs[self.case.topology.ranks(side, dp)[0].name].append((job.number, room))
        self._latest_room, self._turns_since_input = job.room, 0

    def _free_ranks(self) -> dict[str, Process]:
        running = ((name, self.processes[name]) for name in self._nodes if name in self.processes)
        return {name: process for name, process in running if not (process.is_busy or process.is_paused)}

    def _let_transfers_run(self) -> None:
        for number, left_s in list(self._patience_s.items()):
            pause_s = min(left_s, max(1e-3, TRANSFER_S - left_s))
            time.sleep(pause_s)
            self._patience_s[number] -= pause_s
            if pause_s == left_s:
                del self._patience_s[number]

    def _held(self) -> dict[str, tuple[tuple[str, int], ...]]:
        ranks = self._free_ranks()
        for process in ranks.values():
            process.call("survey")
        self.processes.settle()
        tables = {name: process.answer or {} for name, process in ranks.items()}
        return {name: tuple(each for each in sorted(own.items()) if each[1]) for name, own in tables.items()}

    # -- events

    def _read_notes(self) -> None:
        with self._journal.open("rb") as file:
            file.seek(self._read_bytes)
            lines = [line for line in file if line.endswith(b"\n")]
        self._read_bytes += sum(map(len, lines))
        for name, what, *values in sorted(map(json.loads, lines), key=lambda note: note[0]):
            getattr(self, f"_on_{what}")(self._nodes[name], *values)

    def _on_started(self, node: Node, thread: int) -> None:
        self.processes.schedulers.add(str(thread))

    def _on_opened(self, node: Node, number: int) -> None:
        self._step(node, number, "RequestOpened", "Absent", "Bootstrapping", None)
        self.stops.append(round(self.processes.clock.now + self.case.timeout_s + 1e-3, 6))

    def _on_moved(self, node: Node, number: int, left: str, entered: str) -> None:
        self.emit(trace.Queued, node.name, self._jobs[number].rid, left, entered)
        self._searching.pop((node.name, number), None)
        if entered == "decode_prealloc":
            self._searching[node.name, number] = self.processes.clock.now
        elif entered == "prefill_inflight":
            self._patience_s[number] = TRANSFER_S

    def _on_closed(self, node: Node, number: int, cause: str | None) -> None:
        self._step(node, number, "Dequeued", "Bootstrapping", "Success" if cause is None else "Failed", cause)

    def _on_answered(self, node: Node, number: int, cause: str | None) -> None:
        self.ended.append((node.side, self._jobs[number], cause))
        if node.side == "decode":
            self._patience_s.pop(number, None)

    def _on_entered(self, node: Node, group: str, sequence: int, kind: str, shape: list[int], ranks: int) -> None:
        """There are several collectives in every iteration. Those on which the ranks agree stay out of the trace."""
        group = f"{trace.engine_of(node.name)}/{group}"
        event = trace.CollectiveEntered(0.0, node.name, group, sequence, kind, tuple(shape), ranks)
        meeting = [*self._meetings.pop((group, sequence), ()), event]
        if (meeting[0].kind, meeting[0].shape) != (event.kind, event.shape):
            self.events += [each._replace(t=self.processes.clock.now) for each in meeting]
        elif len(meeting) < ranks:
            self._meetings[group, sequence] = meeting

    def _step(self, node: Node, number: int, fact: str, before: str, after: str, cause: str | None) -> None:
        """A request counts as Bootstrapping for as long as the scheduler has it, because its polls are not observed."""
        role, own = "sender" if node.side == "prefill" else "receiver", self._jobs[number].incarnation
        self.emit(
            trace.Stepped, node.name, role, own, fact, own, None, before, after, "Unleased", "Unleased", cause, ()
        )
