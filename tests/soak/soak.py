"""The soak: requests without end through real processes to which everything happens, judged as it runs.

    python tests/soak/soak.py [--requests 100000] [--seed 0] [--transport tcp]

Two prefill engines, each with a bootstrap server of its own, and two decode engines, all processes of their own. The
first of each kind lives from beginning to end, is stopped now and then, and shows whether memory is flat; the second
is killed again and again and comes back in a new life. All of a rank's connections are cut, the disk is full for its trace, and
a stranger sends damaged bytes to every port, without a pause. Every byte is compared on arrival. What is judged: every
invariant on the merged traces while they are written, those that an endpoint can judge alone in monitored mode,
every byte, after the last request that a few more succeed now that the faults are over, and that nothing is left.
Ctrl-C ends it early, with a verdict. Ranks tell each other of every failure; the router tells them only that a process was
killed, which its broken connection says.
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
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from pathlib import Path
from statistics import median
from typing import Any, Final

from hostile import damaged, deliver, whole
from soak_engine import REQUEST_BYTES, fate, serve, weight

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
from kvpoll.staging.cluster.child import Child
from kvpoll.staging.cluster.launcher import free_port

ROUTER, OUTAGE, CUT = "R", "bootstrap_amnesia", "message_drop"
WINDOW, REUSED_SHARE, PROBES = 96, 0.05, 16
FIRST_FAULT_S, FAULT_EVERY_S = 3.0, (1.0, 4.0)
DEEDS: Final = {"kill": (0.2, 2.0), "stop": (0.3, 4.0), "cut": (1.0, 1.0), "fill": (0.0, 0.0)}
"""What is done to a process, and for how long. fill: its disk."""
PESTER_S, PATIENCE_S = 0.05, 1.0
"""The stranger's pause, and how long he waits for a process that stands still."""
TELL_S, LAG_S, TOLD_S = 0.3, 6.0, 5.0
"""So long the router waits before it gives up the other leg; so old is an event when it is judged, since a process that was
stopped between reading the clock and writing its line is the longest that one can be late.
"""
READY_S, QUIET_S = 60.0, 150.0
GROWTH_MAX, OPENED_MAX = 0.05, 4
"""Of its memory, so much may a process that lived through it all gain over the second half; and so many files or threads."""

NUMBERS: Final = {
    "bootstrap_timeout_s": 25, "waiting_timeout_s": 25, "admission_timeout_s": 12, "announced_timeout_s": 30,
    "tombstone_timeout_s": 35, "decode_tombstone_timeout_s": 5, "drain_timeout_s": 3, "register_slow_retry_s": 5,
    "heartbeat_interval_s": 1,
}  # fmt: skip
"""The deadlines of ``reference`` in their order, shorter, so that a soak sees each of them many times."""

END_S, PROPAGATE_S = 80.0, 6.0
"""Bounds of L1 and L2 for these: the longest chain of deadlines with a stop of 4 s, and room for a slow machine."""


class Member(Child):
    """One process of the soak. state: "down", "starting", "up", "stopped". node: its name in the trace."""

    def __init__(self, name: str, side: str, settings: dict[str, Any]) -> None:
        super().__init__()
        self.node, self.side, self.settings = name, side, settings
        self.state, self.name = "down", ""
        self.ports: dict[str, int] = {}
        self.pipe: Connection | None = None
        self.left: dict[str, int] | None = None
        self.wrong: Counter[str] = Counter()

    def tell(self, *order: Any) -> None:
        """Give it an order, unless it is down."""
        if self.pipe is not None:
            self.pipe.send(order)


class Soak:
    """The router, the one who does the faults, and the judge."""

    def __init__(self, requests: int, seed: int, folder: Path, transport: str = "shm") -> None:
        self.requests, self.seed, self.folder = requests, seed, folder
        self.rng = random.Random(seed)
        ports = [free_port() for _ in range(2)]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.members = {
            member.node: member
            for member in (
                *(Member(f"bootstrap{i}", "server", {"port": ports[i]}) for i in range(2)),
                *(
                    Member(f"prefill{i}", "prefill", {"bootstrap": self.addresses[i], "transport": transport})
                    for i in range(2)
                ),
                *(Member(f"decode{i}", "decode", {"name": f"decode{i}", "transport": transport}) for i in range(2)),
            )
        }
        self.judge = LiveJudge(load().bounds._replace(end_s=END_S, propagate_s=PROPAGATE_S))
        self.owing: dict[tuple[int, int], set[str]] = {}
        self.unanswered: set[tuple[int, int]] = set()
        self.outcomes, self.told_by_router, self.probed = Counter[str](), Counter[str](), Counter[str]()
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
        """Begin a life."""
        ours, theirs = Pipe()
        settings, life = dict(member.settings), member.epoch + 1
        if member.side != "server":
            settings |= {"epoch": life + 1, "numbers": NUMBERS, "trace": self.folder / f"{member.node}.{life}"}
        member.begin(self.folder / "stderr.log", serve, member.side, theirs, self.seed, settings)
        theirs.close()
        member.pipe, member.state = ours, "starting"

    def kill(self, member: Member) -> None:
        """SIGKILL, and the proof of its end."""
        member.kill()
        assert member.pipe is not None
        member.pipe.close()
        member.pipe, member.state = None, "down"
        if member.side != "server" and member.name:
            self.judge.add(NodeStopped(time.monotonic(), member.name, member.epoch + 1))
        for pair in [pair for pair, names in self.owing.items() if member.node in names]:
            self.answer(pair, "engine_crashed")
            for other in self.owing[pair] - {member.node}:
                self.due.append((time.monotonic() + TELL_S, self._tell_other, (pair, other)))
            self._causes.setdefault(pair, "killed")
            self.settle(pair, member.node)

    def _tell_other(self, pair: tuple[int, int], name: str) -> None:
        if name in self.owing.get(pair, ()):
            self.told_by_router["killed"] += 1
            self.members[name].tell("abort", *pair)

    def turn(self, limit_s: float = 0.02) -> None:
        """Hear everybody, do what is due, and judge."""
        pipes = {member.pipe: member for member in self.members.values() if member.pipe is not None}
        for pipe in wait(list(pipes), limit_s):
            member = pipes[pipe]  # type: ignore[index]
            try:
                while member.pipe is not None and member.pipe.poll():
                    what, *said = member.pipe.recv()
                    getattr(self, f"hear_{what}")(member, *said)
            except (EOFError, OSError):
                self.problems.append(f"{member.node} ended by itself with {member.status}")
                self.kill(member)
                self.launch(member)
        now = time.monotonic()
        for entry in [entry for entry in self.due if entry[0] <= now]:
            self.due.remove(entry)
            entry[1](*entry[2])
        self.judge.look(now - LAG_S)

    # -- what they say

    def hear_ready(self, member: Member, name: str, origin: float, ports: dict[str, int]) -> None:
        """It is up. origin: the moment from which the times of its trace count."""
        member.name, member.ports, member.state = name, ports, "up"
        if member.side != "server":
            self.judge.follow(self.folder / f"{member.node}.{member.epoch}", origin)

    def hear_ended(
        self, member: Member, pair: tuple[int, int], cause: str | None, t: float, pages: list[bool], has_row: bool
    ) -> None:
        """Success or Failed on this side. pages: of decode, whether each holds what prefill wrote (S5)."""
        if cause is not None:
            self._causes.setdefault(pair, cause)
            self.answer(pair, cause)
        elif member.side == "decode":
            source = self._sources[pair]
            own = Incarnation(*pair, member.epoch + 1)
            tags = tuple(PageTag(pair, source, part, 0) if right else None for part, right in enumerate(pages))
            self.judge.add(Committed(t, member.name, own, (source,), {source: tags}, pair if has_row else None))
            self.answer(pair, None)

    def hear_touched(self, member: Member, pair: tuple[int, int]) -> None:
        """Somebody wrote to pages that nobody owned."""
        self.problems.append(f"{member.node}: free pages were written to before {pair} got them")

    def hear_over(self, member: Member, pair: tuple[int, int]) -> None:
        """This side is through with it, and its memory is free."""
        self.settle(pair, member.node)

    def hear_survey(self, member: Member, left: dict[str, int], wrong: dict[str, int], told: list[str]) -> None:
        """What is left there, and what went wrong."""
        member.left = left
        said = [
            f"{member.node}: {text}" for text in (*told, *(f"{count} {name}" for name, count in wrong.items() if count))
        ]
        self.problems += [text for text in said if text not in self.problems]

    def answer(self, pair: tuple[int, int], cause: str | None) -> None:
        """The client has its answer: decode's success, or the first failure of a side."""
        if pair in self.unanswered:
            self.unanswered.discard(pair)
            rid = f"{pair[0]}/{pair[1]}"
            self.judge.add(Resulted(time.monotonic(), ROUTER, rid, pair, cause is None, cause, None))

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
        self.owing[pair], self._sources[pair] = {prefill.node, decode.node}, prefill.name
        self.unanswered.add(pair)
        self.judge.add(
            Admitted(time.monotonic(), ROUTER, f"{pair[0]}/{pair[1]}", pair, (prefill.name,), (decode.name,))
        )
        for member in (prefill, decode):
            member.tell("admit", *pair, prefill.settings["bootstrap"])

    def route(self) -> None:
        """Admit as many requests as the window has room for; a twentieth reuse the number of an earlier room."""
        up = [
            [each for each in self.members.values() if each.side == side and each.state in ("up", "stopped")]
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
        """The faults are over: from here on every request must succeed (L4). All pairs of engines get some."""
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
        up = [each for each in self.members.values() if each.state == "up" and (deed != "kill" or each.node[-1] == "1")]
        if deed in ("cut", "fill"):
            up = [each for each in up if each.side != "server"]
        if not up:
            return
        member, now, name = self.rng.choice(up), time.monotonic(), f"f{len(self.faults)}"
        for_s = self.rng.uniform(*DEEDS[deed])
        at_s = now - self.began_s
        self.faults.append({"deed": deed, "whom": member.node, "at_s": round(at_s, 2), "for_s": round(for_s, 2)})
        kind = {"stop": PAUSE, "cut": CUT}.get(deed, OUTAGE if member.side == "server" else None)
        if kind is not None:  # a killed rank is told of by its end, and a full disk is no excuse
            self.judge.add(FaultBegan(now, member.name, name, kind, (member.name,)))
        if deed == "kill":
            self.kill(member)
            self.due.append((now + for_s, self.launch, (member,)))
        elif deed == "stop":
            member.signal(signal.SIGSTOP)
            member.state = "stopped"
        else:
            member.tell(deed)
        if kind is not None:
            self.due.append((now + for_s, self._go_on, (member, FaultEnded(0.0, member.name, name, kind))))

    def _go_on(self, member: Member, ended: FaultEnded) -> None:
        """A stopped process goes on; a new server is whole again when its engine's rank stands in its table."""
        if member.state == "stopped" and ended.kind == PAUSE:
            member.signal(signal.SIGCONT)
            member.state = "up"
        elif ended.kind == OUTAGE and not is_ready(self.addresses[int(member.node[-1])]):
            self.due.append((time.monotonic() + 0.1, self._go_on, (member, ended)))
            return
        self.judge.add(ended._replace(t=time.monotonic()))

    def pester(self) -> None:
        """In a thread of its own: damaged bytes to every port, until the faults are over."""
        rng = random.Random(self.seed)
        while not self.is_healed:
            for member in list(self.members.values()):
                sent = whole(member.name or "nobody", max(0, member.epoch) + 1)
                for kind, port in member.ports.items():
                    with contextlib.suppress(OSError):  # it is down, or stands still
                        deliver(port, [damaged(rng, rng.choice(sent[kind])) for _ in range(4)], PATIENCE_S)
                        self.hostile += 4
            time.sleep(PESTER_S)

    # -- the run

    def run(self, tell: Callable[[str], None]) -> None:
        """All requests, then the quiet. ``tell`` hears a line now and then."""
        self.began_s = time.monotonic()
        for side in ("server", "prefill", "decode"):
            for member in self.members.values():
                if member.side == side:
                    self.launch(member)
            self.wait(
                lambda side=side: all(each.state == "up" for each in self.members.values() if each.side == side),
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
        """No more requests or faults: everybody is up and idle until nothing is left, or the limit is over."""
        self.interrupted = False  # the next Ctrl-C ends the quiet, too
        self.wait(
            lambda: not self.owing and not self.due and all(each.state == "up" for each in self.members.values()),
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
                    member.tell("survey")
            return all(each.left is not None and not any(each.left.values()) for each in self.members.values())

        self.wait(is_empty, QUIET_S)
        for member in self.members.values():
            tables = tuple(({"answer": 1} if member.left is None else member.left).items())
            gauges = tuple((name, float(count)) for name, count in tables if name.startswith("kvpoll_"))
            self.judge.add(Surveyed(time.monotonic(), member.name, tables, gauges, 0))
        self.judge.look(float("inf"))
        self.judge.watch.finish(time.monotonic())

    def wait(self, holds: Callable[[], bool], limit_s: float) -> None:
        """Turn until it holds, for as long; what does not come is a problem of the verdict's."""
        end_s = time.monotonic() + limit_s
        while not holds() and not self.interrupted and time.monotonic() < end_s:
            self.turn()

    def sample(self) -> None:
        """What everything weighs now."""
        weights = {name: weight(each.pid) for name, each in self.members.items() if each.pid and each.state != "down"}
        over = sum(self.outcomes.values())
        self.samples.append({"t_s": round(time.monotonic() - self.began_s, 2), "over": over, "processes": weights})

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
            member.signal(signal.SIGCONT)
            if member.pipe is not None:
                member.pipe.close()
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
    is_settled = soak.traffic_s / 2 > NUMBERS["tombstone_timeout_s"]  # until then tables and memory grow as they should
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
    """Memory that a process has in the end above its most in the first half, and files or threads that it has more of in the end
    than at most in the first third: peers that died and came back, however often, may not have left any.
    """
    seen = [sample["processes"][name] for sample in samples if name in sample["processes"]]
    if len(seen) < 12:
        return []
    tenth = max(1, len(seen) // 10)
    half = max(each[0] for each in seen[: len(seen) // 2])  # it goes up and down by a twentieth, with the tombstones
    end = median(each[0] for each in seen[-tenth:])
    told = [f"{name} grew by {end / half - 1:.1%}"] if is_settled and end / half - 1 > GROWTH_MAX else []
    for place, what in ((1, "open files"), (2, "threads")):
        early = max(each[place] for each in seen[: len(seen) // 3])
        if seen[-1][place] > early + OPENED_MAX:
            told.append(f"{name} has {seen[-1][place]} {what}, and had {early} at most in the first third")
    return told


def main(words: list[str]) -> int:
    """Run a soak, print a verdict in one line, write the figures. Returns the exit status."""
    parser = argparse.ArgumentParser(
        prog="soak", description="Real processes under aborts, stops and kills, and judged."
    )
    parser.add_argument("--requests", type=int, default=100_000, metavar="N", help="how many requests (100,000)")
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="draws aborts, faults and routes (0)")
    parser.add_argument("--out", type=argparse.FileType("w"), metavar="FILE", help="write the figures to FILE, as JSON")
    parser.add_argument("--transport", choices=("shm", "tcp"), default="shm", help="what moves the bytes (shm)")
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
