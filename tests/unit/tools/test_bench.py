"""The benchmarks measure what they say: the same lives, whole handshakes, verified bytes. Speed is
never asserted.
"""

from __future__ import annotations

import json
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from support import processes
from support.equal_cores import require_all_cores
from tools.bench import bench, environments, results
from tools.bench.checking import simulation, steps
from tools.bench.end_to_end import serving
from tools.bench.handshakes import part as handshakes
from tools.bench.long_prompts import part as long_prompts
from tools.bench.long_prompts.case import Case
from tools.bench.peers import part as peers
from tools.bench.rounds import Rounds
from tools.bench.rows import Row
from tools.bench.scheduler import figures
from tools.bench.scheduler.part import figure_row
from tools.bench.servers.records import ServingRun
from tools.bench.transfers import part as transfers
from tools.bench.transfers.workload import Workload, allocate
from transitions import MachineError

from kvpoll.cli import main
from kvpoll.sim.inputs.scenario import Timing
from kvpoll.spec.vocabulary import Fact
from kvpoll.statemachine import IllegalFact


def test_both_senders_live_the_same_life_and_refuse_an_event_out_of_turn() -> None:
    """An event out of turn raises and moves nothing, or it would be no peer of a checked step."""
    ours, theirs = steps.KvpollSenders(), steps.TransitionsSenders()
    lives = []
    for subject, count in ((ours, 9), (theirs, 8)):
        rooms = [subject.advance(subject.new_room(0), events) for events in range(count + 1)]
        lives.append([room.local.poll if subject is ours else room.state for room in rooms])
    del lives[0][4]  # PagesReserved, which only a sender with a lease hears
    assert lives[0] == lives[1]
    assert lives[1][0] == "Absent" and lives[1][-1] == "Retired" and len(set(lives[1])) == 6
    room = ours.new_room(0)
    with pytest.raises(IllegalFact):
        ours.machine.step_room(room, Fact("WritePosted", room.incarnation, True))
    with pytest.raises(MachineError):
        theirs.new_room(0).complete()


def test_a_room_takes_at_most_200_bytes_and_a_step_without_change_keeps_nothing() -> None:
    subject = steps.KvpollSenders()
    subject.room_count = 2_000
    assert 100 < steps.bytes_per_room(subject) <= 200
    room = subject.advance(subject.new_room(0), 2)
    assert subject.advance(room, 0) is room
    after, actions = subject.machine.step_room(
        room, Fact("DestinationRegistered", room.incarnation, (0, 1))
    )
    assert after is room and actions == ()


def test_the_lone_pair_serves_its_load_and_an_idle_one_schedules_nothing() -> None:
    """An overloaded cluster would be cheap to simulate. An idle one costs the same however long it
    idles.
    """
    job = simulation.lone_pair(None, 60.0)
    assert job.traffic_cpu_s(is_checked=True) > 0.0
    (outcome,) = job.outcomes
    assert outcome.succeeded == outcome.requests > 50
    assert outcome.holds
    assert idle_events(60.0) == idle_events(36_000.0) < 100


def idle_events(idle_s: float) -> int:
    """Events that SimPy schedules while 1P1D is up for so long and nobody asks anything of it."""
    run = simulation.lone_pair(None, idle_s).make_run()
    scenario = replace(
        run.scenario, timing=Timing(hostile_s=idle_s, grace_s=0.0, probes=0, quiet_s=0.0)
    )
    return replace(run, scenario=scenario, arrivals=[])().events


@pytest.mark.parametrize("kind", ["memcpy", "shm", "tcp"])
def test_bytes_are_moved_and_verified(kind: str) -> None:
    assert transfers.gb_per_s(kind, "4 KiB") > 0.0


def test_a_page_in_the_wrong_place_is_seen() -> None:
    workload = Workload("4 KiB")
    pool = allocate(workload.pool_bytes)
    words = workload.words(pool)
    words[workload.target_pages] = (workload.source_pages + 1)[:, None]
    assert workload.has_arrived(pool)
    words[workload.target_pages[0], 3] += 1
    assert not workload.has_arrived(pool)


def test_a_kind_that_is_not_here_says_why(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "ROOT", tmp_path)
    environments.SGLANG.python.parent.mkdir(parents=True)
    environments.SGLANG.python.symlink_to("/bin/false")
    with pytest.raises(transfers.Unavailable, match="without a word"):
        transfers.gb_per_s("nixl", "4 KiB")


@pytest.mark.slow
def test_the_command_measures_handshakes_and_keeps_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Two processes, 20 requests, every one complete; then the file and the page have the new
    figures, and the others.
    """
    monkeypatch.setattr(handshakes, "REQUESTS_BY_WINDOW", {4: 20, 1: 5})
    monkeypatch.setattr(environments, "ROOT", tmp_path)
    for name in ("STORE", "TABLES", "PAGE"):
        copy = tmp_path / getattr(results, name).name
        copy.write_text(getattr(results, name).read_text())
        monkeypatch.setattr(results, name, copy)
    before = json.loads(results.STORE.read_text())
    assert main(["bench", "handshakes", "--rounds", "1", "--save"]) == 0
    said, kept = capsys.readouterr().out, json.loads(results.STORE.read_text())
    assert "handshakes of kvpoll, 4 at once" in said and "`make engines` installs SGLang" in said
    assert kept["steps"] == before["steps"] and kept["handshakes"] != before["handshakes"]
    assert "| kvpoll beside SGLang, 4 at once | open | " in results.TABLES.read_text()


@pytest.mark.slow
def test_a_hand_over_costs_what_its_threads_cost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "REQUESTS_BY_WINDOW", {1: 20})
    rows = list(handshakes.costs(Rounds(1)))
    for transport in ("shm", "tcp"):
        first = next(
            place
            for place, row in enumerate(rows)
            if row.what == f"1.4 MB over {transport}, processor time"
        )
        parts = [row for row in rows[first + 2 : first + 7] if row.what.startswith("of it ")]
        assert {"of it prefill, the protocol", "of it decode, the protocol"} <= {
            row.what for row in parts
        }
        whole, wakes = (row.value or 0 for row in rows[first : first + 2])
        assert whole / 2 < sum(row.value or 0 for row in parts) <= whole * 1.01 and wakes >= 2


@pytest.mark.slow
def test_a_decode_endpoint_is_weighed_with_each_number_of_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Three prefill ranks in two engines, and a request with each of them before anything is
    measured.
    """
    monkeypatch.setattr(peers, "PEER_COUNTS", (1, 3))
    monkeypatch.setattr(peers, "REQUESTS_PER_ROUND", 6)
    rows = list(peers.peers(Rounds(1)))
    assert [row.what for row in rows[::2]] == [
        f"memory of a decode endpoint with {each}" for each in ("1 peer", "3 peers")
    ]
    assert all(row.value and row.value > 20 for row in rows[::2]) and all(
        row.value for row in rows[1::2]
    )


def test_a_part_that_runs_once_reports_one_round(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(bench.PARTS, "long-prompts", lambda rounds: [])
    assert main(["bench", "long-prompts", "--rounds", "3", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["long-prompts"]["rounds"] == 1


@pytest.mark.parametrize("part", ["engines", "busy-prefill", "serving", "first-token"])
def test_vllm_without_nixl_is_not_started(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / ".venv-vllm/bin").mkdir(parents=True)
    (tmp_path / ".venv-vllm/bin/python").touch()
    monkeypatch.setattr(environments, "ROOT", tmp_path)
    row = next(bench.PARTS[part](Rounds()))
    assert row.value is None and row.note.endswith("make .venv-vllm/nixl/.unpacked")


def test_serving_compares_the_runs_of_each_round_and_wants_less_time_and_more_throughput() -> None:
    ours = [ServingRun(value, value, value, value, (), ()) for value in (11, 20, 60)]
    theirs = [ServingRun(value, value, value, value, (), ()) for value in (10, 40, 50)]
    first, _, throughput = (row.cells[1:] for row in serving.median_rows("", ours, theirs))
    note = "0.50x to 1.20x; kvpoll 20 ms (11 to 60), built-in 40 ms (10 to 50)"
    assert (
        first == ["1.1x the time", "at most 1x: NOT reached", note]
        and throughput[1] == "at least 1x: reached"
    )


@pytest.mark.parametrize(
    ("count", "expected"), [(49, ("p90", None)), (50, ("p90", 2)), (500, ("p99", 2))]
)
def test_a_percentile_needs_ten_samples_above_it(count, expected):
    ours = [ServingRun(0, 0, 0, 0, ttft_ms=range(0, 2 * count, 2), itl_ms=())] * 2
    theirs = [ServingRun(0, 0, 0, 0, ttft_ms=range(count), itl_ms=())] * 2
    row = next(serving.tail_rows("vLLM", ours, theirs))
    assert (row.what.split()[1], row.value) == expected


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="one core cannot be shared unequally")
def test_a_server_that_is_pinned_to_one_core_is_refused():
    with processes.Process(["sleep", "60"]) as process:
        server = SimpleNamespace(name="prefill", pid=process.pid)
        require_all_cores([server])
        os.sched_setaffinity(process.pid, [max(os.sched_getaffinity(0))])
        with pytest.raises(RuntimeError, match=f"not fair: thread {process.pid} of prefill"):
            require_all_cores([server])


def test_a_scheduler_figure_adds_both_sides_and_names_each() -> None:
    def costs(value: float) -> figures.Costs:
        return figures.Costs(gil_ms=value, steps=value, control_bytes=value)

    comparison = figures.Comparison(
        built_in=figures.Sides(costs(1), costs(2)), kvpoll=figures.Sides(costs(6), costs(3))
    )
    shown = (figures.GIL_TIME, figures.STEPS, figures.BYTES)
    rows = [figure_row("", figure, None, [comparison]) for figure in shown]
    assert [row.cells[1] for row in rows] == ["3x the time", "3", "9 bytes"]
    assert rows[0].note == "prefill 6, decode 3 ms; built-in 1 and 2 ms"


def test_the_gil_share_is_that_of_the_busier_side() -> None:
    def sides(*percents: float) -> figures.Sides:
        return figures.Sides(*(figures.Costs(gil_percent=each) for each in percents))

    comparison = figures.Comparison(built_in=sides(1, 2), kvpoll=sides(6, 3))
    row = figure_row("", figures.GIL_SHARE, None, [comparison])
    assert row.measured == "6%"
    assert row.note == "prefill 6, decode 3%; built-in 1 and 2%"


def test_the_page_shows_the_committed_figures() -> None:
    for page, generated in results.pages(results.load(), bench.PARTS).items():
        assert generated == page.read_text(), "write it with `kvpoll bench PART --save`"
    assert "| open |" not in results.PAGE.read_text()


def test_a_ratio_has_two_digits_unless_they_would_hide_a_small_loss() -> None:
    shown = [Row("a", value, "x the time").measured for value in (0.497, 1.04, 4.61)]
    assert shown == ["0.5x the time", "1.04x the time", "4.6x the time"]
    assert Row("a", 4.61, " ms").measured == "4.61 ms"


def test_a_row_says_whether_its_bar_is_reached() -> None:
    rows = [Row("a", value, "x", 1.5).cells[1:3] for value in (1.2, 1234.5, None)]
    assert rows == [
        ["1.2x", "at least 1.5x: NOT reached"],
        ["1,234x", "at least 1.5x: reached"],
        ["open", "at least 1.5x: open"],
    ]
    ticks = iter(range(6))
    assert Rounds(3).medians({"a": lambda: next(ticks), "b": lambda: next(ticks)}) == {
        "a": 2,
        "b": 3,
    }


def test_bad_input_is_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["bench", "stepz"]) == 2
    assert "there is no part 'stepz' (did you mean 'steps'?)" in capsys.readouterr().err
    monkeypatch.setattr("kvpoll.commands.bench.HOME", Path("/nowhere"))
    assert main(["bench"]) == 2
    assert (
        capsys.readouterr().err
        == "kvpoll: the benchmarks are not installed with kvpoll; run `make bench` in a checkout\n"
    )


@pytest.mark.slow
def test_a_long_prompt_is_measured_only_if_every_byte_is_right() -> None:
    case = Case(tokens=256, page_tokens=16, decode_ranks=2, layers=3)
    assert long_prompts.cost_of("kvpoll", case).seconds > 0
    assert not case.has_arrived(case.memories("decode")[0], decode_rank=0)
