"""Many seeds: in several processes, into a store that outlives Ctrl-C, summed by what broke, why,
and with which faults.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import re
import shlex
import shutil
import signal
import threading
import weakref
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support import processes

from kvpoll.cli import main
from kvpoll.commands.seeds import summary
from kvpoll.sim.campaigns.plan import Plan, Prepared, prepare, simulator_digest
from kvpoll.sim.campaigns.swarm import draw_swarm

HOUSE = Path(__file__).resolve().parents[4]
SMALL = """\
title = "a small cluster"
[workload]
kind = "poisson"
rate_per_s = 4
input_tokens = 4000
output_tokens = 16
[timing]
hostile_s = 4
"""
STORED = ("run", "small.toml", "--store", "new/seeds.jsonl")
WALL = ("wall_s", "events_per_s", "simulated_per_real")


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FORCE_COLOR", raising=False)
    Path("small.toml").write_text(SMALL)


@pytest.fixture
def tell(capsys: pytest.CaptureFixture[str]) -> Any:
    """Runs a command; returns its exit status, the lines it printed, and what it complained of."""

    def told(*words: str) -> tuple[int, list[str], str]:
        status = main(words)
        out, err = capsys.readouterr()
        return status, out.splitlines(), err

    return told


def stored(path: str = "new/seeds.jsonl") -> list[dict[str, Any]]:
    return [json.loads(line) for line in Path(path).read_text().splitlines()[1:]]


def without_wall(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if name not in WALL}


def test_each_seed_has_a_line_and_is_run_once(tell: Any) -> None:
    status, lines, err = tell(*STORED, "--seeds", "3", "--jobs", "2", "--verbose")
    assert (status, err) == (0, "")
    assert sorted(line.split()[:3] for line in lines[:3]) == [
        ["seed", str(seed), "holds"] for seed in range(3)
    ]
    line = "kvpoll run small.toml --profile reference --seed 0 --seeds 3 --store new/seeds.jsonl"
    assert lines[-3:] == ["every invariant holds in 3 of 3 seeds", "to repeat:", line]
    before = stored()

    with Path("new/seeds.jsonl").open("a") as file:
        file.write('{"seed": 3, "verd')  # as a crash in the middle of a line would leave it
    status, lines, _ = tell(*STORED, "--seed", "1", "--seeds", "4")
    assert lines[0] == "2 seeds already in new/seeds.jsonl"
    assert stored()[:3] == before and {record["seed"] for record in stored()[3:]} == {3, 4}


def test_what_is_kept_of_a_seed_is_what_its_line_prints(tell: Any) -> None:
    tell(
        "run",
        "small.toml",
        "--profile",
        "sglang-0.5.23",
        "--swarm",
        "--seed",
        "5",
        "--seeds",
        "3",
        "--store",
        "s",
    )
    assert len(stored("s")) == 3
    for record in stored("s"):
        _, [line], _ = tell(*shlex.split(record["repeat"])[1:], "--json")
        assert without_wall(json.loads(line)) == without_wall(record)


def test_what_breaks_is_told_with_its_draw_and_summed(tell: Any) -> None:
    words = (
        "run",
        "--minutes",
        "0.2",
        "--swarm",
        "--profile",
        "sglang-0.5.23",
        "--seeds",
        "4",
        "--store",
        "s",
    )
    status, lines, _ = tell(*words)
    _, [line], _ = tell(*words, "--json")
    found = json.loads(line)
    runs = found["runs"]
    broken = [{each["invariant"]: each["times"] for each in run["violations"]} for run in runs]
    assert status == 1 and found["broken"] == sum(map(bool, broken)) >= 2
    for entry in found["by_invariant"]:
        having = [seed for seed, each in enumerate(broken) if entry["invariant"] in each]
        assert entry["seeds"] == len(having) and entry["repeat"] in [
            runs[seed]["repeat"] for seed in having
        ]
        assert entry["times"] == sum(broken[seed][entry["invariant"]] for seed in having)
    first = next(run for run in runs if run["violations"])
    assert f"  {draw_swarm(first['seed'], prepare(Plan()).scenario).line}".partition(":")[
        0
    ] in "\n".join(lines)
    assert f"  {first['repeat']}" in lines and lines[-1] == first["repeat"]


def run_of(seed: int, drawn: dict[str, bool], broken: tuple[str, ...] = ()) -> dict[str, Any]:
    return {
        "seed": seed,
        "verdict": "breaks" if broken else "holds",
        "failed_by_first_cause": {"left": seed},
        "violations": [{"invariant": name, "times": 2} for name in broken],
        "requests": 9,
        "succeeded": 9 - seed,
        "faults": [{"kind": kind, "fired": fired} for kind, fired in drawn.items()],
        "events": 10,
        "simulated_s": 1.0,
        "ttft_s": {"p50": seed / 10, "p99": 1.0},
        "wall_s": 0.5,
        "repeat": f"line {seed}",
    }


def test_a_kind_of_fault_is_judged_by_the_seeds_with_and_without_it() -> None:
    both, one = {"partition": True, "slow_link": False}, {"slow_link": False}
    found = summary(
        [run_of(1, both, ("S2", "L1")), run_of(2, one, ("L1",)), run_of(0, {"partition": True})]
    )
    assert found["by_fault"] == [
        {"kind": "partition", "drawn": 2, "fired": 2, "broken_with": 1, "broken_without": 1},
        {"kind": "slow_link", "drawn": 2, "fired": 0, "broken_with": 2, "broken_without": 0},
    ]
    assert found["by_invariant"][0] == {
        "invariant": "L1",
        "seeds": 2,
        "first_in": 1,
        "times": 4,
        "repeat": "line 1",
    }
    assert found["by_first_cause"] == [{"cause": "left", "requests": 3, "seeds": 3}]


def test_ctrl_c_keeps_what_is_done_and_the_same_command_goes_on() -> None:
    words = processes.kvpoll(
        "run", "-v", "--minutes", "0.05", "--store", "s.jsonl", "--jobs", "2", "--seeds"
    )
    with processes.Process([*words, "300"], forked=True) as process:
        seen = [process.read_line() for _ in range(3)]
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does: to the workers too
        ended = process.finish(status=130)
    out = ended.stdout
    # In three simulated seconds, some faults meet no request. Which depends on the seeds that ran.
    at_most_that_warning = re.compile(
        r"(kvpoll: warning: drawn faults that never fired in any seed: .*\n)?"
    )
    assert at_most_that_warning.fullmatch(ended.stderr)
    done = stored("s.jsonl")
    assert 3 <= len(done) < 300
    told = {
        " ".join(line.split()[:2])
        for line in [*seen, *out.splitlines()]
        if line.startswith("seed ")
    }
    untold = {f"seed {record['seed']}" for record in done} ^ told
    assert len(untold) <= 1, "the signal may come between storing a seed and telling of it"
    line = "kvpoll run main --profile reference --minutes 0.05 --seed 0 --seeds 300 --store s.jsonl"
    assert out.splitlines()[-2:] == [
        f"interrupted after {len(done)} of 300 seeds; to resume:",
        line,
    ]

    wanted = max(record["seed"] for record in done) + 2
    again = processes.run([*words, wanted], forked=True)
    assert again.returncode == 0
    assert at_most_that_warning.fullmatch(again.stderr)
    assert stored("s.jsonl")[: len(done)] == done
    assert sorted(record["seed"] for record in stored("s.jsonl")) == [*range(wanted)]


def test_without_a_store_an_interrupt_says_that_the_next_call_starts_anew(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(self: Prepared, seed: int, **more: Any) -> Any:
        if seed == 2:
            os.kill(os.getppid(), signal.SIGINT)
        return whole(self, seed, **more)

    whole = Prepared.run
    monkeypatch.setattr(Prepared, "run", interrupted)
    status, lines, _ = tell("run", "small.toml", "--seeds", "99", "--jobs", "1", "--verbose")
    assert status == 130 and lines[0].startswith("seed 0 ")
    assert lines[-2].endswith(
        "of 99 seeds; to start again (add --store FILE to be able to resume):"
    )


def test_an_interrupt_inside_the_process_pool_ends_with_130(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def submit(self: ProcessPoolExecutor, function: Any, seed: int) -> Any:
        with threading.Condition(
            lock := threading.Lock()
        ):  # as in Condition.wait, which releases its lock for a moment
            lock.release()
            if seed == 2:
                signal.raise_signal(signal.SIGINT)
            lock.acquire()
        return whole(self, function, seed)

    whole = ProcessPoolExecutor.submit
    monkeypatch.setattr(ProcessPoolExecutor, "submit", submit)
    status, lines, _ = tell("run", "small.toml", "--seeds", "99", "--jobs", "1")
    assert status == 130 and lines[-2].startswith("interrupted after ")
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_seed_that_crashes_the_simulator_is_told_and_tried_again(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(self: Prepared, seed: int, **more: Any) -> Any:
        if seed == 1:
            raise KeyError("two\nlines")
        return whole(self, seed, **more)

    whole = Prepared.run
    with monkeypatch.context() as patch:
        patch.setattr(Prepared, "run", broken)
        status, lines, _ = tell(*STORED, "--seeds", "3")
    assert status == 3 and "seed 1      crashed  KeyError: 'two\\nlines'" in lines
    assert lines[-3:] == [
        "every invariant holds in 2 of 3 seeds",
        "to repeat the first failing seed:",
        "kvpoll run small.toml --profile reference --seed 1",
    ]
    status, lines, _ = tell(*STORED, "--seeds", "3")
    assert (status, lines[0]) == (0, "2 seeds already in new/seeds.jsonl")


def test_a_process_that_is_killed_is_told_in_one_line(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        Prepared, "run", lambda self, seed, **more: os.kill(os.getpid(), signal.SIGKILL)
    )
    status, lines, err = tell("run", "small.toml", "--seeds", "4")
    cause = "a process was killed from outside (out of memory?)"
    assert (status, lines, err) == (
        2,
        [],
        f"kvpoll: {cause}: use fewer --jobs; what is in the --store is kept\n",
    )


def test_workers_do_not_finalize_the_callers_garbage(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A closed Ray connection is such garbage, and its destructor crashes in a forked process."""

    def garbage() -> None: ...

    def collecting(self: Prepared, seed: int, **more: Any) -> Any:
        assert gc.isenabled()
        gc.collect()
        return whole(self, seed, **more)

    whole, caller = Prepared.run, os.getpid()
    monkeypatch.setattr(Prepared, "run", collecting)
    garbage.cycle = garbage
    finalizer = weakref.finalize(garbage, lambda: os.getpid() == caller or os._exit(1))
    thresholds = gc.get_threshold()
    gc.set_threshold(0)  # only the workers collect
    del garbage
    try:
        status, _, err = tell("run", "small.toml", "--seeds", "2")
    finally:
        gc.set_threshold(*thresholds)
    assert (status, err) == (0, "") and finalizer.alive and gc.isenabled()


def test_a_campaign_ends_only_its_own_processes(tell: Any) -> None:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as other:
        pid = other.submit(os.getpid).result()
        assert tell("run", "small.toml", "--seeds", "2")[0] == 0
        assert other.submit(os.getpid).result() == pid


def test_seeds_of_another_run_are_refused_and_left_alone(tell: Any) -> None:
    tell(*STORED, "--seeds", "1")
    before = Path("new/seeds.jsonl").read_bytes()
    refused = [
        (("--faults", "none"), "faults"),
        (("--minutes", "1", "--profile", "sglang-0.5.23"), "spec, profile, hostile_s"),
    ]
    for words, cause in refused:
        status, lines, err = tell(*STORED, "--seeds", "2", *words)
        told = f"it holds seeds with another {cause}; choose another --store"
        assert (status, lines, err) == (2, [], f"kvpoll: new/seeds.jsonl:1: {told}\n")
    Path("other.toml").write_text(SMALL)
    assert "with another scenario;" in tell("run", "other.toml", *STORED[2:], "--seeds", "2")[2]
    assert Path("new/seeds.jsonl").read_bytes() == before


@pytest.mark.parametrize("text", ["hello", "hello\n", "[1]\n", '{"seed": 1}\n'])
def test_a_file_that_is_no_store_is_refused_and_left_alone(tell: Any, text: str) -> None:
    Path("notes").write_text(text)
    status, _, err = tell("run", "small.toml", "--seeds", "1", "--store", "notes")
    assert (status, err) == (
        2,
        "kvpoll: notes:1: it was not written by `kvpoll run --seeds`; choose another --store, or use `kvpoll convert` on a SQLite or folder store\n",
    )
    assert Path("notes").read_text() == text


def test_a_damaged_line_of_a_store_is_named_and_left_alone(tell: Any) -> None:
    """The first line was blamed, and the whole store was to be deleted."""
    tell(*STORED, "--seeds", "2")
    store = Path("new/seeds.jsonl")
    store.write_bytes(
        damaged := store.read_bytes()
        .replace(b'{"', b"", 3)
        .replace(b"kvpoll_seeds", b'{"kvpoll_seeds', 1)
    )
    status, _, err = tell(*STORED, "--seeds", "2")
    told = "this line is damaged; remove only this line, and its seed is run again"
    assert (status, err, store.read_bytes()) == (2, f"kvpoll: new/seeds.jsonl:2: {told}\n", damaged)


def test_a_full_disk_and_a_device_are_one_line(tell: Any) -> None:
    """/dev/full can be read for ever."""
    status, _, err = tell("run", "small.toml", "--seeds", "1", "--store", "/dev/full")
    assert (status, err) == (
        2,
        "kvpoll: /dev/full: cannot be used as a store: it is not a regular file; choose another --store\n",
    )
    status, _, err = tell("run", "small.toml", "--record", "/dev/full")
    assert (status, err) == (
        2,
        "kvpoll: cannot write: No space left on device; free some disk space and retry\n",
    )


def test_two_commands_cannot_write_into_one_store(tell: Any) -> None:
    import fcntl

    with Path("s.jsonl").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        assert (
            "another kvpoll is writing to it"
            in tell("run", "small.toml", "--seeds", "1", "--store", "s.jsonl")[2]
        )


def test_the_code_of_a_rank_belongs_to_the_simulator(tmp_path: Path) -> None:
    """It did not: results from before a change of statemachine/ranks were summed with those from
    after it.
    """
    for room in ("spec", "statemachine", "sim"):
        shutil.copytree(HOUSE / room, tmp_path / "house" / room)
    before = simulator_digest(tmp_path / "house")
    with next((tmp_path / "house" / "statemachine" / "ranks").glob("*.py")).open("a") as file:
        file.write("# another rank\n")
    assert simulator_digest(tmp_path / "house") != before == simulator_digest()
