"""The commands that run a cluster of real processes, as a user runs and interrupts them."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import signal
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from support import processes
from support.waiting import until

pytest.importorskip("aiohttp")
pytest.importorskip("zmq")

from kvpoll.cli import main


def up(*words: str) -> list[str]:
    return processes.kvpoll("up", *words)


class Terminal:
    """A pseudo-terminal. ``shown`` is all that it has received, without escape sequences."""

    def __init__(self) -> None:
        self._reader, writer = pty.openpty()
        self.writer = os.fdopen(writer, "wb")
        self._received = b""
        self._is_closed = False

    @property
    def shown(self) -> str:
        return re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", self._received.decode(errors="replace"))

    def wait_for(self, pattern: str) -> re.Match[str]:
        return self._read_until(lambda: re.search(pattern, self.shown), pattern)

    def wait_until_closed(self) -> None:
        self._read_until(lambda: self._is_closed, "the end of the output")

    def close(self) -> None:
        self.writer.close()
        os.close(self._reader)

    def _read_until(self, condition: Callable[[], Any], what: str) -> Any:
        return until(
            condition, lambda: f"{what}\n{self.shown[-3000:]}", processes.LIMIT_S, pause=self._read
        )

    def _read(self, limit_s: float) -> None:
        assert not self._is_closed, f"the command has ended too early\n{self.shown[-3000:]}"
        poller = select.poll()
        poller.register(self._reader, select.POLLIN)
        if poller.poll(limit_s * 1000):
            try:
                self._received += os.read(self._reader, 65536)
            except OSError:  # Every process has closed the other side.
                self._is_closed = True


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    with closing(Terminal()) as made:
        yield made


@pytest.mark.slow
def test_the_invariants_hold_when_one_rank_is_killed_and_another_is_paused(tmp_path: Path) -> None:
    trace = tmp_path / "up.jsonl"
    kill = ("--kill", "decode0", "--at", "1", "--for", "1")
    pause = ("--stop", "prefill1", "--at", "1", "--for", "1")
    command = up(*kill, *pause, "--minutes", "0.1", "--record", str(trace), "--json")
    result = json.loads(processes.run(command, forked=True).stdout)
    assert result["verdict"] == "holds"
    assert [fault["fired"] for fault in result["faults"]] == [True, True]

    failures = result["failed_by_first_cause"]
    assert failures
    assert result["succeeded"] >= 5
    assert result["succeeded"] + sum(failures.values()) == result["requests"]
    assert main(["validate", str(trace)]) == 0


@pytest.mark.slow
def test_ctrl_c_ends_the_load_and_the_verdict_still_comes() -> None:
    with processes.Process(up("--minutes", "5"), forked=True) as process:
        process.read_until(lambda line: re.search(r" [1-9]\d* ok", line))
        children = processes.descendants(process.pid)
        process.send_signal(signal.SIGINT)
        out = process.finish().stdout
        until(lambda: all(map(processes.has_ended, children)), "the end of every process")
    assert "load stopped" in out
    assert "holds: no invariant broke" in out
    assert out.splitlines()[-1] == "kvpoll up two-pairs --profile reference --minutes 5 --seed 0"


@pytest.mark.slow
def test_on_a_terminal_a_killed_rank_restarts_and_a_second_ctrl_c_ends_every_process(
    terminal: Terminal,
) -> None:
    """D0 stays paused. That must not delay D1's restart, and it keeps the cluster from draining."""
    command = up("--stop", "decode0", "--at", "2", "--for", "500", "--minutes", "5")
    with processes.Process(command, terminal=terminal.writer, forked=True) as process:
        terminal.writer.close()

        # A rank's row begins with its name, pid, epoch and state.
        row = terminal.wait_for(r"D1 +(?P<pid>\d+) +0 +up ")
        terminal.wait_for(r"[1-9]\d* ok")
        os.kill(int(row["pid"]), signal.SIGKILL)
        terminal.wait_for(r"D1 +\d+ +1 +up ")

        children = processes.descendants(process.pid)
        process.send_signal(signal.SIGINT)
        terminal.wait_for("load stopped")

        children += processes.descendants(process.pid)
        process.send_signal(signal.SIGINT)
        terminal.wait_until_closed()

        done = process.finish(status=None)
        assert done.returncode == 130, terminal.shown[-3000:]
        assert done.stderr == ""
        assert "D1 ended with status -9" in terminal.shown
        assert "interrupted after" in terminal.shown
        until(lambda: all(map(processes.has_ended, children)), "the end of every process")


@pytest.mark.slow
def test_a_race_is_reproduced_for_real_beside_its_simulation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """sglang#27028: later pipeline stages keep aborted requests for ever, in real processes too.

    A stage leaks only if an abort reaches it after the ring has. The abort is at most 0.25 s late,
    so at a higher speed, threads that are late by 0.1 s often hide the race.
    """
    profile = "before-sglang-27028"
    words = ["reproduce", "sglang-26912", "--profile", profile, "--real", "--speed", "1"]
    main([*words, "--verbose"])  # On a busy machine, more may break than the file expects.
    out = capsys.readouterr().out.splitlines()
    assert out[0].split()[:6] == ["race", "profile", "simulated", "verdict", "invariants", "first"]
    assert out[1].split()[:8] == ["sglang#26912", profile, "O1", "R1", "S7", "breaks", "O1", "R1"]
    assert out[-1] == f"kvpoll reproduce sglang-26912 --profile {profile} --real --speed 1 --seed 0"


def test_up_serves_metrics_and_draws_its_table(tmp_path: Path) -> None:
    picture = tmp_path / "up.svg"
    line = "up --minutes 0.1 --kill decode0 --at 1 --for 3 --metrics 0 --json"
    with processes.Process(processes.kvpoll(*line.split(), "--picture", picture)) as up:
        until(lambda: "\n" in up.stderr, up.describe)
        url = up.stderr.splitlines()[0].split()[-1]

        def metrics_with_queues():
            text = (
                urllib.request.build_opener(urllib.request.ProxyHandler({}))
                .open(url)
                .read()
                .decode()
            )
            return text if "sglang:num_decode_transfer_queue_reqs" in text else None

        metrics = until(metrics_with_queues, up.describe, limit_s=120)
        printed = json.loads(up.finish(status=None, limit_s=300).stdout)
    assert 'kvpoll_process_up{node="D0' in metrics and "down" in picture.read_text()
    assert printed["verdict"] == "holds"
