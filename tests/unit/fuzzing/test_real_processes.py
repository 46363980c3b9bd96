"""The fuzzer on a toy cluster with a planted bug: real processes, a real namespace and the virtual
clock, but no SGLang.
"""

import asyncio
import contextlib
import json
import queue
import socket
import sys
import threading
import time
from pathlib import Path

import pytest
import zmq
from support.markers import on_virtual_clock

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.case import Abort, Case, Engine, Fault, Request, Topology, Wait
from kvpoll.fuzzing.findings.finding import read_case
from kvpoll.fuzzing.generation.shrinker import shrink
from kvpoll.fuzzing.playing.cluster import Cluster
from kvpoll.fuzzing.system import clock, messages
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.system.processes import Processes
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput
from kvpoll.testing import fuzz, replay

pytestmark = on_virtual_clock

SERVER = ("127.0.0.1", 8998)
LATE = Case(steps=(Fault("late_start", "bootstrap", 0.5),))


class ToyProcess:
    """Prefill can serve only if it has reached the bootstrap server in one of its attempts."""

    def __init__(self, side, attempts):
        self.works = side != "prefill"
        if side == "bootstrap":
            self.server = socket.create_server(SERVER)
        while attempts and not self.works:
            with socket.socket() as client:
                self.works, attempts = client.connect_ex(SERVER) == 0, attempts - 1
            time.sleep(0 if self.works else 1)

    def serve(self):
        return self.works


class Toy(Cluster):
    invariants = ("L4", "L8", "S10")
    attempts = 1

    def make(self, node):
        return ToyProcess(node.side, self.attempts)

    def submit(self, side, job):
        process = self.processes[self.case.topology.ranks(side)[0].name]
        if not process.is_paused:
            process.call("serve")
            self.processes.settle()
        self.ended.append(
            (side, job, None if process.is_paused or process.answer else "not registered")
        )

    def abort(self, side, job):
        pass

    def turn(self):
        pass

    def forget(self, side):
        pass


class Fixed(Toy):
    attempts = 100


def test_a_planted_bug_is_found_shrunk_saved_and_replayed(fuzzer, tmp_path, capsys):
    (finding,) = fuzzer.fuzz(Toy, budget_s=600, until=bool).findings
    assert (finding.broken, finding.case) == (["L4"], LATE)
    path = tmp_path / "finding.jsonl"
    finding.save(path)
    assert fuzzer.replay(Toy, path).broken == ["L4"] and fuzzer.replay(Fixed, path).broken == []
    assert perform(["validate", str(path), "--json"]) == 1
    assert [each["invariant"] for each in json.loads(capsys.readouterr().out)["violations"]] == [
        "L4"
    ]
    assert perform(["view", str(path), "--out", str(tmp_path / "page.html")]) == 0
    assert (
        "admitted after the faults, failed: not registered" in (tmp_path / "page.html").read_text()
    )


def test_the_command_replays_a_file_on_the_backend_that_it_is_given(tmp_path, capsys):
    path = tmp_path / "case.json"
    step = {"step": "fault", "kind": "late_start", "target": "bootstrap", "for_s": 0.5}
    path.write_text(
        json.dumps({"kvpoll_fuzz": 1, "backend": "os:abort", "case": {"steps": [step]}}, indent=2)
    )
    assert perform(["fuzz", f"{__file__}:Toy", "--replay", str(path), "--out", str(tmp_path)]) == 1
    assert "1. the bootstrap server starts 0.5 s late" in capsys.readouterr().out
    assert read_case(tmp_path / "L4-bootstrap-late-start.jsonl") == LATE
    assert perform(["fuzz", f"{__file__}:Fixed", "--replay", str(path), "--real-time"]) == 0


def test_a_backend_that_serves_no_request_is_bad_input_and_no_finding():
    with pytest.raises(BadInput, match=r"a request fails without any fault: .*not registered"):
        fuzz(type("Never", (Toy,), {"attempts": 0}))


def test_an_exception_in_a_rank_is_a_violation():
    class Raising(Toy):
        def submit(self, side, job):
            self.processes["D0"].call("missing")
            self.processes.settle()

    (violated,) = replay(Raising, Case(steps=(Request(),))).violations
    assert (violated.invariant, violated.node) == (
        "S10",
        "D0",
    ) and "AttributeError" in violated.text


def test_a_crash_of_a_prefill_rank_restarts_its_engine_and_bootstrap_server(fuzzer):
    case = Case(Topology(Engine(tp=2)), (Fault("crash", "prefill", 8, rank=1),))
    events = [
        each
        for each in fuzzer.replay(Fixed, case).events
        if isinstance(each, trace.NodeStarted) and each.epoch
    ]
    assert [(each.t, each.node) for each in events] == [(8, "B0"), (8, "P0/tp0"), (8, "P0/tp1")]


def test_the_namespace_has_only_loopback_and_is_not_ours():
    (seen,) = isolated(lambda: [(socket.if_nameindex(), Path("/proc/self/ns/net").readlink())])
    assert seen[0] == [(1, "lo")] and seen[1] != Path("/proc/self/ns/net").readlink()


class Waiter:
    NAMES = ("sleep", "event", "queue", "asyncio", "zmq", "socket")

    def wait(self, name):
        began, (near, _far), poller = time.monotonic(), socket.socketpair(), zmq.Poller()
        near.settimeout(3600)
        poller.register(near, zmq.POLLIN)
        waits = {
            "sleep": lambda: time.sleep(3600),
            "event": lambda: threading.Event().wait(3600),
            "queue": lambda: queue.Queue().get(timeout=3600),
            "asyncio": lambda: asyncio.run(asyncio.sleep(3600)),
            "zmq": lambda: poller.poll(3_600_000),
            "socket": lambda: near.recv(1),
        }
        with contextlib.suppress(queue.Empty, TimeoutError):
            waits[name]()
        return time.monotonic() - began


def test_a_timed_wait_ends_when_the_virtual_clock_reaches_it():
    def run():
        clock.install()
        processes = Processes(clock.VirtualClock())
        for name in Waiter.NAMES:
            processes.start(name, Waiter)
        processes.settle()
        for name in Waiter.NAMES:
            processes[name].call("wait", name)
        for by_s in (0, 3599, 1):
            processes.advance(by_s)
            yield {name: process.answer for name, process in processes.items()}

    assert list(isolated(run)) == [
        dict.fromkeys(Waiter.NAMES, answer) for answer in (None, None, 3600)
    ]


def test_messages_are_delayed_in_order_or_dropped_whole():
    def run():
        outbox, context = messages.Outbox(), zmq.Context()
        pull, push = context.socket(zmq.PULL), context.socket(zmq.PUSH)
        pull.bind("inproc://test")
        push.connect("inproc://test")
        for number, mode in enumerate(
            (messages.DELAY, messages.DROP, messages.DELAY, messages.PASS)
        ):
            outbox.switch(mode)
            push.send_multipart([b"%d" % number, b"body"])
            yield list(iter(lambda: pull.recv_multipart() if pull.poll(0) else None, None))

    assert list(isolated(run)) == [[], [], [], [[b"0", b"body"], [b"2", b"body"], [b"3", b"body"]]]


def test_shrinking_keeps_only_what_the_failure_needs():
    def fails(case):
        pauses = [
            step
            for step in case.steps
            if isinstance(step, Fault) and step.kind == "pause" and step.for_s > 5
        ]
        return case.topology.prefill.dp == 2 and bool(pauses) and Abort("decode") in case.steps

    steps = (
        Request(),
        Fault("crash", "decode", 3),
        Wait(4),
        Fault("pause", "prefill", 45, 3),
        Request(2),
        Abort("decode"),
    )
    small = shrink(Case(Topology(Engine(2, 2), Engine(2), "round_robin", False), steps), fails)
    assert small == Case(Topology(Engine(dp=2)), (Fault("pause", "prefill", 8), Abort("decode")))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "does not start with a JSON object"),
        ('{"kvpoll_trace": 1}', 'needs "kvpoll_fuzz" and "case"'),
        ('{"kvpoll_fuzz": 7, "case": {}}', "has format 7, and this kvpoll reads only 1 to 6"),
        (
            '{"kvpoll_fuzz": 1, "case": {"steps": [{"step": "wait", "for_s": -1}]}}',
            "case.steps[0].for_s",
        ),
        ('{"kvpoll_fuzz": 1, "case": {"stepz": []}}', "unknown field `stepz`"),
        (
            '{"kvpoll_fuzz": 1, "case": {"topology": {"prefill": {"pp": 2}}}}',
            "cannot be run with prefill pp=2",
        ),
    ],
)
def test_a_bad_file_gets_one_line(tmp_path, capsys, text, problem):
    (path := tmp_path / "bad.jsonl").write_text(text)
    assert perform(["fuzz", f"{__file__}:Toy", "--replay", str(path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert problem in line


OWN_BACKEND = """
from {module} import Toy

class Own(Toy):
    @classmethod
    def prepare(cls):
        import own_classes
"""


@pytest.mark.parametrize("given", ["own_backend:Own", "own_backend.py:Own"])
@pytest.mark.parametrize(
    ("classes", "status", "printed"),
    [
        ("", 0, "every invariant holds"),
        ("\nmissing", 2, "NameError: name 'missing' is not defined ({folder}/own_classes.py:2)\n"),
        ("import missing", 2, "No module named 'missing' ({folder}/own_classes.py:1)\n"),
    ],
)
def test_a_backend_may_import_its_neighbours_late(
    tmp_path, monkeypatch, capsys, given, classes, status, printed
):
    (tmp_path / "own_backend.py").write_text(OWN_BACKEND.format(module=__name__))
    (tmp_path / "own_classes.py").write_text(classes)
    (tmp_path / "case.json").write_text('{"kvpoll_fuzz": 1, "case": {}}')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    assert perform(["fuzz", given, "--replay", "case.json"]) == status
    sys.modules.pop("own_backend", None)
    assert printed.format(folder=tmp_path) in "".join(capsys.readouterr())


def test_a_replay_has_no_verdict_if_it_checks_less_than_the_run_that_was_saved(tmp_path, capsys):
    (path := tmp_path / "case.json").write_text(
        '{"kvpoll_fuzz": 1, "case": {}, "invariants": ["S7", "L4"]}'
    )
    assert perform(["fuzz", f"{__file__}:Toy", "--replay", str(path)]) == 4
    assert "did not check S7, unlike the saved one; add --schedulers" in capsys.readouterr().err


def test_progress_is_reported_during_a_long_step():
    class Stuck(Toy):
        @classmethod
        def prepare(cls):
            time.sleep(600)

    def interrupt(report):
        assert report.runs == 0 and report.elapsed_s >= 1
        raise KeyboardInterrupt

    assert fuzz(Stuck, progress=interrupt).interrupted
