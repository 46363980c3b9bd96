"""`kvpoll up` and `kvpoll run --real` as a user runs them: real processes, really killed; nothing
is left of them.
"""

from __future__ import annotations

import json
import os
import pty
import re
import signal
from pathlib import Path

import pytest
from support import processes
from support.waiting import until

pytest.importorskip("aiohttp")
pytest.importorskip("zmq")

from kvpoll.cli import main


def up(*words: str) -> list[str]:
    return processes.kvpoll("up", *words)


@pytest.mark.slow
def test_decode0_is_killed_and_the_cluster_keeps_its_word(tmp_path: Path) -> None:
    trace = tmp_path / "up.jsonl"
    deeds = (
        "--kill",
        "decode0",
        "--at",
        "1",
        "--for",
        "1",
        "--stop",
        "prefill1",
        "--at",
        "1",
        "--for",
        "1",
    )
    told = json.loads(
        processes.run(
            up(*deeds, "--minutes", "0.1", "--record", str(trace), "--json"), forked=True
        ).stdout
    )
    assert told["verdict"] == "holds" and [fault["fired"] for fault in told["faults"]] == [
        True,
        True,
    ]
    assert told["succeeded"] + sum(told["failed_by_first_cause"].values()) == told["requests"]
    assert told["failed_by_first_cause"] and told["succeeded"] >= 5
    assert main(["validate", str(trace)]) == 0


@pytest.mark.slow
def test_ctrl_c_ends_the_load_and_the_verdict_still_comes() -> None:
    with processes.Process(up("--minutes", "5"), forked=True) as process:
        process.read_until(lambda line: re.search(r" [1-9]\d* ok", line))
        below = processes.descendants(process.pid)
        process.send_signal(signal.SIGINT)
        out = process.finish().stdout
        until(lambda: all(map(processes.has_ended, below)), "the end of every process")
    assert "load stopped" in out and "holds: no invariant broke" in out
    assert out.splitlines()[-1] == "kvpoll up two-pairs --profile reference --minutes 5 --seed 0"


@pytest.mark.slow
def test_on_a_terminal_a_pid_can_be_read_and_killed_and_two_ctrl_c_end_everything_at_once() -> None:
    """What was killed by hand comes back, though another rank stands still."""
    ours, theirs = pty.openpty()
    shown = ""
    deed = ("--stop", "decode0", "--at", "2", "--for", "500", "--minutes", "5")
    with os.fdopen(theirs, "wb") as terminal:
        process = processes.Process(up(*deed), terminal=terminal, forked=True)
    with process:
        killed, below, signals = False, set[int](), 0
        while True:
            try:
                shown += re.sub(
                    r"\x1b\[[0-9;?]*[A-Za-z]", "", os.read(ours, 65536).decode(errors="replace")
                )
            except OSError:  # the terminal's other side is closed: the command is over
                break
            row = re.search(r"D1 +(\d+) +0 +up ", shown)
            if row is not None and not killed and re.search(r"[1-9]\d* ok", shown):
                os.kill(int(row[1]), signal.SIGKILL)
                killed = True
            if signals < bool(re.search(r"D1 +\d+ +1 +up ", shown)) + ("load stopped" in shown):
                signals += 1
                below.update(processes.descendants(process.pid))
                process.send_signal(signal.SIGINT)
        os.close(ours)
        done = process.finish(status=None)
        assert killed and done.returncode == 130 and done.stderr == "", shown[-3000:]
        assert "D1 ended with status -9" in shown and "interrupted after" in shown
        until(lambda: all(map(processes.has_ended, below)), "the end of every process")


@pytest.mark.slow
def test_a_race_is_reproduced_for_real_beside_its_simulation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """sglang#27028: later pipeline stages kept aborted requests for ever; so do real processes
    under those rules.

    A stage leaks only if an abort reaches it after the ring has. The abort is at most 0.25 s late,
    so at a higher speed, threads that are late by 0.1 s often hide the race.
    """
    profile = "before-sglang-27028"
    words = ["reproduce", "sglang-26912", "--profile", profile, "--real", "--speed", "1"]
    main([*words, "--verbose"])  # more may break on a busy machine than the file says
    out = capsys.readouterr().out.splitlines()
    assert out[0].split()[:6] == ["race", "profile", "simulated", "verdict", "invariants", "first"]
    assert out[1].split()[:8] == ["sglang#26912", profile, "O1", "R1", "S7", "breaks", "O1", "R1"]
    assert out[-1] == f"kvpoll {' '.join(words[:4])} --real --speed 1 --seed 0"
