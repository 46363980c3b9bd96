"""Decides in which unit a workload file counts time, once all its rows are read.

A wrong unit changes the load a thousandfold, and the run would still look fine. So a file that does
not tell its unit is refused, and a unit that only its format suggests is reported with the rate
that it gives.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from kvpoll.sim.inputs.workload_formats import DATES, TIME_UNITS
from kvpoll.sim.inputs.workload_times import TimeReader

SETTLE_IT: Final = f"pass --time-unit {'|'.join(TIME_UNITS)} (in a scenario file: time_unit)"

UNIX_MIN_S: Final = 1e9
UNIX_MAX_S: Final = 4e9
"""The years 2001 to 2096. The range is narrow enough to give away the unit of a Unix time."""

PLAUSIBLE_PER_S: Final = 1_000
"""A file that claims more requests a second in its format's unit may well use another unit."""

PLAUSIBLE_GAP_S: Final = 600
"""So may one whose requests are further apart on average."""

PLAUSIBLE_SPAN_S: Final = 60
"""A file in milliseconds that is shorter may well count seconds."""

ROWS_MIN: Final = 20
"""Fewer rows say too little about a rate."""


class TimeBase(NamedTuple):
    """What the times of a file mean.

    * unit: a key of ``TIME_UNITS``, or ``DATES``.
    * is_absolute: they are readings of a clock, which does not start with the run.
    * note: for the user, the rate that an assumed unit gives, and how to change the unit.
    * is_doubtful: that rate is implausible, or the notation is ambiguous.
    """

    unit: str
    is_absolute: bool
    note: str = ""
    is_doubtful: bool = False


def time_base_of(reader: TimeReader, format_unit: str | None, given_unit: str | None) -> TimeBase:
    """Return what the times mean, given the units that the format and the user name.

    Raises ValueError where the file does not tell.
    """
    if reader.has_dates:
        return TimeBase(DATES, is_absolute=True)
    first = min(reader.times)
    unix_unit = _unit_as_unix_time(first)
    if given_unit is not None:
        return TimeBase(given_unit, is_absolute=given_unit == unix_unit)
    if unix_unit is None:
        if format_unit is None:
            raise ValueError(f"its column names do not give the unit of time; {SETTLE_IT}")
        return _assumed(format_unit, reader.times, has_waits=bool(reader.follows))
    if format_unit is not None and TIME_UNITS[unix_unit] < TIME_UNITS[format_unit]:
        raise ValueError(
            f"the time {first:.0f} may be a Unix time in {unix_unit}, or a count of {format_unit}; "
            f"{SETTLE_IT}"
        )
    return TimeBase(unix_unit, is_absolute=True)


def check_separators(reader: TimeReader, unit: str | None) -> str:
    """Return a time whose point may group thousands, or "".

    Raises ValueError for the doubts that a warning cannot cover.
    """
    if reader.ambiguous_comma and not reader.has_decimal_comma:
        raise ValueError(
            f"the time {reader.ambiguous_comma!r} may have a decimal comma or a thousands "
            "separator; write times with a decimal point and no separator"
        )
    ambiguous = reader.points.ambiguous_time(unit, reader.has_decimal_comma)
    if ambiguous and reader.has_decimal_comma:
        raise ValueError(
            f"the time {ambiguous!r} may have a decimal point or a thousands separator; "
            "write all times with a decimal point and no separator"
        )
    return ambiguous


def with_point_warning(base: TimeBase, time: str) -> TimeBase:
    """Add the warning that the point in this time may group thousands."""
    note = f"The time {time!r} was read as a fraction; if its point groups thousands, remove it"
    if base.is_doubtful:
        note = f"{base.note}. {note}"
    return base._replace(note=note, is_doubtful=True)


def fit_seconds(times: Sequence[float]) -> bool:
    """Return whether relative times are plausible as seconds.

    Those of a copy that was converted to milliseconds are not.
    """
    is_converted = all(time % 1000 == 0 for time in times) or max(times) >= UNIX_MIN_S
    mean_gap_s = (max(times) - min(times)) / len(times)
    return not is_converted and mean_gap_s <= PLAUSIBLE_GAP_S


def _unit_as_unix_time(time: float) -> str | None:
    """Return the unit in which a number is a plausible Unix time, if there is one."""
    for unit, per_s in TIME_UNITS.items():
        if UNIX_MIN_S <= time / per_s < UNIX_MAX_S:
            return unit
    return None


def _assumed(unit: str, times: Sequence[float], has_waits: bool) -> TimeBase:
    """Assume the format's unit, and note the rate that it gives.

    has_waits: some turns wait for an answer, so the run lasts longer than the times suggest.

    Raises ValueError for milliseconds that are both dense and fractional: those are seconds.
    """
    count = len(times)
    span_s = (max(times) - min(times)) / TIME_UNITS[unit]
    if not span_s:
        return TimeBase(unit, is_absolute=False)
    per_s = count / span_s
    rounded_per_s = float(f"{per_s:.3g}")
    rate = f"{count:,} requests in {span_s:.6g} s, {rounded_per_s:,g} a second"
    is_dense = per_s > PLAUSIBLE_PER_S
    if is_dense and unit == "ms" and not all(time.is_integer() for time in times):
        raise ValueError(f"as milliseconds, its fractional times give {rate}; {SETTLE_IT}")
    is_sparse = span_s / count > PLAUSIBLE_GAP_S
    is_short = unit == "ms" and span_s < PLAUSIBLE_SPAN_S and not has_waits
    if count >= ROWS_MIN and (is_dense or is_sparse or is_short):
        note = f"Are the times really in {unit}? That gives {rate}; to settle it, {SETTLE_IT}"
        return TimeBase(unit, is_absolute=False, note=note, is_doubtful=True)
    note = f"The file has {rate}; --time-unit changes the unit"
    return TimeBase(unit, is_absolute=False, note=note)
