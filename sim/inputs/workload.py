"""Workloads: the arrival times and lengths of the requests that a simulated cluster serves.

A workload is a list of `Arrival` in order of time. It comes from one of three places: a Poisson
process (`poisson`), a model fitted to a recorded hour (`synthetic`), or a recorded workload in a
public format (`WorkloadFile`). All randomness comes from the `random.Random` that the caller
passes, drawn in order of time: the same seed gives the same list, and a longer run of the same seed
begins with the shorter one.

Shared prefixes are not modeled. A trace's ``hash_ids`` are ignored, since the transfer protocol
moves pages whatever they hold.
"""

from __future__ import annotations

import functools
import math
import random
from bisect import bisect_right
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.sim.inputs.workload_formats import DATES, TIME_UNITS
from kvpoll.sim.inputs.workload_reader import Requests, read_requests
from kvpoll.spec.source import BadInput, Source

WORKLOADS: Final = Path(__file__).parents[1] / "workloads"
"""Folder of the fitted models, one ``<name>.toml`` each."""

REQUESTS_MAX: Final = 1_000_000
"""The most requests that one run simulates: about eighty times the recorded hour."""


class Arrival(NamedTuple):
    """One request.

    * t: its arrival, in seconds since the start.
    * input_tokens, output_tokens: the lengths of its prompt and output, both at least 1.
    * room: its bootstrap room, or None to let the router draw one.
    * leaves_at_s: when its client disconnects, if ever.
    """

    t: float
    input_tokens: int
    output_tokens: int
    room: int | None = None
    leaves_at_s: float | None = None


class Turn(Arrival):
    """A request that waits for the answer to an earlier one.

    * after: the index of that request in the workload.
    * pause_s: the time between its answer and this request.
    * t: when this request would arrive if answers took no time.

    The two new attributes are no fields of the tuple, so a turn unpacks like any other arrival.
    """

    after: int
    pause_s: float

    def __repr__(self) -> str:
        return f"{super().__repr__()} after {self.after}"


# -- lengths

Draw = Callable[[random.Random], int]
"""Draws a number of tokens."""


@dataclass(frozen=True)
class Table:
    """A distribution of lengths, given by its quantiles.

    The probabilities rise from 0 to 1. The tokens start above 0, and never fall. Between two
    entries the logarithm of the length is uniform. Equal neighbours make a point mass, which is how
    the fit keeps the many three-token answers of the recorded hour.
    """

    probabilities: tuple[float, ...]
    tokens: tuple[int, ...]

    def at(self, probability: float) -> int:
        """Return the quantile at a probability in [0, 1), in whole tokens."""
        upper = bisect_right(self.probabilities, probability)
        lower = upper - 1
        width = self.probabilities[upper] - self.probabilities[lower]
        share = (probability - self.probabilities[lower]) / width
        ratio = self.tokens[upper] / self.tokens[lower]
        return int(self.tokens[lower] * ratio**share + 0.5)

    def __call__(self, rng: random.Random) -> int:
        return self.at(rng.random())


class Lengths(NamedTuple):
    """The distributions of prompt and output lengths.

    They are drawn independently, since their rank correlation in the recorded hour is only 0.07.
    """

    input: Draw
    output: Draw

    def arrival(self, rng: random.Random, t: float) -> Arrival:
        """Draw the lengths of a request that arrives at ``t``."""
        return Arrival(t, self.input(rng), self.output(rng))


def fixed(input_tokens: int, output_tokens: int) -> Lengths:
    """Return constant lengths. Both must be at least 1."""
    return Lengths(lambda rng: input_tokens, lambda rng: output_tokens)


# -- plain random arrivals


def poisson(
    rng: random.Random, rate_per_s: float, duration_s: float, lengths: Lengths
) -> list[Arrival]:
    """Draw independent arrivals at a constant rate above 0, all before ``duration_s``."""
    _require_limit(
        rate_per_s * duration_s, f"{rate_per_s:g} requests a second for {duration_s:g} s"
    )
    return [lengths.arrival(rng, t) for t in _times(rng, rate_per_s, 0.0, duration_s)]


def bursts(
    rng: random.Random,
    quiet_rate_per_s: float,
    burst_rate_per_s: float,
    burst_s: float,
    period_s: float,
    duration_s: float,
    lengths: Lengths,
) -> list[Arrival]:
    """Draw Poisson arrivals whose rate is higher for the last ``burst_s`` of every period.

    The quiet rate may be 0.
    """
    windows = ((quiet_rate_per_s, period_s - burst_s), (burst_rate_per_s, burst_s))
    periods = duration_s / period_s
    expected = periods * sum(rate_per_s * window_s for rate_per_s, window_s in windows)
    # Even periods without a request take time to go through.
    _require_limit(max(expected, periods), f"bursts every {period_s:g} s for {duration_s:g} s")
    arrivals: list[Arrival] = []
    start_s = 0.0
    while start_s < duration_s:
        for rate_per_s, window_s in windows:
            if rate_per_s:
                end_s = min(start_s + window_s, duration_s)
                arrivals += [
                    lengths.arrival(rng, t) for t in _times(rng, rate_per_s, start_s, end_s)
                ]
            start_s += window_s
    return arrivals


def _require_limit(requests: float, what: str) -> None:
    if requests > REQUESTS_MAX:
        limit = f"a run simulates at most {REQUESTS_MAX:,}; lower the rate or the duration"
        raise BadInput(f"{what} are {requests:,.0f} requests, and {limit}")


def _times(rng: random.Random, rate_per_s: float, start_s: float, end_s: float) -> Iterator[float]:
    """Yield the times of a Poisson process in [start_s, end_s).

    It is lazy, so the caller draws a request's lengths before the next time is drawn. That makes a
    longer run of the same seed begin with the shorter one.
    """
    t = start_s + rng.expovariate(rate_per_s)
    while t < end_s:
        yield t
        t += rng.expovariate(rate_per_s)


# -- the fitted model


class Model(NamedTuple):
    """A model of a recorded hour.

    The mean rate goes in a straight line from ``start_rate_per_s`` to ``end_rate_per_s`` over
    ``ramp_s`` and then stays. Every ``level_s`` seconds it is multiplied by a fresh gamma level of
    mean 1 and coefficient of variation ``level_cv`` (0: plain Poisson), because minutes of the
    trace vary more than a Poisson stream's.
    """

    start_rate_per_s: float
    end_rate_per_s: float
    ramp_s: float
    level_s: float
    level_cv: float
    lengths: Lengths

    def mean_rate_per_s(self, t: float) -> float:
        """Return the mean rate at a time, before the random level is applied."""
        share = min(t / self.ramp_s, 1.0)
        return self.start_rate_per_s + share * (self.end_rate_per_s - self.start_rate_per_s)


def synthetic(rng: random.Random, duration_s: float) -> list[Arrival]:
    """Draw arrivals before ``duration_s`` from the model of the recorded conversations."""
    return from_model(rng, read_model(WORKLOADS / "conversation.toml"), duration_s)


def from_model(rng: random.Random, model: Model, duration_s: float) -> list[Arrival]:
    """Draw arrivals before ``duration_s`` from a model."""
    _require_limit(
        model.mean_rate_per_s(duration_s) * duration_s,
        f"{duration_s:g} s of the synthetic workload",
    )
    arrivals: list[Arrival] = []
    start_s = 0.0
    while start_s < duration_s:
        end_s = start_s + model.level_s
        level = rng.gammavariate(model.level_cv**-2, model.level_cv**2) if model.level_cv else 1.0
        # The mean rate is highest at one end of the window. Times are drawn at that rate, and each
        # is kept with the probability that brings the rate down to the mean at its time.
        highest_per_s = max(model.mean_rate_per_s(start_s), model.mean_rate_per_s(end_s))
        for t in _times(rng, highest_per_s * level, start_s, min(end_s, duration_s)):
            if rng.random() * highest_per_s < model.mean_rate_per_s(t):
                arrivals.append(model.lengths.arrival(rng, t))
        start_s = end_s
    return arrivals


def read_model(path: Path) -> Model:
    """Read the model in a file that ``workload_fit.py`` has written."""
    data = Source(path).data

    def table(name: str) -> Table:
        return Table(tuple(map(float, data[name]["probabilities"])), tuple(data[name]["tokens"]))

    lengths = Lengths(table("input_tokens"), table("output_tokens"))
    return Model(**data["arrivals"], lengths=lengths)


# -- recorded workloads


class Played(NamedTuple):
    """The part of a workload file that a run uses. The field names are keys of ``--json``.

    * rows: the number of rows in the file.
    * from_first_row: time counts from the earliest row, not from 0.
    * without_output: the rows with 0 output tokens, which are played with one.
    * without_prompt: the rows with 0 prompt tokens, which are skipped.
    * unit_note: the rate that an assumed unit of time gives, and how to change the unit.
    * is_unit_doubtful: that rate is implausible.
    * untimed: the turns that wait for an answer.
    * with_history: the rows whose prompt was extended by the earlier turns of their session.
    * columns: the fields that gave the time, the prompt length and the output length.
    * without_request: the rows that hold no request, such as a cancelled one without lengths.
    """

    arrivals: list[Arrival]
    path: str
    format: str
    container: str
    time_unit: str
    rows: int
    from_first_row: bool
    without_output: int
    without_prompt: int
    unit_note: str = ""
    is_unit_doubtful: bool = False
    untimed: int = 0
    with_history: int = 0
    columns: tuple[str, ...] = ()
    without_request: int = 0

    def as_json(self) -> dict[str, object]:
        """Return the fields, with the number of played rows in place of the arrivals."""
        fields = self._asdict()
        fields["rows_played"] = len(fields.pop("arrivals"))
        return fields

    def __str__(self) -> str:
        times = "times as dates" if self.time_unit == DATES else f"times in {self.time_unit}"
        if self.from_first_row:
            times += " from the first row"
        played = len(self.arrivals)
        too_late = self.rows - played - self.without_prompt - self.without_request
        special_rows = {
            "without a request skipped": self.without_request,
            "with 0 output tokens played with 1": self.without_output,
            "with 0 prompt tokens skipped": self.without_prompt,
            "later turns wait for the previous answer, and are left out if the run ends first": (
                self.untimed
            ),
            "prompts extended by their earlier turns, as in AIPerf (not with --trace-fields)": (
                self.with_history
            ),
            "after the end of the run (see --minutes)": too_late,
        }
        parts = [
            f"{self.format} format, {self.container}, {times}",
            f"{played:,} of {self.rows:,} rows played",
            *(f"{count:,} {what}" for what, count in special_rows.items() if count),
            f"time, prompt and output from {', '.join(self.columns)}",
        ]
        summary = f"workload {self.path}: {'; '.join(parts)}"
        return f"{summary}. {self.unit_note}" if self.unit_note else summary


class WorkloadFile:
    """A recorded workload in a format of ``workload_formats``. It is read once, when first needed.

    fields: the names of the time, the prompt length and the output length, separated by commas.
    """

    def __init__(
        self, path: Path | str, time_unit: str | None = None, fields: str | None = None
    ) -> None:
        self.path = Path(path)
        self.time_unit = time_unit
        self.fields = fields

    @functools.cached_property
    def _requests(self) -> Requests:
        return read_requests(self.path, self.time_unit, self.fields)

    def __call__(self, rng: random.Random, until_s: float) -> list[Arrival]:
        return self.played(until_s).arrivals

    def played(self, until_s: float = math.inf) -> Played:
        """Return the requests of the first ``until_s`` seconds, in order of time.

        Time counts from the earliest row if times are absolute, or if the run would otherwise end
        before that row. Raises BadInput for a file that is invalid, or has no request to play.
        """
        requests = self._requests
        time_base = requests.time_base
        units_per_s = TIME_UNITS.get(time_base.unit, 1)  # Dates have been read as seconds.
        earliest = min(requests.times)
        from_first_row = time_base.is_absolute or earliest / units_per_s >= until_s
        origin = earliest if from_first_row else 0.0

        def arrival_s(row: int) -> float:
            return (requests.times[row] - origin) / units_per_s

        in_time = [row for row in range(len(requests.times)) if arrival_s(row) < until_s]
        _require_limit(len(in_time), f"{self.path}: the rows of the first {until_s:g} s")
        rows = [row for row in in_time if requests.inputs[row]]
        rows.sort(key=requests.times.__getitem__)
        if not rows:
            raise BadInput(
                f"{self.path}: no row of the first {until_s:g} s has a prompt, "
                "so nothing would be played"
            )
        arrivals = [
            Arrival(round(arrival_s(row), 6), requests.inputs[row], max(requests.outputs[row], 1))
            for row in rows
        ]
        if requests.follows:
            _link_turns(arrivals, rows, requests.follows)
        return Played(
            arrivals=arrivals,
            path=str(self.path),
            format=requests.format,
            container=requests.container,
            time_unit=time_base.unit,
            rows=len(requests.times) + requests.without_request,
            from_first_row=from_first_row,
            without_output=sum(1 for row in rows if not requests.outputs[row]),
            without_prompt=len(in_time) - len(rows),
            unit_note=time_base.note,
            is_unit_doubtful=time_base.is_doubtful,
            untimed=sum(1 for arrival in arrivals if isinstance(arrival, Turn)),
            with_history=requests.with_history,
            columns=requests.columns,
            without_request=requests.without_request,
        )


def _link_turns(arrivals: list[Arrival], rows: list[int], follows: dict[int, int]) -> None:
    """Replace each arrival that waits for an answer by a ``Turn``.

    * rows: the row of the file that each arrival comes from.
    * follows: a row -> the row whose answer it waits for.
    """
    index_of_row = {row: index for index, row in enumerate(rows)}
    for index, row in enumerate(rows):
        awaited_row = follows.get(row)
        # A row without a prompt is not played, so its successor waits for the one before it.
        while awaited_row is not None and awaited_row not in index_of_row:
            awaited_row = follows.get(awaited_row)
        if awaited_row is None or index_of_row[awaited_row] >= index:
            continue
        turn = Turn(*arrivals[index])
        turn.after = index_of_row[awaited_row]
        turn.pause_s = turn.t - arrivals[turn.after].t
        arrivals[index] = turn


def read_mooncake(path: Path | str, until_s: float = math.inf) -> list[Arrival]:
    """Return the arrivals before ``until_s`` of a workload file in any format. Raises BadInput."""
    return WorkloadFile(path).played(until_s).arrivals
