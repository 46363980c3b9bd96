"""Works out when each request of a workload file arrives.

Most rows simply have a time. A turn of a session may instead have a pause, which counts from the
answer to the turn before. Such a turn gets the time at which it would arrive if answers took no
time, and an entry in ``TimeReader.follows``.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Iterator
from typing import NamedTuple

from kvpoll.sim.inputs.workload_formats import SESSION_LISTS, TIME_UNITS, TRACELAB_CSV, Format
from kvpoll.sim.inputs.workload_nesting import Fields, lists_in, with_surroundings
from kvpoll.sim.inputs.workload_values import (
    DECIMAL_COMMA,
    GROUPED,
    ThousandsPoints,
    is_blank,
    quoted,
    read_date,
    read_number,
    read_with_decimal_comma,
)


class _Round(NamedTuple):
    """A row of TraceLab's CSV, with the number of its request and the time in its column."""

    request: int
    written_time: float
    row: Fields


class TimeReader:
    """Reads the times of one file, and remembers what the file has shown about their notation.

    * times: the time of each request so far, in the file's unit.
    * follows: a request's index -> that of the request whose answer it waits for.
    * has_dates: whether the times are dates; None before the first.
    * has_decimal_comma: some time certainly has a decimal comma, as 1,5 does.
    * ambiguous_comma: a time such as 1,234 whose comma may mean either, or "".
    * points: the same doubt about points.
    """

    def __init__(self) -> None:
        self.times = array("d")
        self.follows: dict[int, int] = {}
        self.has_dates: bool | None = None
        self.has_decimal_comma = False
        self.ambiguous_comma = ""
        self.points = ThousandsPoints()
        self._latest_request: dict[str, int] = {}  # By session.
        self._latest_round: dict[str, _Round] = {}

    def requests_in(
        self, row: Fields, columns: Format, unit: str | None, time: float | None = None
    ) -> Iterator[tuple[float, Fields]]:
        """Yield the time and the fields of each request in a row, which may be a whole session.

        * unit: that of the file's times, if it is known yet.
        * time: the row's time, if the session around it has determined that.

        Raises ValueError.
        """
        lists = _request_lists(row, columns.prompt)
        if lists:
            if time is None and row.get(columns.time) is not None:
                time = self._read(row[columns.time])
            for turns in lists:
                yield from self._turns(turns, columns, unit, session_start=time)
            return

        if time is None and columns is TRACELAB_CSV:
            time = self._time_of_round(row, unit)
        is_empty_session = columns.prompt not in row and any(
            row.get(name) == [] for name in SESSION_LISTS
        )
        if is_empty_session:
            return
        if time is None:
            time = self._time_of_row(row, columns.time)
        self.times.append(time)
        yield time, row

    def _turns(
        self, turns: list[Fields], columns: Format, unit: str | None, session_start: float | None
    ) -> Iterator[tuple[float, Fields]]:
        """Yield the requests of a session's list. A turn may itself hold a list."""
        written_times = [self._read_optional(turn.get(columns.time)) for turn in turns]
        # If a turn seems to precede its session, the turns count from the session's start.
        origin = 0.0
        if session_start and any(t is not None and t < session_start for t in written_times):
            origin = session_start

        time = session_start
        first_index = len(self.times)
        for turn, written_time in zip(turns, written_times, strict=True):
            if written_time is not None:
                time = origin + written_time
            elif time is not None:
                time += self._pause(turn, "delay", unit)
            index = len(self.times)
            yield from self.requests_in(turn, columns, unit, time)
            if time is None:
                continue
            has_request = index < len(self.times)
            if written_time is None and has_request and index > first_index:
                self.follows[index] = index - 1
            time += self._pause(turn, "toolduration", unit)

    def _time_of_round(self, row: Fields, unit: str | None) -> float:
        """Return the time of a row of TraceLab's CSV.

        A round that repeats its session's time waits for the previous answer and for its tool.
        """
        written_time = self._read(row.get(TRACELAB_CSV.time))
        session = row.get("sessionid", row.get("id"))
        index = len(self.times)
        previous = self._latest_round.get(str(session))
        self._latest_round[str(session)] = _Round(index, written_time, row)
        if is_blank(session) or previous is None or previous.written_time != written_time:
            return written_time

        if read_number(row.get("roundidx")) <= read_number(previous.row.get("roundidx")):
            raise ValueError(
                "the rounds of this session are out of order; sort the rows by round_idx"
            )
        try:
            tool_wait = self._pause(previous.row, "toolwaitafter", unit)
        except ValueError as error:
            raise ValueError(f"in this session's previous round, {error}") from None
        self.follows[index] = previous.request
        return self.times[previous.request] + tool_wait

    def _time_of_row(self, row: Fields, column: str) -> float:
        """Return a row's own time, or else add its delay to its session's previous row."""
        session = row.get("sessionid")
        index = len(self.times)
        if not is_blank(row.get(column)):
            time = self._read(row[column])
        elif str(session) in self._latest_request and read_number(row.get("delay")) >= 0:
            previous = self._latest_request[str(session)]
            self.follows[index] = previous
            time = self.times[previous] + self._pause(row, "delay", None)
        else:
            raise ValueError("the row has no time; fill it in, or delete the row")
        # A delay has no unit of its own, so it cannot be added to a date.
        if session is not None and not self.has_dates:
            self._latest_request[str(session)] = index
        return time

    def _pause(self, turn: Fields, name: str, unit: str | None) -> float:
        """Return a turn's pause in the unit of the file's times, or 0 if it has none.

        The name of its field may end with a unit of its own, as in ``delay_ms``.
        """
        for own_unit in ("", *TIME_UNITS):
            field = name + own_unit
            if turn.get(field) is not None:
                break
        else:
            return 0.0
        pause = read_number(turn[field])
        if not 0 <= pause < math.inf:
            raise ValueError(f"{field} must be a number from 0 on, got {quoted(turn[field])}")
        self.points.add(turn[field])
        if not own_unit:
            return pause
        if self.has_dates:
            unit = "s"
        if unit is None:
            raise ValueError(f"{field} cannot be added to a time of unknown unit; pass --time-unit")
        return pause * TIME_UNITS[unit] / TIME_UNITS[own_unit]

    def _read_optional(self, value: object) -> float | None:
        return None if value is None else self._read(value)

    def _read(self, value: object) -> float:
        """Read one time, and note what it shows about the file's notation."""
        time = read_number(value)
        is_date = False
        if isinstance(value, str):
            text = value.strip()
            if math.isnan(time):
                is_date = True
                time = read_date(text)
            elif DECIMAL_COMMA.fullmatch(text):
                # A comma in a time is taken as decimal. The end of the file shows if that is sure.
                time = read_with_decimal_comma(text)
                if GROUPED.fullmatch(text):
                    self.ambiguous_comma = value
                else:
                    self.has_decimal_comma = True
        if not 0 <= time < math.inf:
            wanted = "a number from 0 on, or a date like 2024-05-10 09:00:01.5"
            raise ValueError(f"the time must be {wanted}, got {quoted(value)}")
        if self.has_dates not in (None, is_date):
            raise ValueError(
                f"the time {quoted(value)} mixes dates and numbers; use one notation in all rows"
            )
        self.has_dates = is_date
        self.points.add(value)
        return time


def _request_lists(row: Fields, prompt_column: str) -> list[list[Fields]]:
    """Return the lists of requests in a row. There are none if the row is itself a request."""
    has_session_list = any(type(row.get(name)) is list for name in SESSION_LISTS)
    if prompt_column in row and not has_session_list:
        return []

    def holds_request(item: Fields) -> bool:
        return any(prompt_column in fields for fields in with_surroundings(item))

    return [items for items in lists_in(row) if any(map(holds_request, items))]
