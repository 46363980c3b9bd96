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

from kvpoll.sim.inputs.workload_formats import DATES, TIME_UNITS, Requests, read_requests
from kvpoll.spec.source import BadInput, Source

WORKLOADS: Final = Path(__file__).parents[1] / "workloads"
"""Folder of the fitted models, one ``<name>.toml`` each."""

BLOCK_TOKENS: Final = 512
"""Tokens that one entry of a Mooncake trace's ``hash_ids`` stands for; the last block may be partly
full.
"""

REQUESTS_MAX: Final = 1_000_000
"""The most requests that one run simulates: about eighty times the recorded hour."""


class Arrival(NamedTuple):
    """One request: its arrival in seconds since the start, and the tokens of its prompt and output
    (both >= 1).

    room: its bootstrap room, or None to let the router draw one. leaves_at_s: when its client
    disconnects, if ever.
    """

    t: float
    input_tokens: int
    output_tokens: int
    room: int | None = None
    leaves_at_s: float | None = None


class Turn(Arrival):
    """A request that is sent ``pause_s`` after the answer to an earlier one, whose index in the
    workload is ``after``.

    Its ``t`` is when it would arrive if answers took no time.
    """

    after: int
    pause_s: float

    def __repr__(self) -> str:
        return f"{super().__repr__()} after {self.after}"


# ------------------------------------------------------------------------------------------ lengths

Draw = Callable[[random.Random], int]
"""Draws a number of tokens."""


@dataclass(frozen=True)
class Table:
    """A distribution as its quantiles: probabilities rise from 0 to 1, tokens start above 0 and
    never fall.

    Between two entries the logarithm of the length is uniform. Equal neighbours make a point mass,
    which is how the fit keeps the many three-token answers of the recorded hour.
    """

    probabilities: tuple[float, ...]
    tokens: tuple[int, ...]

    def at(self, probability: float) -> int:
        """The quantile at a probability in [0, 1), in whole tokens."""
        right = bisect_right(self.probabilities, probability)
        before, after = self.probabilities[right - 1], self.probabilities[right]
        low, high = self.tokens[right - 1], self.tokens[right]
        return int(low * (high / low) ** ((probability - before) / (after - before)) + 0.5)

    def __call__(self, rng: random.Random) -> int:
        return self.at(rng.random())


class Lengths(NamedTuple):
    """How long prompts and answers are, drawn independently (their rank correlation in the trace is
    0.07).
    """

    input: Draw
    output: Draw

    def arrival(self, rng: random.Random, t: float) -> Arrival:
        return Arrival(t, self.input(rng), self.output(rng))


def fixed(input_tokens: int, output_tokens: int) -> Lengths:
    """Every request has the same two lengths (tokens, both >= 1)."""
    return Lengths(lambda rng: input_tokens, lambda rng: output_tokens)


# ---------------------------------------------------------------------------- plain random arrivals


def poisson(
    rng: random.Random, rate_per_s: float, duration_s: float, lengths: Lengths
) -> list[Arrival]:
    """Independent arrivals at a constant rate above 0, all before ``duration_s``."""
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
    """Poisson arrivals whose rate is higher for the last ``burst_s`` of every period. The quiet
    rate may be 0.
    """
    periods, windows = (
        duration_s / period_s,
        ((quiet_rate_per_s, period_s - burst_s), (burst_rate_per_s, burst_s)),
    )
    expected = periods * sum(rate_per_s * window_s for rate_per_s, window_s in windows)
    _require_limit(max(expected, periods), f"bursts every {period_s:g} s for {duration_s:g} s")
    arrivals: list[Arrival] = []
    start_s = 0.0
    while start_s < duration_s:
        for rate_per_s, window_s in windows:
            times = (
                _times(rng, rate_per_s, start_s, min(start_s + window_s, duration_s))
                if rate_per_s
                else ()
            )
            arrivals += [lengths.arrival(rng, t) for t in times]
            start_s += window_s
    return arrivals


def _require_limit(requests: float, what: str) -> None:
    if requests > REQUESTS_MAX:
        limit = f"a run simulates at most {REQUESTS_MAX:,}; lower the rate or the duration"
        raise BadInput(f"{what} are {requests:,.0f} requests, and {limit}")


def _times(rng: random.Random, rate_per_s: float, start_s: float, end_s: float) -> Iterator[float]:
    """Poisson times in [start_s, end_s). Lazy: the caller draws the lengths of one before the next
    time.
    """
    t = start_s + rng.expovariate(rate_per_s)
    while t < end_s:
        yield t
        t += rng.expovariate(rate_per_s)


# --------------------------------------------------------------------------------- the fitted model


class Model(NamedTuple):
    """A recorded hour in a few numbers.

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
        share = min(t / self.ramp_s, 1.0)
        return self.start_rate_per_s + share * (self.end_rate_per_s - self.start_rate_per_s)


def synthetic(rng: random.Random, duration_s: float) -> list[Arrival]:
    """Arrivals before ``duration_s`` drawn from the model that was fitted to the recorded
    conversations.
    """
    return from_model(rng, read_model(WORKLOADS / "conversation.toml"), duration_s)


def from_model(rng: random.Random, model: Model, duration_s: float) -> list[Arrival]:
    """Arrivals before ``duration_s`` drawn from ``model``."""
    _require_limit(
        model.mean_rate_per_s(duration_s) * duration_s,
        f"{duration_s:g} s of the synthetic workload",
    )
    arrivals: list[Arrival] = []
    start_s = 0.0
    while start_s < duration_s:
        end_s = start_s + model.level_s
        level = rng.gammavariate(model.level_cv**-2, model.level_cv**2) if model.level_cv else 1.0
        # The mean is monotonous, so the larger end of the window bounds it: draw at that rate, then
        # thin.
        highest_per_s = max(model.mean_rate_per_s(start_s), model.mean_rate_per_s(end_s))
        for t in _times(rng, highest_per_s * level, start_s, min(end_s, duration_s)):
            if rng.random() * highest_per_s < model.mean_rate_per_s(t):
                arrivals.append(model.lengths.arrival(rng, t))
        start_s = end_s
    return arrivals


def read_model(path: Path) -> Model:
    """The model in a file that ``reports/drawing/workload_fit.py`` has written."""
    data = Source(path).data
    prompts, answers = (
        Table(tuple(map(float, data[name]["probabilities"])), tuple(data[name]["tokens"]))
        for name in ("input_tokens", "output_tokens")
    )
    return Model(**data["arrivals"], lengths=Lengths(prompts, answers))


# ---------------------------------------------------------------------------------- recorded traces


class Played(NamedTuple):
    """The part of a workload file that a run uses.

    rows: the number of rows in the file. from_first_row: time counts from the earliest row, not
    from 0. without_output: rows with 0 output tokens, which are played with one. without_prompt:
    rows with 0 prompt tokens, which are skipped.
    unit_note: the rate that an assumed unit of time gives, and how to change the unit.
    is_unit_doubtful: that rate is implausible. untimed: the turns that wait for an answer.
    with_history: rows whose prompt was extended by the earlier turns of their session.
    columns: the fields that gave the time, the prompt length and the output length.
    without_request: rows that hold no request, such as a cancelled one without lengths.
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
        """The fields, with the number of played rows in place of the arrivals."""
        return {
            **dict(zip(self._fields[1:], self[1:], strict=True)),
            "rows_played": len(self.arrivals),
        }

    def __str__(self) -> str:
        unit = "times as dates" if self.time_unit == DATES else f"times in {self.time_unit}"
        parts = [
            f"{self.format} format, {self.container}, "
            f"{unit}{' from the first row' * self.from_first_row}"
        ]
        parts.append(f"{len(self.arrivals):,} of {self.rows:,} rows played")
        for count, what in (
            (self.without_request, "without a request skipped"),
            (self.without_output, "with 0 output tokens played with 1"),
            (self.without_prompt, "with 0 prompt tokens skipped"),
            (
                self.untimed,
                "later turns wait for the previous answer, and are left out if the run ends first",
            ),
            (
                self.with_history,
                "prompts extended by their earlier turns, as in AIPerf (not with --trace-fields)",
            ),
            (
                self.rows - len(self.arrivals) - self.without_prompt - self.without_request,
                "after the end of the run (see --minutes)",
            ),
        ):
            parts += [f"{count:,} {what}"] if count else []
        parts.append(f"time, prompt and output from {', '.join(self.columns)}")
        return f"workload {self.path}: {'; '.join(parts)}" + f". {self.unit_note}" * bool(
            self.unit_note
        )


class WorkloadFile:
    """A recorded workload in one of the formats of ``workload_formats``. The file is read once,
    when first needed.
    """

    def __init__(
        self, path: Path | str, time_unit: str | None = None, fields: str | None = None
    ) -> None:
        """fields: the names of the time, the prompt length and the output length, with commas
        between them.
        """
        self.path, self.time_unit, self.fields = Path(path), time_unit, fields

    @functools.cached_property
    def _requests(self) -> Requests:
        return read_requests(self.path, self.time_unit, self.fields)

    def __call__(self, rng: random.Random, until_s: float) -> list[Arrival]:
        return self.played(until_s).arrivals

    def played(self, until_s: float = math.inf) -> Played:
        """The requests of the first ``until_s`` seconds, in order of time. Raises BadInput, also if
        there is none.

        Time counts from the earliest row if times are absolute, or if the run would otherwise end
        before that row.
        """
        rows = self._requests
        per_s, first = TIME_UNITS.get(rows.unit, 1), min(rows.times)
        from_first_row = rows.is_absolute or first / per_s >= until_s
        origin = first if from_first_row else 0.0
        inside = [
            place for place, time in enumerate(rows.times) if (time - origin) / per_s < until_s
        ]
        _require_limit(len(inside), f"{self.path}: the rows of the first {until_s:g} s")
        places = sorted(
            (place for place in inside if rows.inputs[place]), key=rows.times.__getitem__
        )
        if not places:
            raise BadInput(
                f"{self.path}: no row of the first {until_s:g} s has a prompt, "
                "so nothing would be played"
            )
        arrivals = [
            Arrival(
                round((rows.times[place] - origin) / per_s, 6),
                rows.inputs[place],
                max(rows.outputs[place], 1),
            )
            for place in places
        ]
        _link_turns(arrivals, places, rows.follows)
        return Played(
            arrivals,
            str(self.path),
            rows.format,
            rows.container,
            rows.unit,
            len(rows.times) + rows.without_request,
            from_first_row,
            sum(not rows.outputs[place] for place in places),
            len(inside) - len(places),
            rows.unit_note,
            rows.is_unit_doubtful,
            sum(isinstance(each, Turn) for each in arrivals),
            rows.with_history,
            rows.columns,
            rows.without_request,
        )


def _link_turns(arrivals: list[Arrival], places: list[int], follows: dict[int, int]) -> None:
    """Replace each arrival that waits for an answer by a ``Turn``. places: their indexes among the
    file's rows.
    """
    numbers = {place: number for number, place in enumerate(places)} if follows else {}
    for place, number in numbers.items():
        previous = follows.get(place)
        while previous is not None and previous not in numbers:  # it has no prompt, and is skipped
            previous = follows.get(previous)
        if previous is not None and numbers[previous] < number:
            arrivals[number] = turn = Turn(*arrivals[number])
            turn.after, turn.pause_s = numbers[previous], turn.t - arrivals[numbers[previous]].t


def read_mooncake(path: Path | str, until_s: float = math.inf) -> list[Arrival]:
    """The arrivals of a workload file before ``until_s``. Despite its name it reads every format.
    Raises BadInput.
    """
    return WorkloadFile(path).played(until_s).arrivals
