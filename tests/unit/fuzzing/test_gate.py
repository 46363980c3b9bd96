"""A search with known findings fails for a new mistake, and only for that. Nothing that a case does
goes unseen.
"""

import asyncio
import json
import os
import re
import shlex
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import toy_engines
from support import processes
from support.waiting import until
from toy_engines import HasOption, KeepsRecordsOfAborts, RefusesOption

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.api import replay_all
from kvpoll.fuzzing.case import Abort, Case, Fault, Request, Wait
from kvpoll.fuzzing.findings.causes import Cause
from kvpoll.fuzzing.findings.known import add_known
from kvpoll.fuzzing.findings.markdown import report
from kvpoll.fuzzing.findings.titles import headline
from kvpoll.testing import replay

FAILED = Case(steps=(Fault("transfer_fail", "decode", 0), Request()))
ABORTED = Case(steps=(Request(), Wait(until="decode"), Abort("decode")))


def test_an_entry_fits_other_faults_but_not_the_same_leak_without_any(fuzzer):
    (failed,), (aborted,) = (
        each.causes for each in fuzzer.replay_all(toy_engines.KeepsRecords, [FAILED, ABORTED])
    )
    (plain,) = fuzzer.replay(toy_engines.AlwaysKeepsRecords, Case(steps=(Request(),))).causes
    assert (failed.matches(aborted), aborted.matches(failed), failed.matches(plain)) == (
        True,
        True,
        False,
    )


@pytest.mark.slow
def test_no_entry_excuses_a_case_that_used_to_hold(fuzzer, tmp_path):
    add_known(path := tmp_path / "known.json", [])
    first = fuzzer.fuzz(KeepsRecordsOfAborts, cases=40, known=path)
    add_known(path, first.findings[0].causes, first.outcomes)
    again = fuzzer.fuzz(KeepsRecordsOfAborts, cases=40, known=path)
    assert not again.findings and list(again.matched.values()) == [again.known] != [0]
    (finding,) = fuzzer.fuzz(toy_engines.KeepsRecords, cases=40, known=path).findings
    assert finding.held_before and not fuzzer.replay(KeepsRecordsOfAborts, finding.case).broken


@pytest.mark.slow
def test_a_deployment_that_used_to_start_must_still_start(fuzzer, tmp_path):
    add_known(path := tmp_path / "known.json", [])
    assert (
        never_started := fuzzer.fuzz(RefusesOption, cases=30, known=path)
    ).refused and not never_started.findings
    add_known(path, [], fuzzer.fuzz(HasOption, cases=30, known=path).outcomes)
    (finding,) = (second := fuzzer.fuzz(RefusesOption, cases=30, known=path)).findings
    assert finding.held_before
    assert headline(finding).startswith("AssertionError in start (fuzzing/toy_engines.py)")
    assert "no longer starts: AssertionError in start" in report(finding, "")
    assert "Traceback (most recent call last)" in report(finding, "")
    add_known(path, finding.causes, second.outcomes)
    assert not fuzzer.fuzz(RefusesOption, cases=30, known=path).findings


def test_a_missing_stand_in_is_no_finding_in_the_summary_or_in_json(fuzzer, tmp_path):
    engine = f"{toy_engines.__file__}:NeedsWhatTheFuzzerLacks"
    words = (engine, "--cases", "12", "--out", str(tmp_path))

    summary = fuzzer.command(*words).out
    assert "did not finish: the fuzzer has no stand-in for toy.shift_window" in summary

    document = json.loads(fuzzer.command(*words, "--json").out)
    assert document["findings"] == []
    assert document["gaps"] == list(document["refused"]) != []


@pytest.mark.parametrize(
    ("depth", "status", "text"), [(0, 130, "findings from"), (2, 2, "ended with status -15")]
)
def test_sigterm_to_the_command_or_a_worker_is_no_internal_error(tmp_path, depth, status, text):
    words = processes.kvpoll("fuzz", f"{toy_engines.__file__}:Correct", "--out", tmp_path)
    with processes.Process(words, merge_stderr=True, forked=True) as command:
        until(lambda: len(processes.descendants(command.pid)) >= 2, command.describe)
        os.kill([command.pid, *processes.descendants(command.pid)][depth], signal.SIGTERM)
        assert text in command.finish(status=status).stdout


def test_an_entry_of_the_first_format_still_applies_and_its_matches_are_printed(fuzzer, tmp_path):
    entry = {
        "invariant": "R1",
        "symptom": "D:\xa0failure_records ",
        "needs": ["decode abort"],
        "logs": ["gone (a/b.py)"],
    }
    (path := tmp_path / "known.json").write_text(json.dumps({"kvpoll_known": 1, "known": [entry]}))
    words = (
        f"{toy_engines.__file__}:KeepsRecords",
        "--cases",
        "12",
        "--known",
        str(path),
        "--out",
        str(tmp_path),
    )
    status, out = fuzzer.command(*words)
    assert status == 0
    assert re.search(r"[1-9]\d*  R1 .*D:\sfailure_records", out)


def test_wrong_kv_in_a_warm_up_case_is_reported(fuzzer):
    (finding,) = fuzzer.fuzz(toy_engines.FailsFirst, cases=1).findings
    assert (finding.broken, finding.is_repeatable) == (["S5"], False)


def test_each_case_finds_only_the_files_of_its_own_start(tmp_path):
    class Stores(toy_engines.Correct):
        def start(self, node):
            if node.side == "decode":
                self.journal = (tmp_path / "journal").open("xb", 0)
                self.journal.write(b"started")
            return super().start(node)

        def forward(self, job, kv):
            assert (tmp_path / "journal").read_bytes() == b"started" + b"." * job.number
            self.journal.write(b".")
            for folder in (tmp_path, tempfile.gettempdir(), "/dev/shm", "."):
                Path(folder, f"{tmp_path.name}-{job.number}").touch(exist_ok=False)
            super().forward(job, kv)

    assert [each.violations for each in replay_all(Stores, [Case(steps=(Request(),))] * 2)] == [
        [],
        [],
    ]
    assert not list(tmp_path.iterdir())


def fail():
    raise KeyError("lost")


def in_pool():
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(fail)


def in_loop(schedule):
    async def failing():
        fail()

    future = schedule(failing(), loop := asyncio.new_event_loop())
    loop.run_until_complete(asyncio.sleep(0.01))
    return future


def test_an_exception_is_reported_only_if_nobody_reads_it():
    starts_by_tokens = {
        10: in_pool,
        11: lambda: in_loop(asyncio.run_coroutine_threadsafe),
        12: lambda: in_loop(lambda it, on: on.create_task(it)),
    }

    class Forgets(toy_engines.Correct):
        def free(self, page, cause):
            (job,) = self.holders[page]
            if cause and (future := starts_by_tokens[job.request.tokens]()) and cause == "aborted":
                future.exception()
            super().free(page, cause)

    requests = [Request(tokens=tokens) for tokens in starts_by_tokens]
    failed = [Case(steps=(Fault("transfer_fail", "decode", 0), request)) for request in requests]
    aborted = [Case(steps=(request, Wait(until="decode"), Abort("decode"))) for request in requests]
    found = list(replay_all(Forgets, failed + aborted))
    assert [each.broken for each in found] == [["S10"]] * 3 + [[]] * 3
    assert all("KeyError in fail (fuzzing/" in repr(unread) for unread in found[:3])


def test_the_title_of_a_crash_names_the_exception_and_its_function(fuzzer):
    text = report(fuzzer.replay(toy_engines.Raises, FAILED), "toy")
    title, _, _ = text.partition("\n")
    assert "AssertionError in free (fuzzing/toy_engines.py)" in title


def test_a_bug_report_has_the_traceback_and_a_command_that_needs_no_other_file(
    fuzzer, tmp_path, monkeypatch
):
    text = report(fuzzer.replay(toy_engines.Raises, FAILED), f"{toy_engines.__file__}:Raises")
    assert re.search(r'File "toy_engines.py", line \d+, in free\n +assert cause is None', text)
    (_, case, _, name), (_, *words) = map(shlex.split, text.splitlines()[-3:-1])
    monkeypatch.chdir(tmp_path)
    Path(name).write_text(case)
    assert perform(words) == 1


def test_a_blocked_step_is_blamed_on_its_longest_wait():
    def drain():
        time.sleep(8)

    class Blocks(toy_engines.Correct):
        invariants = ("L6",)

        def forward(self, job, kv):
            time.sleep(0.1)
            drain()

    assert (
        "for drain (" in replay(Blocks, Case(steps=(Request(), Wait(for_s=12)))).violations[0].text
    )


@pytest.mark.parametrize(
    ("first", "causes"),
    [("Success", [("S12", False), ("S10", True)]), ("Absent", [("S10", False)])],
)
def test_a_crash_of_the_engine_follows_from_a_room_that_two_requests_share(first, causes):
    class Confused(toy_engines.Correct):
        def forward(self, job, kv):
            self.step(
                "D0", job, "Polled", "Transferring", "WaitingForInput" if job.attempt else first
            )
            if job.attempt:
                self.crashed("D0", "scheduler", "ValueError: Unexpected poll case")

    found = replay(Confused, Case(steps=(Request(), Wait(until="answer"), Request())))
    assert [(each.invariant, each.follows) for each in found.causes] == causes


@pytest.mark.parametrize(
    ("key", "features", "fits_other_sizes"),
    [
        (("R1", "P: _reqs_need_save"), ("host_buffer",), True),
        (("S5", "D: wrong KV"), ("decode_cache", "window"), True),
        (("S5", "D: wrong KV"), ("window",), False),
    ],
)
def test_an_entry_needs_its_sizes_only_if_little_else_identifies_it(
    key, features, fits_other_sizes
):
    first, resized = (
        Cause(*key, (*features, size), code="")
        for size in ("prompt just past a page", "whole pages")
    )
    assert first.matches(resized) == fits_other_sizes and not first.matches(
        Cause(*key, first.needs[1:], code="")
    )
