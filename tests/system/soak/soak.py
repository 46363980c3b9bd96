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
import signal
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections import Counter, deque
from collections.abc import Callable
from multiprocessing.connection import wait
from pathlib import Path
from statistics import median
from typing import Any, Final

from system.soak.hostile import damaged, deliver, whole
from system.soak.soak_engine import (
    REQUEST_BYTES,
    Ready,
    SoakEngine,
    SoakServer,
    Survey,
    fate,
    weight,
)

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
    Resulted,
    Surveyed,
)
from kvpoll.spec.vocabulary import Incarnation

ROUTER, OUTAGE, CUT = "R", "bootstrap_amnesia", "message_drop"
WINDOW, REUSED_SHARE, PROBES = 96, 0.05, 16
FIRST_FAULT_S, FAULT_EVERY_S = 3.0, (1.0, 4.0)
DEEDS: Final = {"kill": (0.2, 2.0), "stop": (0.3, 4.0), "cut": (1.0, 1.0), "fill": (0.0, 0.0)}
"""The faults, and the range of their duration in seconds. fill: the disk of the process's trace."""
PESTER_S, PATIENCE_S = 0.05, 1.0
"""The pause between two rounds of malformed frames, and how long their sender waits for a paused
process.
"""
TELL_S, LAG_S, TOLD_S = 0.3, 6.0, 5.0
"""So long the router waits before it gives up the other leg; so old is an event when it is judged,
since a process that was stopped between reading the clock and writing its line is the longest that
one can be late.
"""
READY_S, QUIET_S = 60.0, 150.0
GROWTH_MAX, OPENED_MAX = 0.05, 4
"""Of its memory, so much may a process that lived through it all gain over the second half; and so
many files or threads.
"""

NUMBERS: Final = {
    "bootstrap_timeout_s": 25, "waiting_timeout_s": 25, "admission_timeout_s": 12, "announced_timeout_s": 30,
    "tombstone_timeout_s": 35, "decode_tombstone_timeout_s": 5, "drain_timeout_s": 3, "register_slow_retry_s": 5,
    "heartbeat_interval_s": 1,
}  # fmt: skip
"""The deadlines of ``reference`` in their order, shorter, so that a soak sees each of them many
times.
"""

END_S, PROPAGATE_S = 80.0, 6.0
"""Bounds of L1 and L2 for these: the longest chain of deadlines with a stop of 4 s, and room for a
slow machine.
"""


class Member(Worker):
    """One process of the soak. state: "down", "starting", "up" or "stopped". node: its name in the
    trace.
    """

    def __init__(self, name: str, side: str, folder: Path, **settings: Any) -> None:
        super().__init__(name, Place(log=folder / "stderr.log"))
        self.side, self.settings = side, settings
        self.state, self.node = "down", ""
        self.ports: dict[str, int] = {}
        self.left: dict[str, int] | None = None


class Soak:
    """The router, the fault injector and the checker."""

    def __init__(self, requests: int, seed: int, folder: Path, transport: str = "shm") -> None:
        self.requests, self.seed, self.folder, self.transport = requests, seed, folder, transport
        self.rng = random.Random(seed)
        ports = [free_port() for _ in range(2)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        members = [
            *(Member(f"bootstrap{i}", "server", folder, port=ports[i]) for i in range(2)),
            *(
                Member(f"prefill{i}", "prefill", folder, bootstrap=self.addresses[i])
                for i in range(2)
            ),
            *(Member(f"decode{i}", "decode", folder) for i in range(2)),
        ]
        self.members = {member.name: member for member in members}
        self.judge = LiveJudge(load().bounds._replace(end_s=END_S, propagate_s=PROPAGATE_S))
        self.owing: dict[tuple[int, int], set[str]] = {}
        self.unanswered: set[tuple[int, int]] = set()
        self.outcomes, self.told_by_router, self.probed = (
            Counter[str](),
            Counter[str](),
            Counter[str](),
        )
        self.faults: list[dict[str, Any]] = []
        self.samples: list[dict[str, Any]] = []
        self.problems: list[str] = []
        self.admitted = self.room = self.hostile = 0
        self.interrupted = self.is_healed = False
        self.due: list[tuple[float, Callable[..., None], tuple[Any, ...]]] = []
        self._causes: dict[tuple[int, int], str] = {}
        self._sources: dict[tuple[int, int], str] = {}
        self._reusable: deque[tuple[int, int]] = deque(maxlen=1000)

    # -- processes

    def launch(self, member: Member) -> None:
        """Start or restart a process."""
        member.state, number = "starting", member.epoch + 1
        if member.side == "server":
            member.start(SoakServer, member.settings["port"])
            return
        settings = member.settings | ({"name": member.name} if member.side == "decode" else {})
        settings |= {
            "epoch": number + 1,
            "numbers": NUMBERS,
            "trace": self.folder / f"{member.name}.{number}",
        }
        member.start(SoakEngine, member.side, self.seed, settings | {"transport": self.transport})

    def kill(self, member: Member) -> None:
        """SIGKILL a process, record its end, and fail its requests."""
        member.kill()
        member.state = "down"
        if member.side != "server" and member.node:
            self.judge.add(NodeStopped(time.monotonic(), member.node, member.epoch + 1))
        for pair in [pair for pair, names in self.owing.items() if member.name in names]:
            self.answer(pair, "engine_crashed")
            for other in self.owing[pair] - {member.name}:
                self.due.append((time.monotonic() + TELL_S, self._tell_other, (pair, other)))
            self._causes.setdefault(pair, "killed")
            self.settle(pair, member.name)

    def _tell_other(self, pair: tuple[int, int], name: str) -> None:
        if name in self.owing.get(pair, ()):
            self.told_by_router["killed"] += 1
            self.members[name].post("abort_request", pair, "other_side_failed")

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
        for entry in [entry for entry in self.due if entry[0] <= now]:
            self.due.remove(entry)
            entry[1](*entry[2])
        self.judge.look(now - LAG_S)

    # -- reports

    def on_report(
        self, member: Member, report: Ready | Ended | Overwritten | Over | Survey
    ) -> None:
        """Handle one report of a process."""
        match report:
            case Ready(node, origin, ports):
                member.node, member.ports, member.state = node, ports, "up"
                if member.side != "server":
                    self.judge.follow(self.folder / f"{member.name}.{member.epoch}", origin)
            case Ended(pair, str(failure)):
                self._causes.setdefault(pair, cause := failure.partition(":")[0])
                self.answer(pair, cause)
            case Ended(pair, None, t, intact, has_row) if member.side == "decode":  # for S5
                source, own = self._sources[pair], Incarnation(*pair, member.epoch + 1)
                tags = tuple(
                    PageTag(pair, source, part, 0) if right else None
                    for part, right in enumerate(intact)
                )
                self.judge.add(
                    Committed(
                        t, member.node, own, (source,), {source: tags}, pair if has_row else None
                    )
                )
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

    def answer(self, pair: tuple[int, int], cause: str | None) -> None:
        """The client has its answer: decode's success, or the first failure of a side."""
        if pair in self.unanswered:
            self.unanswered.discard(pair)
            rid = f"{pair[0]}/{pair[1]}"
            self.judge.add(
                Resulted(time.monotonic(), ROUTER, rid, pair, cause is None, cause, None)
            )

    def settle(self, pair: tuple[int, int], name: str) -> None:
        """One side is through with a request; when both are, the request is over."""
        names = self.owing.get(pair, set())
        names.discard(name)
        if pair in self.owing and not names:
            del self.owing[pair]
            outcome = self._causes.pop(pair, "ok")
            del self._sources[pair]
            (self.probed if self.is_healed else self.outcomes)[outcome] += 1
            self._reusable.append(pair)

    # -- requests

    def admit(self, pair: tuple[int, int], prefill: Member, decode: Member) -> None:
        """Bring a request to both sides."""
        self.owing[pair], self._sources[pair] = {prefill.name, decode.name}, prefill.node
        self.unanswered.add(pair)
        self.judge.add(
            Admitted(
                time.monotonic(),
                ROUTER,
                f"{pair[0]}/{pair[1]}",
                pair,
                (prefill.node,),
                (decode.node,),
            )
        )
        for member in (prefill, decode):
            member.post("admit", *pair, prefill.settings["bootstrap"])

    def route(self) -> None:
        """Admit as many requests as the window has room for; a twentieth reuse the number of an
        earlier room.
        """
        up = [
            [
                each
                for each in self.members.values()
                if each.side == side and each.state in ("up", "stopped")
            ]
            for side in ("prefill", "decode")
        ]
        while len(self.owing) < WINDOW and self.admitted < self.requests and all(up):
            self.admitted += 1
            if self._reusable and self.rng.random() < REUSED_SHARE:
                room, attempt = self._reusable.popleft()
                pair = (room, attempt + 1)
            else:
                self.room += 1
                pair = (self.room, 0)
            self.admit(pair, *map(self.rng.choice, up))

    def probe(self) -> None:
        """The faults are over: from here on every request must succeed (L4). All pairs of engines
        get some.
        """
        self.is_healed = True
        self.judge.add(Healed(time.monotonic(), ROUTER))
        for number in range(PROBES):
            self.room += 1
            while not fate(self.seed, self.room, 0).is_good:
                self.room += 1
            ends = (self.members[f"prefill{number % 2}"], self.members[f"decode{number // 2 % 2}"])
            self.admit((self.room, 0), *ends)

    # -- faults

    def strike(self) -> None:
        """One fault, drawn. The first member of each kind is never killed."""
        deed = self.rng.choice(list(DEEDS))
        up = [
            each
            for each in self.members.values()
            if each.state == "up" and (deed != "kill" or each.name[-1] == "1")
        ]
        if deed in ("cut", "fill"):
            up = [each for each in up if each.side != "server"]
        if not up:
            return
        member, now, name = self.rng.choice(up), time.monotonic(), f"f{len(self.faults)}"
        for_s = self.rng.uniform(*DEEDS[deed])
        at_s = now - self.began_s
        self.faults.append(
            {"deed": deed, "whom": member.name, "at_s": round(at_s, 2), "for_s": round(for_s, 2)}
        )
        kind = {"stop": PAUSE, "cut": CUT}.get(deed, OUTAGE if member.side == "server" else None)
        if kind is not None:  # NodeStopped covers a killed rank, and a full disk excuses nothing
            self.judge.add(FaultBegan(now, member.node, name, kind, (member.node,)))
        if deed == "kill":
            self.kill(member)
            self.due.append((now + for_s, self.launch, (member,)))
        elif deed == "stop":
            member.pause()
            member.state = "stopped"
        else:
            member.post(deed)
        if kind is not None:
            self.due.append(
                (now + for_s, self._go_on, (member, FaultEnded(0.0, member.node, name, kind)))
            )

    def _go_on(self, member: Member, ended: FaultEnded) -> None:
        """Resume a paused process. A server's outage ends once its engine's rank has registered
        again.
        """
        if member.state == "stopped" and ended.kind == PAUSE:
            member.resume()
            member.state = "up"
        elif ended.kind == OUTAGE and not is_ready(self.addresses[int(member.name[-1])]):
            self.due.append((time.monotonic() + 0.1, self._go_on, (member, ended)))
            return
        self.judge.add(ended._replace(t=time.monotonic()))

    def pester(self) -> None:
        """In a thread of its own: damaged bytes to every port, until the faults are over."""
        rng = random.Random(self.seed)
        while not self.is_healed:
            for member in list(self.members.values()):
                sent = whole(member.node or "nobody", max(0, member.epoch) + 1)
                for kind, port in member.ports.items():
                    with contextlib.suppress(OSError):  # it is down or paused
                        deliver(
                            port,
                            [damaged(rng, rng.choice(sent[kind])) for _ in range(4)],
                            PATIENCE_S,
                        )
                        self.hostile += 4
            time.sleep(PESTER_S)

    # -- the run

    def run(self, tell: Callable[[str], None]) -> None:
        """Serve all requests, then wait until idle. ``tell`` receives a progress line now
        and then.
        """
        self.began_s = time.monotonic()
        for side in ("server", "prefill", "decode"):
            for member in self.members.values():
                if member.side == side:
                    self.launch(member)
            self.wait(
                lambda side=side: all(
                    each.state == "up" for each in self.members.values() if each.side == side
                ),
                READY_S,
            )
        threading.Thread(target=self.pester, daemon=True).start()
        strike_s = sampled_s = time.monotonic() + FIRST_FAULT_S
        while sum(self.outcomes.values()) < self.requests and not self.interrupted:
            self.route()
            self.turn()
            now = time.monotonic()
            if now >= strike_s and self.admitted < self.requests:
                self.strike()
                strike_s = now + self.rng.uniform(*FAULT_EVERY_S)
            if now >= sampled_s:
                sampled_s = now + 1.0
                self.sample()
                if len(self.samples) % int(TOLD_S) == 0:
                    tell(self.line())
        self.traffic_s = time.monotonic() - self.began_s
        tell(f"{self.line()}; quiet now, until every table is empty")
        self.heal()

    def heal(self) -> None:
        """No more requests or faults: everybody is up and idle until nothing is left, or the limit
        is over.
        """
        self.interrupted = False  # the next Ctrl-C ends the quiet, too
        self.wait(
            lambda: (
                not self.owing
                and not self.due
                and all(each.state == "up" for each in self.members.values())
            ),
            QUIET_S,
        )
        self.probe()
        self.wait(lambda: not self.owing, QUIET_S)
        asked_s = 0.0

        def is_empty() -> bool:
            nonlocal asked_s
            if time.monotonic() > asked_s + 1.0:
                asked_s = time.monotonic()
                for member in self.members.values():
                    member.post("survey")
            return all(
                each.left is not None and not any(each.left.values())
                for each in self.members.values()
            )

        self.wait(is_empty, QUIET_S)
        for member in self.members.values():
            tables = tuple(({"answer": 1} if member.left is None else member.left).items())
            gauges = tuple(
                (name, float(count)) for name, count in tables if name.startswith("kvpoll_")
            )
            self.judge.add(Surveyed(time.monotonic(), member.node, tables, gauges, 0))
        self.judge.look(float("inf"))
        self.judge.watch.finish(time.monotonic())

    def wait(self, holds: Callable[[], bool], limit_s: float) -> None:
        """Turn until ``holds`` or for ``limit_s``. A timeout is left for the verdict to report."""
        end_s = time.monotonic() + limit_s
        while not holds() and not self.interrupted and time.monotonic() < end_s:
            self.turn()

    def sample(self) -> None:
        """Record the memory, files and threads of every process."""
        weights = {
            name: weight(each.pid)
            for name, each in self.members.items()
            if each.pid and each.state != "down"
        }
        over = sum(self.outcomes.values())
        self.samples.append(
            {"t_s": round(time.monotonic() - self.began_s, 2), "over": over, "processes": weights}
        )

    def line(self) -> str:
        """Progress in one line."""
        over, broken = sum(self.outcomes.values()), self.judge.watch.counts
        return (
            f"{over:,} of {self.requests:,} over ({over / (time.monotonic() - self.began_s):,.0f}/s, {self.outcomes['ok']:,} "
            f"ok), {len(self.faults)} faults, {self.judge.judged:,} events judged, {broken or 'nothing'} violated"
        )

    def close(self) -> None:
        """End every process."""
        for member in self.members.values():
            member.resume()
            member.disconnect()
        for member in self.members.values():
            member.wait(10)
            member.kill()


def is_ready(address: str) -> bool:
    """Does the bootstrap server list every rank?"""
    try:
        with urllib.request.urlopen(f"http://{address}/ready", timeout=5) as answer:
            return bool(answer.status == 200)
    except (OSError, urllib.error.URLError):
        return False


# -- the verdict


def verdict(soak: Soak) -> dict[str, Any]:
    """All figures, "holds", and the one "line"."""
    over, deeds = sum(soak.outcomes.values()), Counter(fault["deed"] for fault in soak.faults)
    steady = [name for name, member in soak.members.items() if member.epoch == 0]
    # until then tables and memory grow as they should
    is_settled = soak.traffic_s / 2 > NUMBERS["tombstone_timeout_s"]
    broken = [
        f"invariant {each.invariant} at {each.t:.3f}, {each.node}: {each.text}"
        for each in soak.judge.watch.violations[:9]
    ]
    problems = [
        *broken,
        *soak.problems,
        *(f"probe: {cause}" for cause in soak.probed if cause != "ok"),
        *(
            f"{name} still has {member.left}"
            for name, member in soak.members.items()
            if not member.left or any(member.left.values())
            if member.side != "server"
        ),
        *(text for name in steady for text in grown(soak.samples, name, is_settled)),
        *([f"{len(soak.owing)} requests never ended"] if soak.owing else []),
    ]
    memory = "memory flat" if is_settled else "too short to judge memory"
    said = (
        f"{len(problems)} problems, the first: {problems[0]}"
        if problems
        else f"nothing violated, nothing leaked, {memory}"
    )
    line = (
        f"soak: {over:,} requests in {soak.traffic_s:,.0f} s ({over / soak.traffic_s:,.0f}/s), {soak.outcomes['ok']:,} ok, "
        f"{deeds['kill']} kills, {deeds['stop']} stops, {deeds['cut']} cuts, {deeds['fill']} full disks, "
        f"{soak.hostile:,} hostile frames, {soak.judge.judged:,} events judged, "
        f"{soak.outcomes['ok'] * REQUEST_BYTES / 1e6:,.0f} MB compared: {said}"
    )
    return {
        "line": line,
        "holds": not problems,
        "problems": problems,
        "requests": over,
        "asked_for": soak.requests,
        "seed": soak.seed,
        "outcomes": dict(soak.outcomes.most_common()),
        "told_by_router": dict(soak.told_by_router),
        "probes": dict(soak.probed),
        "judged": soak.judge.judged,
        "late": soak.judge.late,
        "lives": {name: member.epoch + 1 for name, member in soak.members.items()},
        "strikes": soak.faults,
        "samples": soak.samples[:: max(1, len(soak.samples) // 240)],
    }


def grown(samples: list[dict[str, Any]], name: str, is_settled: bool) -> list[str]:
    """Memory that a process has in the end above its most in the first half, and files or threads
    that it has more of in the end than at most in the first third: peers that died and came back,
    however often, may not have left any.
    """
    seen = [sample["processes"][name] for sample in samples if name in sample["processes"]]
    if len(seen) < 12:
        return []
    tenth = max(1, len(seen) // 10)
    # it goes up and down by a twentieth, with the tombstones
    half = max(each[0] for each in seen[: len(seen) // 2])
    end = median(each[0] for each in seen[-tenth:])
    told = (
        [f"{name} grew by {end / half - 1:.1%}"]
        if is_settled and end / half - 1 > GROWTH_MAX
        else []
    )
    for place, what in ((1, "open files"), (2, "threads")):
        early = max(each[place] for each in seen[: len(seen) // 3])
        if seen[-1][place] > early + OPENED_MAX:
            told.append(
                f"{name} has {seen[-1][place]} {what}, and had {early} at most in the first third"
            )
    return told


def main(words: list[str]) -> int:
    """Run a soak, print a verdict in one line, write the figures. Returns the exit status."""
    parser = argparse.ArgumentParser(
        prog="soak", description="Real processes under aborts, stops and kills, and judged."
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
        signal.signal(signal.SIGINT, lambda number, frame: setattr(soak, "interrupted", True))
        try:
            soak.run(lambda line: print(line, file=sys.stderr, flush=True))
        finally:
            soak.close()
    found = verdict(soak)
    if given.out:
        given.out.write(json.dumps(found, indent=1) + "\n")
    print(found["line"], *found["problems"], sep="\n  ")
    return 0 if found["holds"] else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
