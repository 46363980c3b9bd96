"""The public workload formats: which columns they have, in which unit they count time, and how
values are spelled.
"""

from __future__ import annotations

import contextlib
import math
import re
from array import array
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.workload_meaning import (
    GIVE_TIMES,
    History,
    Meaning,
    ThousandsPoints,
    with_round_time,
)
from kvpoll.sim.inputs.workload_nesting import Fields, flattened, lists_in, name_sets, spellings
from kvpoll.sim.inputs.workload_results import COLUMNS, ResultFile, Tool, tool_of, transposed
from kvpoll.sim.inputs.workload_rows import NAME_THEM, normalized, read_rows
from kvpoll.spec.source import BadInput

TIME_UNITS: Final = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
"""Unit -> how many of it make a second."""

SETTLE_IT: Final = f"pass --time-unit {'|'.join(TIME_UNITS)} (in a scenario file: time_unit)"
DATES: Final = "dates"
TOKENS_MAX: Final = 100_000_000
ROWS_MAX: Final = 50_000_000

UNIX_TIMES_S: Final = (1e9, 4e9)
"""The years 2001 to 2096. The range is narrow enough to give away the unit of a Unix time."""

PLAUSIBLE_PER_S: Final = 1_000
"""A file that claims more requests a second in its format's unit may well use another unit."""

PLAUSIBLE_GAP_S: Final = 600
"""So may one whose requests are further apart on average."""

ROWS_MIN: Final = 20
"""Fewer rows say too little about a rate."""

SESSION_LISTS: Final = ("requests", "subrequests", "turns")
"""A session's list may have any name. Under one of these it may also be empty, or stand beside the
session's totals.
"""


class Format(NamedTuple):
    """A public format. columns: time, prompt length, output length, and any others that identify
    it.

    added: the columns whose tokens the prompt has besides.
    """

    name: str
    columns: tuple[str, ...]
    unit: str | None
    added: tuple[str, ...] = ()


TRACELAB: Final = Format("TraceLab", ("timingevents", "inputtokenstotal", "outputtokens"), None)
ROUNDS: Final = Format(
    "TraceLab CSV",
    ("arrivaltime", "inputlen", "outputlen", "prefixlen", "toolwaitafterms"),
    "ms",
    ("prefixlen",),
)
UNTIMED_ROUNDS: Final = Format(
    "TraceLab CSV", ("roundidx", "inputlen", "outputlen", "toolwaitafterms"), None
)
"""It is recognized only to be refused with the reason."""

FORMATS: Final = (
    TRACELAB,
    ROUNDS,
    Format(
        "Qwen-Bailian", ("timestamp", "inputlength", "outputlength", "chatid", "parentchatid"), "s"
    ),
    Format("Mooncake", ("timestamp", "inputlength", "outputlength"), "ms"),
    Format("Azure LLM inference", ("timestamp", "contexttokens", "generatedtokens"), None),
    Format("BurstGPT", ("timestamp", "requesttokens", "responsetokens"), "s"),
    Format("Vidur", ("arrivedat", "numprefilltokens", "numdecodetokens"), "s"),
    Format("LLMServingSim", ("arrivaltimens", "inputtoks", "outputtoks"), "ns"),
    Format("Weka", ("t", "in", "out", "requests"), "s"),
)

RAGPULSE: Final = Format("RAGPulse", ("timestamp", "inputlength", "outputlength"), "s")
"""It has Mooncake's columns, so only its values tell it apart."""

_TIMES: Final = (
    "timestamp",
    "time",
    "arrival",
    "arrivaltime",
    "arrivaltimestamp",
    "arrivedat",
    "at",
    "t",
    "ts",
)
_UNIT_OF_COLUMN: Final = {
    name + unit: unit or None for unit in (*TIME_UNITS, "") for name in _TIMES
}
_INPUTS: Final = (
    "inputtokens",
    "prompttokens",
    "inputlen",
    "promptlen",
    "promptlength",
    "promptsize",
    "isl",
)
_OUTPUTS: Final = ("outputtokens", "completiontokens", "outputlen", "tokensize", "osl")


def format_of(names: Collection[str]) -> Format | None:
    """The format with these normalized column names, or a generic one if each of the three has a
    common name.
    """
    for known in FORMATS:
        if all(name in names for name in known.columns):
            return known
    choices = (
        _UNIT_OF_COLUMN,
        (*_INPUTS, *(known.columns[1] for known in FORMATS)),
        (*_OUTPUTS, *(known.columns[2] for known in FORMATS)),
    )
    columns = tuple(next((name for name in each if name in names), "") for each in choices)
    if all(columns):
        return Format("generic", columns, _UNIT_OF_COLUMN[columns[0]])
    return UNTIMED_ROUNDS if all(name in names for name in UNTIMED_ROUNDS.columns) else None


def named_format(fields: str) -> Format:
    """The format with the fields "TIME,INPUT,OUTPUT". A suffix such as "_ms" gives the unit. Raises
    BadInput.
    """
    columns = tuple(map(normalized, fields.split(",")))
    if len(columns) != 3 or not all(columns):
        raise BadInput(
            f"--trace-fields {fields!r}: give three names: the time, "
            "the prompt length and the output length"
        )
    suffix = re.findall(r"[A-Z]?[a-z]+|[A-Z]+", fields.split(",")[0])[-1:]
    unit = next((each.lower() for each in suffix if each.lower() in TIME_UNITS), None)
    *added, prompt = map(normalized, fields.split(",")[1].split("+"))
    return Format("custom", (columns[0], prompt, columns[2], *added), unit, tuple(added))


@dataclass
class Requests:
    """All rows of a workload file, in the file's order. times: in ``unit``, or in seconds if they
    were dates.

    unit_note: the rate that the unit gives, if it was taken from the column names.
    is_unit_doubtful: that rate is implausible. follows: a row's index -> that of the row whose
    answer it waits for; their times differ by the pause after that answer. with_history: how many
    prompts were extended by earlier turns. columns: the fields that gave the time, the prompt
    length and the output length. without_request: how many rows of a result file were skipped.
    """

    format: str = ""
    container: str = ""
    unit: str = ""
    is_absolute: bool = False
    times: array[float] = field(default_factory=lambda: array("d"))
    inputs: array[int] = field(default_factory=lambda: array("i"))
    outputs: array[int] = field(default_factory=lambda: array("i"))
    unit_note: str = ""
    is_unit_doubtful: bool = False
    follows: dict[int, int] = field(default_factory=dict)
    with_history: int = 0
    columns: tuple[str, ...] = ()
    without_request: int = 0


def read_requests(path: Path, time_unit: str | None = None, fields: str | None = None) -> Requests:
    """Read a workload file whole. A damaged row is refused, or it would pass for a lighter load.
    Raises BadInput.
    """
    reader = _Reader(time_unit, fields)
    rows = read_rows(path, lambda names: reader.recognized(names) is not None)
    for container, (number, record) in rows:
        reader.found.container = container
        try:
            reader.add(number, record)
        except ValueError as error:
            raise BadInput(f"{path}:{number}: {error}") from None
    return reader.finish(path)


class _Reader:
    """Collects the requests of one file. Its first records determine the format."""

    def __init__(self, time_unit: str | None, fields: str | None) -> None:
        self.found = Requests()
        self._time_unit = time_unit
        self._fields = fields
        self._named = None if fields is None else named_format(fields)
        self._format: Format | None = None
        self._tool: Tool | None = None
        self._results: ResultFile | None = None
        self._skipped: Fields = {}
        self._clock = _Clock(self.found)
        self._history = History()
        self._meaning: Meaning | None = None
        self._is_ragpulse = True

    def recognized(self, names: Collection[str]) -> Format | None:
        """Return the format of a row with these normalized names, if it has one."""
        if self._named is None:
            return format_of(names)
        return self._named if all(name in names for name in self._named.columns) else None

    def add(self, line: int, record: Fields) -> None:
        """Take the requests of one record. Raises ValueError."""
        if self._format is None and self._tool is None:
            self._recognize_tool(record)
        row = self._results.row_of(record) if self._results else self._row_of(record)
        known = self._format
        if row is None or known is None:
            self.found.without_request += 1
            self._skipped = record
            return
        has_lists = type(row.get(known.columns[0])) is list
        unit = self._time_unit or known.unit
        for each in transposed(row, known.columns) if has_lists else (row,):
            for time, request in self._clock.requests_in(each, known.columns, unit):
                self._add_request(line, known, time, request)
        if len(self.found.times) > ROWS_MAX:
            raise ValueError(f"at most {ROWS_MAX:,} rows are read; cut the file")

    def _recognize_tool(self, record: Fields) -> None:
        # A dataset may have columns that are named like a tool's, beside its own three.
        if format_of([*map(normalized, record)]) is not None or "CSV" in self.found.container:
            return
        self._tool = tool_of(record)
        if self._tool is not None and self._named is None:
            self._results = ResultFile(self._tool)
            self._format = Format(self._tool.name, COLUMNS, self._tool.unit)

    def _row_of(self, record: Fields) -> Fields | None:
        """Return a record's fields by normalized name, or None if it has no request."""
        row = {normalized(key): value for key, value in record.items()}
        self._is_ragpulse = self._is_ragpulse and _is_ragpulse(row)
        if self._format is None or not all(map(row.__contains__, self._format.columns)):
            row = flattened(row)
        if self._tool is not None and not any(map(self.recognized, name_sets(row))):
            return None
        if self._format is None:
            self._recognize_format(row, record)
        return with_round_time(row) if self._format is TRACELAB else row

    def _recognize_format(self, row: Fields, record: Fields) -> None:
        nested = filter(None, map(self.recognized, name_sets(row)))
        known = self.recognized(row) or next(nested, None)
        if known is None:
            is_empty_session = [] in row.values() and any(name in row for name in SESSION_LISTS)
            if is_empty_session:
                return
            raise ValueError(self._missing_fields(record))
        if known is UNTIMED_ROUNDS:
            raise ValueError(f"the rows have no times; {GIVE_TIMES}")
        self._format = known
        spelled = spellings(record)
        time, prompt, output = known.columns[:3]
        self.found.columns = tuple(
            " + ".join(spelled.get(name, name).strip() for name in names)
            for names in ([time], [*known.added, prompt], [output])
        )

    def _missing_fields(self, record: Fields) -> str:
        wanted = self._fields or "time, prompt length and output length"
        keys = ", ".join(dict.fromkeys(spellings(record).values()))
        return f"no {wanted} among the keys {keys[:600]}; {NAME_THEM}"

    def _add_request(self, line: int, known: Format, time: float, request: Fields) -> None:
        found = self.found
        if self._meaning is None:
            self._meaning = Meaning(request, known.columns, known.name in ("generic", "Mooncake"))
        self._meaning.add(line, time, request)
        prompt = _tokens(request.get(known.columns[1]), "prompt length")
        for name in known.added:
            prompt = _tokens(prompt + _tokens(request.get(name), "prefix length"), "prompt length")
        output = _tokens(request.get(known.columns[2]), "output length")
        earlier = self._history.before(request, prompt + output) if known.name == "Mooncake" else 0
        if earlier:
            prompt = _tokens(earlier + prompt, "prompt length with its earlier turns")
            found.with_history += 1
        found.times.append(time)
        found.inputs.append(prompt)
        found.outputs.append(output)

    def finish(self, path: Path) -> Requests:
        """Make the checks that need all rows, and return the requests. Raises BadInput."""
        found = self.found
        known = self._format
        if known is None or self._meaning is None:
            raise BadInput(f"{path}:1: {self._why_empty()}")
        if self._results is not None:
            found.format = known.name
            found.columns = self._results.columns
            found.unit = self._time_unit or str(known.unit)
            # A tool writes its clock's reading, which does not start with the run.
            found.is_absolute = True
            return found
        if problem := self._meaning.problem(found.inputs, found.outputs, bool(found.follows)):
            raise BadInput(f"{path}: {problem}")
        _settle_times(path, found, self._clock, known, self._time_unit, self._is_ragpulse)
        return found

    def _why_empty(self) -> str:
        tool = self._tool
        if tool is None:
            return "the file has no rows; give a workload with one request a row"
        if self._named is not None:
            return self._missing_fields(self._skipped)
        return f"no request has {tool.times[0]} and {tool.prompts[0]}; {tool.remedy}"


def _settle_times(
    path: Path,
    found: Requests,
    clock: _Clock,
    known: Format,
    time_unit: str | None,
    is_ragpulse: bool,
) -> None:
    """Set the format and the time unit of the requests, which need all rows. Raises BadInput."""
    if clock.doubtful and not clock.has_decimal_comma:
        problem = f"the time {clock.doubtful!r} may have a decimal comma or a thousands separator"
        raise BadInput(f"{path}: {problem}; write times with a decimal point and no separator")
    pointed = clock.points.doubtful(time_unit or known.unit, clock.has_decimal_comma)
    if pointed and clock.has_decimal_comma:
        problem = f"the time {pointed!r} may have a decimal point or a thousands separator"
        raise BadInput(f"{path}: {problem}; write all times with a decimal point and no separator")
    if is_ragpulse and known.name == "Mooncake" and time_unit is None and _fit_seconds(found.times):
        known = RAGPULSE
    found.format = known.name
    found.unit, found.is_absolute = (
        (DATES, True) if clock.has_dates else _unit(path, known, found.times, time_unit)
    )
    if time_unit is None and not found.is_absolute:
        _question_unit(path, found)
    if pointed:
        note = (
            f"The time {pointed!r} was read as a fraction; if its point groups thousands, remove it"
        )
        found.unit_note = f"{found.unit_note}. {note}" if found.is_unit_doubtful else note
        found.is_unit_doubtful = True


def _is_ragpulse(row: Fields) -> bool:
    """Whether a row has RAGPulse's groups of hashes, and its time as text."""
    hashes = row.get("hashids")
    return (
        isinstance(hashes, dict)
        and "passages_ids" in hashes
        and isinstance(row.get("timestamp"), str)
    )


def _fit_seconds(times: array[float]) -> bool:
    """Whether relative times are plausible as seconds. Those of a copy that was converted to
    milliseconds are not.
    """
    is_converted = all(time % 1000 == 0 for time in times) or max(times) >= UNIX_TIMES_S[0]
    return not is_converted and (max(times) - min(times)) / len(times) <= PLAUSIBLE_GAP_S


def _unit(path: Path, known: Format, times: array[float], given: str | None) -> tuple[str, bool]:
    """The unit of numeric times, and whether they are Unix times. Raises BadInput where the file
    does not tell.
    """
    first = min(times)
    unix = next(
        (
            unit
            for unit, per_s in TIME_UNITS.items()
            if UNIX_TIMES_S[0] <= first / per_s < UNIX_TIMES_S[1]
        ),
        None,
    )
    if given is not None:
        return given, unix == given
    if known.unit is None and unix is None:
        doubt = "its column names do not give the unit of time"
    elif known.unit is not None and unix is not None and TIME_UNITS[unix] < TIME_UNITS[known.unit]:
        doubt = f"the time {first:.0f} may be a Unix time in {unix}, or a count of {known.unit}"
    elif unix is not None:
        return unix, True
    else:
        return str(known.unit), False
    raise BadInput(f"{path}: {doubt}; {SETTLE_IT}")


def _question_unit(path: Path, found: Requests) -> None:
    """Note the rate that an assumed unit gives. Raises BadInput for dense,
    fractional milliseconds.
    """
    count, span_s = len(found.times), (max(found.times) - min(found.times)) / TIME_UNITS[found.unit]
    if not span_s:
        return
    rate = f"{count:,} requests in {span_s:.6g} s, {float(f'{count / span_s:.3g}'):,g} a second"
    is_dense = count / span_s > PLAUSIBLE_PER_S
    if is_dense and found.unit == "ms" and not all(time.is_integer() for time in found.times):
        raise BadInput(f"{path}: as milliseconds, its fractional times give {rate}; {SETTLE_IT}")
    # the span leaves out the answers
    is_short = found.unit == "ms" and span_s < 60 and not found.follows
    found.is_unit_doubtful = count >= ROWS_MIN and (
        is_dense or is_short or span_s / count > PLAUSIBLE_GAP_S
    )
    if found.is_unit_doubtful:
        found.unit_note = (
            f"Are the times really in {found.unit}? That gives {rate}; to settle it, {SETTLE_IT}"
        )
    else:
        found.unit_note = f"The file has {rate}; --time-unit changes the unit"


_GROUPED: Final = re.compile(r"[1-9]\d{0,2}(?:([,'’ \xa0\u202f])\d{3})(?:\1\d{3})*(\.\d+)?")
_DECIMAL_COMMA: Final = re.compile(r"\d+,\d+|[1-9]\d{0,2}(\.\d{3})+,\d+")


def _number(value: Any) -> float:
    """A number as programs and spreadsheets write it; NaN for anything else."""
    if type(value) not in (int, float, str):
        return math.nan
    try:
        return float(value)
    except OverflowError:
        return math.nan
    except ValueError:
        text = value.strip()
    if grouped := _GROUPED.fullmatch(text):
        return float(text.replace(grouped[1], ""))
    return (
        float(text.replace(".", "").replace(",", "."))
        if _DECIMAL_COMMA.fullmatch(text)
        else math.nan
    )


def _tokens(value: Any, what: str) -> int:
    if isinstance(value, list) and value and all(type(each) is int for each in value):  # token ids
        return len(value)
    if value is None or value == "":
        raise ValueError(f"the row has no {what}; fill it in, or delete the row")
    if isinstance(value, str) and re.fullmatch(r"\s*[1-9]\d{0,2}\.000\s*", value):
        raise ValueError(
            f"the {what} {value!r} may have a decimal point or a thousands separator; "
            "use digits only"
        )
    number = _number(value)
    if not (0 <= number <= TOKENS_MAX and number.is_integer()):
        raise ValueError(
            f"the {what} must be a whole number from 0 to {TOKENS_MAX:,}, got {str(value)[:40]!r}"
        )
    return int(number)


class _Clock:
    """Reads the time of each row, and remembers what the file has shown about its notation.

    found: the requests so far. The caller appends each one before it takes the next, and this class
    fills ``follows``.
    """

    def __init__(self, found: Requests) -> None:
        self.has_dates: bool | None = None
        self.has_decimal_comma = False
        self.doubtful = ""
        self.points = ThousandsPoints()
        self._times, self._follows = found.times, found.follows
        self._sessions: dict[str, int] = {}  # the index of each one's latest row
        # the same, with that row's own time and its fields
        self._rounds: dict[str, tuple[int, float, Fields]] = {}

    def requests_in(
        self, row: Fields, columns: tuple[str, ...], unit: str | None, time: float | None = None
    ) -> Iterator[tuple[float, Fields]]:
        """The requests of a row or a session, with their times. time: the row's, if its session has
        determined it.
        """
        column, lists = columns[0], []
        is_listed = any(type(row.get(name)) is list for name in SESSION_LISTS)
        if is_listed or columns[1] not in row:
            lists = [
                each
                for each in lists_in(row)
                if any(columns[1] in n for one in each for n in name_sets(one))
            ]
        if not lists:
            if columns is ROUNDS.columns and time is None:
                time = self._time_of_round(row, column, unit)
            if columns[1] in row or all(row.get(name) != [] for name in SESSION_LISTS):
                yield self.time_of(row, column) if time is None else time, row
            return
        start = self._read(row[column]) if time is None and row.get(column) is not None else time
        for turns in lists:
            own = [None if each.get(column) is None else self._read(each[column]) for each in turns]
            origin = (
                start if start and any(each is not None and each < start for each in own) else 0.0
            )
            time, first = start, len(self._times)
            for turn, given in zip(turns, own, strict=True):
                place = len(self._times)
                if given is not None:
                    time = origin + given
                elif time is not None:
                    time += self._pause(turn, "delay", unit)
                yield from self.requests_in(turn, columns, unit, time)
                if given is None and time is not None and first < place < len(self._times):
                    self._follows[place] = place - 1
                time = None if time is None else time + self._pause(turn, "toolduration", unit)

    def _time_of_round(self, row: Fields, column: str, unit: str | None) -> float:
        """A round of TraceLab's CSV that repeats its session's time waits for the previous answer
        and its tool.
        """
        time = given = self._read(row.get(column))
        session, place = row.get("sessionid", row.get("id")), len(self._times)
        previous, start, before = self._rounds.get(str(session), (0, math.nan, row))
        if session not in (None, "") and given == start:
            if _number(row.get("roundidx")) <= _number(before.get("roundidx")):
                raise ValueError(
                    "the rounds of this session are out of order; sort the rows by round_idx"
                )
            try:
                time = self._times[previous] + self._pause(before, "toolwaitafter", unit)
            except ValueError as error:
                raise ValueError(f"in this session's previous round, {error}") from None
            self._follows[place] = previous
        self._rounds[str(session)] = place, given, row
        return time

    def _pause(self, turn: Mapping[str, Any], name: str, unit: str | None) -> float:
        """A pause of a turn in the unit of the file's times. Its name may end with a unit of its
        own.
        """
        suffix = next(
            (each for each in ("", *TIME_UNITS) if turn.get(name + each) is not None), None
        )
        if suffix is None:
            return 0.0
        if not 0 <= (pause := _number(turn[name + suffix])) < math.inf:
            raise ValueError(
                f"{name + suffix} must be a number from 0 on, got {str(turn[name + suffix])[:40]!r}"
            )
        self.points.add(turn[name + suffix])
        unit = "s" if self.has_dates else unit
        if suffix and unit is None:
            raise ValueError(
                f"{name + suffix} cannot be added to a time of unknown unit; pass --time-unit"
            )
        return pause * TIME_UNITS[str(unit)] / TIME_UNITS[suffix] if suffix else pause

    def time_of(self, row: Mapping[str, Any], column: str) -> float:
        value, session = row.get(column), row.get("sessionid")
        if value is not None and value != "":
            time = self._read(value)
        elif str(session) in self._sessions and _number(row.get("delay")) >= 0:
            previous = self._follows[len(self._times)] = self._sessions[str(session)]
            time = self._times[previous] + self._pause(row, "delay", None)
        else:
            raise ValueError("the row has no time; fill it in, or delete the row")
        if session is not None and not self.has_dates:
            self._sessions[str(session)] = len(self._times)
        return time

    def _read(self, value: Any) -> float:
        time = _number(value)
        is_date = math.isnan(time) and isinstance(value, str)
        if is_date:
            time = _date(value.strip())
        elif isinstance(value, str) and _DECIMAL_COMMA.fullmatch(value.strip()):
            is_doubtful = _GROUPED.fullmatch(value.strip()) is not None
            self.has_decimal_comma |= not is_doubtful
            self.doubtful = value if is_doubtful else self.doubtful
            time = float(value.replace(".", "").replace(",", "."))
        if not 0 <= time < math.inf:
            wanted = "a number from 0 on, or a date like 2024-05-10 09:00:01.5"
            raise ValueError(f"the time must be {wanted}, got {str(value)[:40]!r}")
        if self.has_dates not in (None, is_date):
            raise ValueError(
                f"the time {str(value)[:40]!r} mixes dates and numbers; "
                "use one notation in all rows"
            )
        self.has_dates = is_date
        self.points.add(value)
        return time


def _date(text: str) -> float:
    """The Unix time of a date that starts with its year, in UTC unless it names a zone; NaN for
    anything else.
    """
    with contextlib.suppress(ValueError):
        moment = datetime.fromisoformat(text.replace("/", "-").removesuffix(" UTC"))
        return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()
    return math.nan
