"""Takes the requests from the result files of benchmarks and servers.

Unlike a dataset, such a file also has records that are no request: a cancelled one without
lengths, a tool call, or a logged payload. They are skipped and counted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.sim.inputs.workload_nesting import Fields

COLUMNS: Final = ("time", "prompt", "output")
"""The fields of the rows that ``ResultFile`` returns."""


class Tool(NamedTuple):
    """A program that writes result files.

    * wrote: returns whether a record is one of its own.
    * times, prompts, outputs: where a record may have each value, the best place first.
    * remedy: what to do if a file has no request.
    """

    name: str
    unit: str
    wrote: Callable[[Fields], bool]
    times: Sequence[str]
    prompts: Sequence[str]
    outputs: Sequence[str]
    remedy: str


def _at(record: Fields, path: str) -> Any:
    """Return the value at a dotted path, or None."""
    value: Any = record
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _has_any(*paths: str) -> Callable[[Fields], bool]:
    return lambda record: any(_at(record, path) is not None for path in paths)


def _is_of_dynamo(record: Fields) -> bool:
    return any(str(_at(record, path)).startswith("dynamo.") for path in _enveloped("schema"))


def _is_of_sglang(record: Fields) -> bool:
    # Either benchmark can drive the other engine, so their own keys count before "backend".
    if "total_output_tokens_retokenized" in record:
        return True
    if "total_token_throughput" in record:
        return False
    return "input_lens" in record and str(record.get("backend")).startswith("sglang")


def _enveloped(*paths: str) -> list[str]:
    """Add each path below "event", where Dynamo's file sink puts a record."""
    return [prefix + path for path in paths for prefix in ("event.", "")]


TOOLS: Final = (
    Tool(
        name="AIPerf export",
        unit="ns",
        wrote=_has_any(
            "metadata.record_processor_id",
            "metrics.input_sequence_length.value",
            "metrics.error_isl",
            "input_sequence_length.avg",
        ),
        times=("metadata.request_start_ns", "metadata.timestamp_ns"),
        prompts=(
            "metrics.input_sequence_length.value",
            "metrics.usage_prompt_tokens.value",
            # A request that failed has loaded the server too.
            "metrics.error_isl.value",
        ),
        outputs=("metrics.output_sequence_length.value", "metrics.usage_completion_tokens.value"),
        remedy="give the profile_export.jsonl of a run, which has one record a request",
    ),
    Tool(
        name="Dynamo trace",
        unit="ms",
        wrote=_is_of_dynamo,
        # The envelope's own timestamp tells when the record was written, after the request's end.
        times=_enveloped("request.request_received_ms", "event_time_unix_ms"),
        prompts=_enveloped("request.input_tokens", "request.replay.input_length"),
        outputs=_enveloped("request.output_tokens"),
        remedy="give a trace with request_end records",
    ),
    Tool(
        name="SGLang benchmark",
        unit="s",
        wrote=_is_of_sglang,
        times=("start_times",),
        prompts=("input_lens",),
        outputs=("output_lens",),
        remedy=(
            "SGLang's benchmark saves no arrival times; run it with --output-details and add a "
            'list "start_times" in seconds, or give its rate to a scenario\'s poisson workload'
        ),
    ),
    Tool(
        name="vLLM benchmark",
        unit="s",
        wrote=_has_any("input_lens", "request_goodput", "total_token_throughput"),
        times=("start_times",),
        prompts=("input_lens",),
        outputs=("output_lens",),
        remedy="run `vllm bench serve` with --save-result --save-detailed",
    ),
)


def tool_of(record: Fields) -> Tool | None:
    """Return the program that has written a record, if it is a known one."""
    return next((tool for tool in TOOLS if tool.wrote(record)), None)


class ResultFile:
    """Reads the records of one file, and remembers which of their fields it has used."""

    def __init__(self, tool: Tool) -> None:
        self._paths = dict(zip(COLUMNS, (tool.times, tool.prompts, tool.outputs), strict=True))
        self._used: set[str] = set()

    @property
    def columns(self) -> tuple[str, ...]:
        """The fields that gave the time, the prompt length and the output length."""
        columns = []
        for paths in self._paths.values():
            used = [path for path in paths if path in self._used]
            columns.append(" or ".join(used) or "none")
        return tuple(columns)

    def row_of(self, record: Fields) -> Fields | None:
        """Return a record's ``COLUMNS``, or None if it has no request."""
        chosen: dict[str, str] = {}
        for column, paths in self._paths.items():
            path = next((path for path in paths if _at(record, path) is not None), None)
            if path is not None:
                chosen[column] = path
        if "time" not in chosen or "prompt" not in chosen:
            return None
        self._used.update(chosen.values())
        # A request that ended before its first token has no output length.
        return {"output": 0} | {column: _at(record, path) for column, path in chosen.items()}


def transposed(row: Fields, columns: Sequence[str]) -> Iterator[Fields]:
    """Turn a row with one list for each column into one row a request. Raises ValueError."""
    lists = [row.get(name) for name in columns]
    count = len(row[columns[0]])
    if not all(isinstance(values, list) and len(values) == count for values in lists):
        raise ValueError(f"it lists {count:,} times, but not as many prompt and output lengths")
    for index in range(count):
        yield {name: row[name][index] for name in columns}
