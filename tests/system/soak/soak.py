"""The soak test: many requests through real processes under random faults, checked while it runs.

    PYTHONPATH=tests python -m system.soak.soak [--requests 100000] [--seed 0] [--transport tcp]

Two prefill engines, each with its own bootstrap server, and two decode engines run as separate
processes. The first of each kind is paused now and then but never killed, and shows whether memory
stays flat; the second is killed and restarted again and again. A rank's connections are cut, the
disk of its trace fills up, and an unauthenticated client keeps sending malformed frames to every
port.

Checked: every invariant on the merged traces as they are written, those that a monitored endpoint
checks alone, every byte, that requests succeed after the last fault, and that nothing is left.
Ctrl-C ends the run early, with a verdict. Ranks report every failure to each other; the router only
reports a killed process, which a broken connection would show it.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
import sched
import signal
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter, deque
from collections.abc import Callable
from multiprocessing.connection import wait
from pathlib import Path
from statistics import median
from typing import Any, Final

from support import processes, waiting
from support.short_timeouts import SHORT_TIMEOUTS
from system.soak.hostile import damaged, deliver, whole
from system.soak.soak_engine import REQUEST_BYTES, Ready, SoakEngine, SoakServer, Survey, fate

from kvpoll.harness.signals import handling_signals
from kvpoll.harness.workers.engine import Ended, Over, Overwritten
from kvpoll.harness.workers.ports import free_port
from kvpoll.harness.workers.worker import Place, Worker
from kvpoll.judge.merged import LiveJudge
from kvpoll.spec.invariants import PAUSE
from kvpoll.spec.protocol import load
from kvpoll.spec.trace import (
    Admitted,
    Committed,
    FaultBegan,
    FaultEnded,
    Healed,
    NodeStopped,
    PageTag,
    Pair,
    Resulted,
    Surveyed,
)
from kvpoll.spec.vocabulary import Incarnation

ROUTER: Final = "R"
OUTAGE: Final = "bootstrap_amnesia"
CUT: Final = "message_drop"

IN_FLIGHT_MAX: Final = 96
REUSED_SHARE: Final = 0.05
PROBES: Final = 16

FIRST_FAULT_S: Final = 3.0
FAULT_EVERY_S: Final = (1.0, 4.0)
FAULTS: Final = {"kill": (0.2, 2.0), "stop": (0.3, 4.0), "cut": (1.0, 1.0), "fill": (0.0, 0.0)}
"""The faults, and the range of their duration in seconds. fill: the disk of the process's trace."""

MALFORMED_EVERY_S: Final = 0.05
MALFORMED_LIMIT_S: Final = 1.0
"""How long the sender of malformed frames waits for a paused process."""

ABORT_DELAY_S: Final = 0.3
"""How long after a kill the router aborts the other leg of a request."""

CHECK_DELAY_S: Final = 6.0
"""An event is checked at this age: a process can be paused between dating and writing it."""

SAMPLES_PER_LINE: Final = 5
START_LIMIT_S: Final = 60.0
IDLE_LIMIT_S: Final = 150.0

GROWTH_MAX: Final = 0.05
OPENED_MAX: Final = 4
"""The share of its memory, and the files or threads, that a surviving process may gain."""

NUMBERS: Final = SHORT_TIMEOUTS | {"heartbeat_interval_s": 1}
BOUNDS: Final = {"end_s": 80.0, "propagate_s": 6.0}
"""For L1 and L2: the longest chain of timeouts, a pause of 4 s, and a margin for a slow machine."""


class Member(Worker):
    """One process of the soak.

    * state: "down", "starting", "up" or "stopped".
    * node: its name in the trace.
    * left: what it held at its last survey.
    """

    def __init__(self, name: str, side: str, folder: Path, **settings: Any) -> None:
        super().__init__(name, Place(log=folder / "stderr.log"))
        self.side = side
        self.settings = settings
        self.state = "down"
        self.node = ""
        self.ports: dict[str, int] = {}
        self.left: dict[str, int] | None = None


class Soak:
    """The router, the fault injector and the checker.

    ``in_flight`` has, for each request, the names of the processes that have not finished with it.
    """

    def __init__(self, requests: int, seed: int, folder: Path, transport: str = "shm") -> None:
        self.requests = requests
        self.seed = seed
        self.folder = folder
        self.transport = transport
        self.rng = random.Random(seed)
        ports = [free_port() for _ in range(2)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        members = [
            Member("bootstrap0", "server", folder, port=ports[0]),
            Member("bootstrap1", "server", folder, port=ports[1]),
            Member("prefill0", "prefill", folder, bootstrap=self.addresses[0]),
            Member("prefill1", "prefill", folder, bootstrap=self.addresses[1]),
            Member("decode0", "decode", folder),
            Member("decode1", "decode", folder),
        ]
        self.members = {member.name: member for member in members}
        self.checker = LiveJudge(load().bounds._replace(**BOUNDS))
        self.timers = sched.scheduler()
        self.in_flight: dict[Pair, set[str]] = {}
        self.unanswered: set[Pair] = set()
        self.outcomes = Counter[str]()
        self.probe_outcomes = Counter[str]()
        self.router_aborts = Counter[str]()
        self.faults: list[dict[str, Any]] = []
        self.samples: list[dict[str, Any]] = []
        self.problems: list[str] = []
        self.admitted = 0
        self.room = 0
        self.malformed_frames = 0
        self.interrupted = False
        self.is_healed = False
        self._causes: dict[Pair, str] = {}
        self._sources: dict[Pair, str] = {}
        self._reusable: deque[Pair] = deque(maxlen=1000)

    # -- time

    def after(self, delay_s: float, function: Callable[..., None], *arguments: Any) -> None:
        self.timers.enter(delay_s, 0, function, arguments)

    def turn(self, limit_s: float = 0.02) -> None:
        """Receive reports, run what is due, and check the traces."""
        pipes = {member.pipe: member for member in self.members.values() if member.pipe is not None}
        for pipe in wait(list(pipes), limit_s):
            member = pipes[pipe]  # type: ignore[index]
            try:
                while member.pipe is not None and member.pipe.poll():
                    self.on_report(member, member.pipe.recv())
            except (EOFError, OSError):
                self.problems.append(f"{member.name} ended by itself with {member.status}")
                self.kill(member)
                self.launch(member)
        now = time.monotonic()
        self.timers.run(blocking=False)
        self.checker.look(now - CHECK_DELAY_S)

    def wait(self, condition: Callable[[], bool], limit_s: float) -> None:
        """Turn until the condition holds, or Ctrl-C. The verdict reports what a timeout leaves."""
        with contextlib.suppress(TimeoutError):
            waiting.until(
                lambda: condition() or self.interrupted,
                limit_s=limit_s,
                pause=lambda _: self.turn(),
            )

    # -- processes

    def members_of(self, side: str) -> list[Member]:
        return [member for member in self.members.values() if member.side == side]

    def launch(self, member: Member) -> None:
        """Start or restart a process."""
        member.state = "starting"
        if member.side == "server":
            member.start(SoakServer, member.settings["port"])
            return
        number = member.epoch + 1
        settings = member.settings | {
            "epoch": number + 1,
            "numbers": NUMBERS,
            "trace": self.folder / f"{member.name}.{number}",
            "transport": self.transport,
        }
        if member.side == "decode":
            settings["name"] = member.name
        member.start(SoakEngine, member.side, self.seed, settings)

    def kill(self, member: Member) -> None:
        """SIGKILL a process, record its end, and fail its requests."""
        member.kill()
        member.state = "down"
        if member.side != "server" and member.node:
            self.checker.add(NodeStopped(time.monotonic(), member.node, member.epoch + 1))
        for pair in [pair for pair, names in self.in_flight.items() if member.name in names]:
            self.answer(pair, "engine_crashed")
            for other in self.in_flight[pair] - {member.name}:
                self.after(ABORT_DELAY_S, self._abort_leg, pair, other)
            self._causes.setdefault(pair, "killed")
            self.settle(pair, member.name)

    def _abort_leg(self, pair: Pair, name: str) -> None:
        if name in self.in_flight.get(pair, ()):
            self.router_aborts["killed"] += 1
            self.members[name].post("abort_request", pair, "other_side_failed")

    def close(self) -> None:
        """End every process."""
        for member in self.members.values():
            member.resume()
            member.disconnect()
        for member in self.members.values():
            member.wait(10)
            member.kill()

    # -- reports

    def on_report(
        self, member: Member, report: Ready | Ended | Overwritten | Over | Survey
    ) -> None:
        """Handle one report of a process."""
        match report:
            case Ready(node, origin, ports):
                member.node = node
                member.ports = ports
                member.state = "up"
                if member.side != "server":
                    self.checker.follow(self.folder / f"{member.name}.{member.epoch}", origin)
            case Ended(pair, str(failure)):
                cause, _, _ = failure.partition(":")
                self._causes.setdefault(pair, cause)
                self.answer(pair, cause)
            case Ended(pair, None) if member.side == "decode":
                self.checker.add(self._commit_of(member, report))
                self.answer(pair, None)
            case Overwritten(pair):
                self.problems.append(
                    f"{member.name}: free pages were written to before {pair} got them"
                )
            case Over(pair):
                self.settle(pair, member.name)
            case Survey(left, wrong, texts):
                member.left = left
                counts = [f"{count} {name}" for name, count in wrong.items() if count]
                found = [f"{member.name}: {text}" for text in (*texts, *counts)]
                self.problems += [text for text in found if text not in self.problems]

    def _commit_of(self, decode: Member, ended: Ended) -> Committed:
        """Turn decode's comparison of the bytes into the event that S5 checks."""
        pair = ended.pair
        source = self._sources[pair]
        tags = tuple(
            PageTag(pair, source, position, 0) if is_intact else None
            for position, is_intact in enumerate(ended.intact)
        )
        own = Incarnation(*pair, decode.epoch + 1)
        row = pair if ended.has_row else None
        return Committed(ended.t, decode.node, own, (source,), {source: tags}, row)

    def answer(self, pair: Pair, cause: str | None) -> None:
        """Trace the client's answer: decode's success, or the first failure of a side."""
        if pair in self.unanswered:
            self.unanswered.discard(pair)
            is_ok = cause is None
            now = time.monotonic()
            self.checker.add(Resulted(now, ROUTER, rid_of(pair), pair, is_ok, cause, None))

    def settle(self, pair: Pair, name: str) -> None:
        """Note that one side has finished with a request, and count it once both have."""
        names = self.in_flight.get(pair, set())
        names.discard(name)
        if pair in self.in_flight and not names:
            del self.in_flight[pair]
            del self._sources[pair]
            outcomes = self.probe_outcomes if self.is_healed else self.outcomes
            outcomes[self._causes.pop(pair, "ok")] += 1
            self._reusable.append(pair)

    # -- requests

    def admit(self, pair: Pair, prefill: Member, decode: Member) -> None:
        """Send a request to both sides."""
        self.in_flight[pair] = {prefill.name, decode.name}
        self._sources[pair] = prefill.node
        self.unanswered.add(pair)
        now = time.monotonic()
        self.checker.add(Admitted(now, ROUTER, rid_of(pair), pair, (prefill.node,), (decode.node,)))
        for member in (prefill, decode):
            member.post("admit", *pair, prefill.settings["bootstrap"])

    def route(self) -> None:
        """Admit requests up to ``IN_FLIGHT_MAX``. Some reuse the room of an earlier one."""
        routable = ("up", "stopped")
        prefills = [member for member in self.members_of("prefill") if member.state in routable]
        decodes = [member for member in self.members_of("decode") if member.state in routable]
        if not prefills or not decodes:
            return
        while len(self.in_flight) < IN_FLIGHT_MAX and self.admitted < self.requests:
            self.admitted += 1
            if self._reusable and self.rng.random() < REUSED_SHARE:
                room, attempt = self._reusable.popleft()
                pair = (room, attempt + 1)
            else:
                self.room += 1
                pair = (self.room, 0)
            self.admit(pair, self.rng.choice(prefills), self.rng.choice(decodes))

    def probe(self) -> None:
        """Declare the faults over, and send each pair of engines requests that must succeed (L4)."""
        self.is_healed = True
        self.checker.add(Healed(time.monotonic(), ROUTER))
        for number in range(PROBES):
            self.room += 1
            while not fate(self.seed, self.room, 0).is_good:
                self.room += 1
            prefill = self.members[f"prefill{number % 2}"]
            decode = self.members[f"decode{number // 2 % 2}"]
            self.admit((self.room, 0), prefill, decode)

    # -- faults

    def strike(self) -> None:
        """Inject one random fault. The first member of each kind is never killed."""
        fault = self.rng.choice(list(FAULTS))
        targets = [member for member in self.members.values() if member.state == "up"]
        if fault == "kill":
            targets = [member for member in targets if member.name.endswith("1")]
        elif fault in ("cut", "fill"):
            targets = [member for member in targets if member.side != "server"]
        if not targets:
            return
        member = self.rng.choice(targets)
        for_s = self.rng.uniform(*FAULTS[fault])
        now = time.monotonic()
        name = f"f{len(self.faults)}"
        at_s = now - self.began_s
        self.faults.append(
            {"deed": fault, "whom": member.name, "at_s": round(at_s, 2), "for_s": round(for_s, 2)}
        )

        if fault == "kill":
            self.kill(member)
            self.timers.enterabs(now + for_s, 0, self.launch, (member,))
        elif fault == "stop":
            member.pause()
            member.state = "stopped"
        else:
            member.post(fault)

        # NodeStopped covers a killed rank, and a full disk excuses nothing.
        kind = {"stop": PAUSE, "cut": CUT}.get(fault, OUTAGE if member.side == "server" else None)
        if kind is not None:
            began = FaultBegan(now, member.node, name, kind, (member.node,))
            self.checker.add(began)
            self.timers.enterabs(now + for_s, 1, self._end_fault, (member, began))

    def _end_fault(self, member: Member, began: FaultBegan) -> None:
        """Resume a paused process. A server's outage lasts until its rank has registered again."""
        if member.state == "stopped" and began.kind == PAUSE:
            member.resume()
            member.state = "up"
        elif began.kind == OUTAGE and not is_ready(self.addresses[int(member.name[-1])]):
            self.after(0.1, self._end_fault, member, began)
            return
        self.checker.add(FaultEnded(time.monotonic(), began.node, began.fault, began.kind))

    def send_malformed_frames(self) -> None:
        """Send damaged bytes to every port until the faults are over. It has its own thread."""
        rng = random.Random(self.seed)
        while not self.is_healed:
            for member in list(self.members.values()):
                intact = whole(member.node or "nobody", max(0, member.epoch) + 1)
                for kind, port in member.ports.items():
                    frames = [damaged(rng, rng.choice(intact[kind])) for _ in range(4)]
                    with contextlib.suppress(OSError):  # It is down or paused.
                        deliver(port, frames, MALFORMED_LIMIT_S)
                        self.malformed_frames += len(frames)
            time.sleep(MALFORMED_EVERY_S)

    # -- the run

    def run(self, show_progress: Callable[[str], None]) -> None:
        """Serve all requests under faults, then probe, and wait until nothing is left."""
        self.began_s = time.monotonic()
        for side in ("server", "prefill", "decode"):
            self._start(self.members_of(side))
        threading.Thread(target=self.send_malformed_frames, daemon=True).start()
        next_fault_s = time.monotonic() + FIRST_FAULT_S
        next_sample_s = next_fault_s
        while self.outcomes.total() < self.requests and not self.interrupted:
            self.route()
            self.turn()
            now = time.monotonic()
            if now >= next_fault_s and self.admitted < self.requests:
                self.strike()
                next_fault_s = now + self.rng.uniform(*FAULT_EVERY_S)
            if now >= next_sample_s:
                next_sample_s = now + 1.0
                self.sample()
                if len(self.samples) % SAMPLES_PER_LINE == 0:
                    show_progress(self.line())
        self.traffic_s = time.monotonic() - self.began_s
        show_progress(f"{self.line()}; quiet now, until every table is empty")

        self.interrupted = False  # A second Ctrl-C ends the waits below.
        self.wait(self._has_recovered, IDLE_LIMIT_S)
        self.probe()
        self.wait(lambda: not self.in_flight, IDLE_LIMIT_S)
        self._survey_until_empty()
        self._check_what_is_left()

    def _start(self, members: list[Member]) -> None:
        for member in members:
            self.launch(member)
        self.wait(lambda: all(member.state == "up" for member in members), START_LIMIT_S)

    def _has_recovered(self) -> bool:
        are_all_up = all(member.state == "up" for member in self.members.values())
        return are_all_up and not self.in_flight and self.timers.empty()

    def _survey_until_empty(self) -> None:
        """Ask every process once a second what it holds, until none holds anything."""
        members = self.members.values()
        asked_s = 0.0

        def is_empty() -> bool:
            nonlocal asked_s
            if time.monotonic() > asked_s + 1.0:
                asked_s = time.monotonic()
                for member in members:
                    member.post("survey")
            return all(each.left is not None and not any(each.left.values()) for each in members)

        self.wait(is_empty, IDLE_LIMIT_S)

    def _check_what_is_left(self) -> None:
        for member in self.members.values():
            # A missing answer counts as a leak.
            left = {"answer": 1} if member.left is None else member.left
            tables = tuple(left.items())
            gauges = tuple(
                (name, float(count)) for name, count in tables if name.startswith("kvpoll_")
            )
            self.checker.add(Surveyed(time.monotonic(), member.node, tables, gauges, 0))
        self.checker.look(float("inf"))
        self.checker.watch.finish(time.monotonic())

    def sample(self) -> None:
        """Record the memory, files and threads of every process."""
        usages = {
            name: processes.usage(member.pid)
            for name, member in self.members.items()
            if member.pid and member.state != "down"
        }
        t_s = round(time.monotonic() - self.began_s, 2)
        self.samples.append({"t_s": t_s, "over": self.outcomes.total(), "processes": usages})

    def line(self) -> str:
        """Return the progress in one line."""
        over = self.outcomes.total()
        rate = over / (time.monotonic() - self.began_s)
        violated = self.checker.watch.counts or "nothing"
        return (
            f"{over:,} of {self.requests:,} over ({rate:,.0f}/s, {self.outcomes['ok']:,} ok), "
            f"{len(self.faults)} faults, {self.checker.judged:,} events judged, {violated} violated"
        )


def rid_of(pair: Pair) -> str:
    room, attempt = pair
    return f"{room}/{attempt}"


def is_ready(address: str) -> bool:
    """Does the bootstrap server list every rank?"""
    try:
        with urllib.request.urlopen(f"http://{address}/ready", timeout=5) as answer:
            return bool(answer.status == 200)
    except OSError:
        return False


# -- the verdict


def problems_of(soak: Soak, is_settled: bool) -> list[str]:
    """Describe violations, failed probes, leaks and requests that are stuck."""
    problems = [
        f"invariant {each.invariant} at {each.t:.3f}, {each.node}: {each.text}"
        for each in soak.checker.watch.violations[:9]
    ]
    problems += soak.problems
    problems += [f"probe: {cause}" for cause in soak.probe_outcomes if cause != "ok"]
    for name, member in soak.members.items():
        if member.side != "server" and (not member.left or any(member.left.values())):
            problems.append(f"{name} still has {member.left}")
    for name, member in soak.members.items():
        if member.epoch == 0:
            problems += grown(soak.samples, name, is_settled)
    if soak.in_flight:
        problems.append(f"{len(soak.in_flight)} requests never ended")
    return problems


def verdict(soak: Soak) -> dict[str, Any]:
    """Return all figures. "holds" is the verdict, and "line" its summary."""
    over = soak.outcomes.total()
    faults = Counter(fault["deed"] for fault in soak.faults)
    # Until the first tombstones expire, tables and memory grow as they should.
    is_settled = soak.traffic_s / 2 > NUMBERS["tombstone_timeout_s"]
    problems = problems_of(soak, is_settled)
    if problems:
        result = f"{len(problems)} problems, the first: {problems[0]}"
    else:
        memory = "memory flat" if is_settled else "too short to judge memory"
        result = f"nothing violated, nothing leaked, {memory}"
    line = (
        f"soak: {over:,} requests in {soak.traffic_s:,.0f} s ({over / soak.traffic_s:,.0f}/s), "
        f"{soak.outcomes['ok']:,} ok, {faults['kill']} kills, {faults['stop']} stops, "
        f"{faults['cut']} cuts, {faults['fill']} full disks, "
        f"{soak.malformed_frames:,} hostile frames, {soak.checker.judged:,} events judged, "
        f"{soak.outcomes['ok'] * REQUEST_BYTES / 1e6:,.0f} MB compared: {result}"
    )
    return {
        "line": line,
        "holds": not problems,
        "problems": problems,
        "requests": over,
        "asked_for": soak.requests,
        "seed": soak.seed,
        "outcomes": dict(soak.outcomes.most_common()),
        "told_by_router": dict(soak.router_aborts),
        "probes": dict(soak.probe_outcomes),
        "judged": soak.checker.judged,
        "late": soak.checker.late,
        "lives": {name: member.epoch + 1 for name, member in soak.members.items()},
        "strikes": soak.faults,
        "samples": soak.samples[:: max(1, len(soak.samples) // 240)],
    }


def grown(samples: list[dict[str, Any]], name: str, is_settled: bool) -> list[str]:
    """Describe what a process has gained, however often its peers were restarted.

    Its final memory is compared with its peak in the first half, and its final files and threads
    with their peaks in the first third.
    """
    usages = [sample["processes"][name] for sample in samples if name in sample["processes"]]
    if len(usages) < 12:
        return []
    memory, files, threads = zip(*usages, strict=True)
    problems = []

    # Memory goes up and down by a twentieth with the tombstones, so one sample would not do.
    final_memory = median(memory[-(len(memory) // 10) :])
    growth = final_memory / max(memory[: len(memory) // 2]) - 1
    if is_settled and growth > GROWTH_MAX:
        problems.append(f"{name} grew by {growth:.1%}")

    for what, counts in (("open files", files), ("threads", threads)):
        early = max(counts[: len(counts) // 3])
        if counts[-1] > early + OPENED_MAX:
            problems.append(
                f"{name} has {counts[-1]} {what}, and had {early} at most in the first third"
            )
    return problems


def main(words: list[str]) -> int:
    """Run a soak, print a verdict in one line, write the figures. Returns the exit status."""
    parser = argparse.ArgumentParser(
        prog="soak", description="Check real processes under aborts, pauses and kills."
    )
    parser.add_argument(
        "--requests", type=int, default=100_000, metavar="N", help="how many requests (100,000)"
    )
    parser.add_argument(
        "--seed", type=int, default=0, metavar="N", help="draws aborts, faults and routes (0)"
    )
    parser.add_argument(
        "--out",
        type=argparse.FileType("w"),
        metavar="FILE",
        help="write the figures to FILE, as JSON",
    )
    parser.add_argument(
        "--transport", choices=("shm", "tcp"), default="shm", help="what moves the bytes (shm)"
    )
    given = parser.parse_args(words)
    with tempfile.TemporaryDirectory(prefix="kvpoll-soak-") as folder:
        soak = Soak(given.requests, given.seed, Path(folder), given.transport)

        def interrupt(*_: object) -> None:
            soak.interrupted = True

        with handling_signals(interrupt, signal.SIGINT), contextlib.closing(soak):
            soak.run(lambda line: print(line, file=sys.stderr, flush=True))
    found = verdict(soak)
    if given.out:
        given.out.write(json.dumps(found, indent=1) + "\n")
    print(found["line"], *found["problems"], sep="\n  ")
    return 0 if found["holds"] else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
