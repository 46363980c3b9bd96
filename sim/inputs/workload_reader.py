"""Reads all requests of a workload file.

The whole file is read, and a damaged row is refused: skipping it would pass for a lighter load.
Code that looks at a row raises ValueError, and ``read_requests`` adds the file and the line.
"""

from __future__ import annotations

from array import array
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.sim.inputs import workload_units
from kvpoll.sim.inputs.workload_formats import (
    GENERIC,
    MOONCAKE,
    RAGPULSE,
    SESSION_LISTS,
    TRACELAB,
    UNTIMED_ROUNDS,
    Format,
    format_of,
    named_format,
)
from kvpoll.sim.inputs.workload_meaning import (
    GIVE_TIMES,
    MisreadingCheck,
    SessionHistory,
    is_ragpulse,
    with_round_time,
)
from kvpoll.sim.inputs.workload_nesting import Fields, flattened, spellings, with_surroundings
from kvpoll.sim.inputs.workload_results import COLUMNS, ResultFile, Tool, tool_of, transposed
from kvpoll.sim.inputs.workload_rows import NAME_THEM, Container, Record, normalized, read_records
from kvpoll.sim.inputs.workload_times import TimeReader
from kvpoll.sim.inputs.workload_units import TimeBase
from kvpoll.sim.inputs.workload_values import read_tokens
from kvpoll.spec.source import BadInput

ROWS_MAX: Final = 50_000_000


class Requests(NamedTuple):
    """All requests of a workload file, in the file's order.

    * format, container: for the user, such as "Mooncake" and "gzipped CSV".
    * columns: the fields that gave the time, the prompt length and the output length.
    * times: in the unit of ``time_base``, or in seconds if they were dates.
    * follows: a request's index -> that of the request whose answer it waits for. Their times
      differ by the pause after that answer.
    * with_history: how many prompts were extended by the earlier turns of their session.
    * without_request: how many records were skipped because they hold no request.
    """

    format: str
    container: str
    columns: tuple[str, ...]
    time_base: TimeBase
    times: array[float]
    inputs: array[int]
    outputs: array[int]
    follows: dict[int, int]
    with_history: int
    without_request: int


def read_requests(path: Path, time_unit: str | None = None, fields: str | None = None) -> Requests:
    """Read a workload file. Raises BadInput.

    time_unit, fields: as the user has given them; see ``workload_formats.named_format``.
    """
    reader = _Reader(time_unit, fields)
    for record in read_records(path, is_header=lambda names: reader.format_for(names) is not None):
        try:
            reader.add(record)
        except ValueError as error:
            raise BadInput(f"{path}:{record.line}: {error}") from None
    if reader.is_empty:
        raise BadInput(f"{path}:1: {reader.why_empty()}")
    try:
        return reader.finish()
    except ValueError as error:
        raise BadInput(f"{path}: {error}") from None


class _Reader:
    """Collects the requests of one file. Its first records determine the format."""

    def __init__(self, time_unit: str | None, fields: str | None) -> None:
        self._given_unit = time_unit
        self._given_fields = fields
        self._given_format = None if fields is None else named_format(fields)

        # What kind of file it is.
        self._container = ""
        self._format: Format | None = None
        self._columns: tuple[str, ...] = ()
        self._tool: Tool | None = None  # The program whose results these are, if any.
        self._results: ResultFile | None = None  # Reads them, unless the user has named the fields.
        self._may_be_ragpulse = True

        # What it holds.
        self._times = TimeReader()
        self._inputs = array("i")
        self._outputs = array("i")
        self._history = SessionHistory()
        self._misreading: MisreadingCheck | None = None
        self._with_history = 0
        self._without_request = 0
        self._last_skipped: Fields = {}

    @property
    def is_empty(self) -> bool:
        return not self._inputs

    def format_for(self, names: Collection[str]) -> Format | None:
        """Return the format of a row with these normalized names, if it has one."""
        if self._given_format is None:
            return format_of(names)
        return self._given_format if self._given_format.fits(names) else None

    # -- each record

    def add(self, record: Record) -> None:
        """Take the requests of one record. Raises ValueError."""
        if self._format is None and self._tool is None:
            self._container = record.describe_container()
            self._recognize_tool(record)
        if self._results is not None:
            row = self._results.row_of(record.values)
        else:
            row = self._row_of(record.values)
        columns = self._format
        if row is None or columns is None:
            self._without_request += 1
            self._last_skipped = record.values
            return

        rows: Iterable[Fields] = (row,)
        if type(row.get(columns.time)) is list:
            rows = transposed(row, columns.columns)
        unit = self._given_unit or columns.unit
        for single_row in rows:
            for time, request in self._times.requests_in(single_row, columns, unit):
                self._add_request(record.line, columns, time, request)
        if len(self._inputs) > ROWS_MAX:
            raise ValueError(f"at most {ROWS_MAX:,} rows are read; cut the file")

    def _recognize_tool(self, record: Record) -> None:
        """Find out whether the file holds the results of a known benchmark or server."""
        # A dataset may have columns that are named like a tool's, beside its own three.
        is_dataset = format_of([normalized(key) for key in record.values]) is not None
        if is_dataset or record.container is Container.CSV:
            return
        self._tool = tool_of(record.values)
        if self._tool is not None and self._given_format is None:
            self._results = ResultFile(self._tool)
            self._format = Format(self._tool.name, *COLUMNS, unit=self._tool.unit)

    def _row_of(self, values: Fields) -> Fields | None:
        """Return a record's fields by normalized name, or None if it has no request."""
        row = {normalized(key): value for key, value in values.items()}
        self._may_be_ragpulse = self._may_be_ragpulse and is_ragpulse(row)
        # Flattening is slow, and most rows need none.
        if self._format is None or not self._format.fits(row):
            row = flattened(row)
        if self._tool is not None and self._nested_format(row) is None:
            return None
        if self._format is None:
            self._recognize_format(row, values)
        return with_round_time(row) if self._format is TRACELAB else row

    def _nested_format(self, row: Fields) -> Format | None:
        """Return the format of the first object in a row that has one, or else of the row."""
        formats = map(self.format_for, with_surroundings(row))
        return next(filter(None, formats), None)

    def _recognize_format(self, row: Fields, values: Fields) -> None:
        """Set the format from the first row. An empty session leaves that to the next one."""
        known = self.format_for(row) or self._nested_format(row)
        if known is None:
            is_empty_session = [] in row.values() and any(name in row for name in SESSION_LISTS)
            if is_empty_session:
                return
            raise ValueError(self._missing_fields(values))
        if known is UNTIMED_ROUNDS:
            raise ValueError(f"the rows have no times; {GIVE_TIMES}")
        self._format = known
        file_names = spellings(values)

        def as_written(*names: str) -> str:
            return " + ".join(file_names.get(name, name).strip() for name in names)

        self._columns = (
            as_written(known.time),
            as_written(*known.prefixes, known.prompt),
            as_written(known.output),
        )

    def _missing_fields(self, values: Fields) -> str:
        wanted = self._given_fields or "time, prompt length and output length"
        keys = ", ".join(dict.fromkeys(spellings(values).values()))
        return f"no {wanted} among the keys {keys[:600]}; {NAME_THEM}"

    def _add_request(self, line: int, columns: Format, time: float, request: Fields) -> None:
        if self._misreading is None:
            # Many tools write Mooncake's columns, and do not agree on what they count.
            is_guessed = columns.name == GENERIC or columns is MOONCAKE
            self._misreading = MisreadingCheck(request, columns.prompt, is_guessed)
        self._misreading.add(line, time, request)

        prompt = read_tokens(request.get(columns.prompt), "prompt length")
        for name in columns.prefixes:
            prefix = read_tokens(request.get(name), "prefix length")
            prompt = read_tokens(prefix + prompt, "prompt length")  # The sum may exceed the limit.
        output = read_tokens(request.get(columns.output), "output length")
        if columns is MOONCAKE:
            earlier_tokens = self._history.add(request, prompt + output)
            if earlier_tokens:
                prompt = read_tokens(
                    earlier_tokens + prompt, "prompt length with its earlier turns"
                )
                self._with_history += 1
        self._inputs.append(prompt)
        self._outputs.append(output)

    # -- the end of the file

    def why_empty(self) -> str:
        """Explain why the file has yielded no request."""
        tool = self._tool
        if tool is None:
            return "the file has no rows; give a workload with one request a row"
        if self._given_format is not None:
            return self._missing_fields(self._last_skipped)
        return f"no request has {tool.times[0]} and {tool.prompts[0]}; {tool.remedy}"

    def finish(self) -> Requests:
        """Make the checks that need all rows, and return the requests. Raises ValueError."""
        assert self._format is not None, "a file with a request has a format"
        if self._results is None:
            known, time_base = self._interpret_dataset(self._format)
            columns = self._columns
        else:
            known = self._format
            # A tool writes the readings of its clock, which does not start with the run.
            time_base = TimeBase(self._given_unit or str(known.unit), is_absolute=True)
            columns = self._results.columns
        return Requests(
            format=known.name,
            container=self._container,
            columns=columns,
            time_base=time_base,
            times=self._times.times,
            inputs=self._inputs,
            outputs=self._outputs,
            follows=self._times.follows,
            with_history=self._with_history,
            without_request=self._without_request,
        )

    def _interpret_dataset(self, known: Format) -> tuple[Format, TimeBase]:
        """Return the final format, and the meaning of the times. Raises ValueError."""
        assert self._misreading is not None, "the first request creates it"
        times = self._times
        problem = self._misreading.problem(self._inputs, self._outputs, bool(times.follows))
        if problem is not None:
            raise ValueError(problem)
        ambiguous_time = workload_units.check_separators(times, self._given_unit or known.unit)
        may_be_ragpulse = self._may_be_ragpulse and known is MOONCAKE and self._given_unit is None
        if may_be_ragpulse and workload_units.fit_seconds(times.times):
            known = RAGPULSE
        time_base = workload_units.time_base_of(times, known.unit, self._given_unit)
        if ambiguous_time:
            time_base = workload_units.with_point_warning(time_base, ambiguous_time)
        return known, time_base
