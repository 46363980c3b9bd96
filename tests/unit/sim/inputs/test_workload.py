"""Arrivals: the recorded hour is read, the fitted one resembles it, and a seed says everything."""

from __future__ import annotations

import json
import random
from pathlib import Path
from statistics import fmean

import pytest

from kvpoll.reports.drawing import workload_fit
from kvpoll.sim.inputs import workload
from kvpoll.sim.inputs.workload import Arrival, Lengths, Table

PROJECT = Path(__file__).resolve().parents[4]
TRACE = Path(__file__).with_name("mooncake_conversation.csv.gz")
"""The times and lengths of FAST25-release/traces/conversation_trace.jsonl in kvcache-ai/Mooncake
(Apache-2.0).
"""


def row(timestamp: int = 0, **changes: int) -> str:
    """One line of a Mooncake trace."""
    return json.dumps({"timestamp": timestamp, "input_length": 600, "output_length": 5, **changes})


# ---------------------------------------------------------------------------------- random arrivals


def test_poisson_keeps_rate_order_and_end() -> None:
    arrivals = workload.poisson(random.Random(1), 5.0, 2000.0, workload.fixed(700, 30))
    times = [arrival.t for arrival in arrivals]
    assert times == sorted(times)
    assert 0.0 < times[0] < times[-1] < 2000.0
    assert len(arrivals) == pytest.approx(10_000, abs=400)  # four standard deviations
    assert {arrival[1:3] for arrival in arrivals} == {(700, 30)}


def test_a_table_interpolates_logarithms_and_keeps_point_masses() -> None:
    table = Table((0.0, 0.25, 0.5, 1.0), (3, 3, 10, 1000))
    assert [table.at(u) for u in (0.0, 0.2, 0.25, 0.5, 0.75)] == [3, 3, 3, 10, 100]
    assert table.at(0.999999) == 1000


def lognormal(median_tokens: float, sigma: float = 1.0) -> workload.Draw:
    return lambda rng: min(max(round(median_tokens * rng.lognormvariate(0.0, sigma)), 1), 9000)


def make(name: str, seed: int, duration_s: float) -> list[Arrival]:
    rng, many = random.Random(seed), Lengths(lognormal(900.0), lambda rng: 3)
    if name == "poisson":
        return workload.poisson(rng, 3.0, duration_s, many)
    return workload.synthetic(rng, duration_s)


@pytest.mark.parametrize("name", ["poisson", "synthetic"])
def test_a_seed_says_everything_and_a_longer_run_begins_with_the_shorter(name: str) -> None:
    long = make(name, 7, 300.0)
    assert make(name, 7, 300.0) == long
    assert make(name, 8, 300.0) != long
    short = make(name, 7, 100.0)
    assert 0 < len(short) < len(long)
    assert long[: len(short)] == short
    assert long[len(short)].t >= 100.0


# --------------------------------------------------------------------------------- the fitted model

MODEL = """# a small model
[arrivals]
start_rate_per_s = 2.0
end_rate_per_s = 4  # comment
ramp_s = 100.0
level_s = 10.0
level_cv = 0.0

[input_tokens]
probabilities = [0.0, 1.0]
tokens = [
    10,
    10,
]

[output_tokens]
probabilities = [0, 0.5, 1]
tokens = [1, 2, 3]
"""


def test_a_model_file_says_what_it_reads_like(tmp_path: Path) -> None:
    path = tmp_path / "model.toml"
    path.write_text(MODEL)
    lengths = Lengths(Table((0.0, 1.0), (10, 10)), Table((0.0, 0.5, 1.0), (1, 2, 3)))
    model = workload.Model(2.0, 4.0, 100.0, 10.0, 0.0, lengths)
    assert workload.read_model(path) == model
    assert [model.mean_rate_per_s(t) for t in (0.0, 50.0, 100.0, 900.0)] == [2.0, 3.0, 4.0, 4.0]


def test_without_levels_the_rate_follows_the_line(tmp_path: Path) -> None:
    path = tmp_path / "model.toml"
    path.write_text(MODEL.replace("ramp_s = 100.0", "ramp_s = 4000.0"))
    arrivals = workload.from_model(random.Random(5), workload.read_model(path), 6000.0)
    thousands = [sum(arrival.t // 1000 == number for arrival in arrivals) for number in range(6)]
    assert thousands == pytest.approx([2250, 2750, 3250, 3750, 4000, 4000], rel=0.07)


@pytest.mark.parametrize("column", ["input", "output"])
def test_synthetic_quantiles_are_those_of_its_file(column: str) -> None:
    model = workload.read_model(workload.WORKLOADS / "conversation.toml")
    table = getattr(model.lengths, column)
    arrivals = workload.synthetic(random.Random(1), 3540.0)
    tokens = [getattr(arrival, f"{column}_tokens") for arrival in arrivals]
    assert table.tokens[0] <= min(tokens) <= max(tokens) <= table.tokens[-1]
    for probability, expected in zip(table.probabilities, table.tokens, strict=True):
        at_or_below = sum(drawn <= expected for drawn in tokens) / len(tokens)
        below = sum(drawn < expected for drawn in tokens) / len(tokens)
        assert below - 0.015 <= probability <= at_or_below + 0.015, (probability, expected)


def test_synthetic_load_rises_as_its_file_says() -> None:
    model = workload.read_model(workload.WORKLOADS / "conversation.toml")
    runs = [workload.synthetic(random.Random(seed), 3540.0) for seed in range(8)]
    mean_per_s = (model.start_rate_per_s + model.end_rate_per_s) / 2
    assert fmean(map(len, runs)) == pytest.approx(mean_per_s * 3540, rel=0.015)
    early = fmean(sum(arrival.t < 600 for arrival in run) for run in runs)
    assert early == pytest.approx(600 * model.mean_rate_per_s(300.0), rel=0.05)


# ------------------------------------------------------------------------------------------ the fit


def test_the_fit_finds_the_model_that_made_the_arrivals() -> None:
    lengths = Lengths(lambda rng: 600, lognormal(200.0, 0.8))
    truth = workload.Model(4.0, 8.0, 20_000.0, 30.0, 0.3, lengths)
    found = workload_fit.fit(workload.from_model(random.Random(6), truth, 20_000.0))
    assert found["arrivals"]["start_rate_per_s"] == pytest.approx(4.0, rel=0.08)
    assert found["arrivals"]["end_rate_per_s"] == pytest.approx(8.0, rel=0.08)
    assert found["arrivals"]["level_cv"] == pytest.approx(0.3, rel=0.15)
    assert set(found["input_tokens"]["tokens"]) == {600}
    middle = workload_fit.PROBABILITIES.index(0.5)
    assert found["output_tokens"]["tokens"][middle] == pytest.approx(200, rel=0.03)


def test_a_recorder_that_stamps_every_three_seconds_is_noticed() -> None:
    stamps = [0.0, 0.0, 0.0, 3.0, 3.0, 5.999, 5.999, 5.999, 9.0, 9.0]
    assert workload_fit.tick_s([Arrival(t, 1, 1) for t in stamps]) == 3.0
    assert workload_fit.tick_s([Arrival(t, 1, 1) for t in (0.0, 1.0, 1.5, 1.5)]) == 0.001
    assert workload_fit.recorded([Arrival(t, 1, 1) for t in stamps]).ticks == [
        0,
        0,
        0,
        1,
        1,
        2,
        2,
        2,
        3,
        3,
    ]
    assert workload_fit.drawn([Arrival(t, 1, 1) for t in (0.1, 2.9, 3.1)], 3.0).ticks == [0, 0, 1]


def test_dispersion_about_a_trend_ignores_the_trend() -> None:
    rising = [10, 12, 14, 16, 18, 20]
    assert workload_fit.dispersion(rising) == pytest.approx(14 / 15)
    assert workload_fit.dispersion_about_trend(rising) == pytest.approx(0.0)


def test_ks_distance_is_the_largest_gap_between_distributions() -> None:
    assert workload_fit.ks_distance([1, 2, 3, 4], [4, 3, 2, 1]) == 0.0
    assert workload_fit.ks_distance([1, 1, 2, 2], [2, 2, 2, 2]) == 0.5
    assert workload_fit.ks_distance([1, 2], [3, 4]) == 1.0


def test_a_trace_too_short_to_fit_is_refused(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "trace.jsonl"
    path.write_text("\n".join(row(second * 1000) for second in range(60)))
    assert workload_fit.main([str(path), "--model", str(tmp_path / "model.toml")]) == 2
    assert capsys.readouterr().err == "the trace lasts 59 s; give one of at least 300 s\n"
    assert not (tmp_path / "model.toml").exists()


def test_the_report_writes_a_model_a_figure_and_a_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pytest.importorskip("matplotlib")
    rng = random.Random(9)
    times_ms = sorted(rng.randrange(600_000) for _ in range(600))
    path, model, figure = (
        tmp_path / "trace.jsonl",
        tmp_path / "model.toml",
        tmp_path / "figures" / "fit.png",
    )
    path.write_text("\n".join(row(ms, output_length=rng.randrange(1, 99)) for ms in times_ms))
    assert workload_fit.main([str(path), "--model", str(model), "--figure", str(figure)]) == 0
    assert workload.read_model(model).lengths.input == Table(
        workload_fit.PROBABILITIES, (600,) * 33
    )
    assert figure.read_bytes().startswith(b"\x89PNG")
    table = capsys.readouterr().out
    assert table.startswith("| | requests | requests/s | dispersion 1 s | dispersion 60 s |")
    assert "| input tokens | recorded |" + " 600 |" * 8 in table


# -------------------------------------------------------------------------------- the recorded hour


@pytest.fixture(scope="module")
def hour() -> list[Arrival]:
    return workload.read_mooncake(TRACE)


def test_the_recorded_hour_is_read_whole(hour: list[Arrival]) -> None:
    assert len(hour) == 12_031
    assert (hour[0], hour[-1]) == (Arrival(0.0, 6758, 500), Arrival(3536.999, 20774, 508))
    assert sum(arrival.input_tokens for arrival in hour) == 144_793_823
    first = workload.read_mooncake(TRACE, until_s=60.0)
    assert first == [arrival for arrival in hour if arrival.t < 60.0]


def test_the_committed_model_is_the_fit_to_the_recorded_hour(hour: list[Arrival]) -> None:
    committed = (workload.WORKLOADS / "conversation.toml").read_text()
    assert workload_fit.to_toml(workload_fit.fit(hour), len(hour)) == committed


def test_the_drawn_hour_resembles_the_recorded_one_and_the_page_shows_it(
    hour: list[Arrival],
) -> None:
    real = workload_fit.recorded(hour)
    synthetic = workload_fit.drawn(workload.synthetic(random.Random(1), 3540.0), real.tick_s)
    assert real.tick_s == 3.0
    assert workload_fit.ks_distance(real.input_tokens, synthetic.input_tokens) < 0.015
    assert workload_fit.ks_distance(real.output_tokens, synthetic.output_tokens) < 0.015
    assert workload_fit.ks_distance(real.counts(3.0, 3540.0), synthetic.counts(3.0, 3540.0)) < 0.05
    page = (PROJECT / "reports" / "results" / "workload.md").read_text(encoding="utf-8")
    assert workload_fit.comparison(real, synthetic, 3540.0) in page
