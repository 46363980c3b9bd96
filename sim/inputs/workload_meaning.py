"""Handles workload rows that do not mean what they seem to.

A prompt length may leave out a cached prefix or the session's earlier turns. All rounds of a
session may repeat its start time. A spreadsheet may have added a row of totals. Played as they are,
such rows would silently give another load than the recorded one.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from kvpoll.sim.inputs.workload_nesting import Fields
from kvpoll.sim.inputs.workload_values import is_blank

PREFIX_COLUMN: Final = re.compile(
    r"(num)?(shared|cached|reused)?(prefix|history)(len|length|size|tokens|toks)"
)
ROUND_COLUMN: Final = re.compile(r"(round|turn|step)(idx|index|id|number|no)?")
SESSION_COLUMNS: Final = (
    "sessionid",
    "session",
    "conversationid",
    "convid",
    "chatid",
    "userid",
    "id",
)

TOTAL_LABEL: Final = re.compile(
    r"(?i)\s*((grand |sub)?totals?|sum|mean|average|avg|合计|总计):?\s*"
)
"""The first cell of a row that sums up the others."""

TOTAL_ROWS_MAX: Final = 2
"""If more rows have such a label, it names a kind of request."""

GIVE_TIMES: Final = (
    "give each round its own time. For rounds that start when the previous one is answered, use "
    "TraceLab's columns: session_id, arrival_time (the session's, in ms), round_idx, prefix_len, "
    "input_len, output_len, tool_wait_after_ms"
)


class MisreadingCheck:
    """Watches the requests of one file for signs that it cannot be played as it is.

    * first: the file's first request, which shows its columns.
    * is_guessed: neither a known format nor the user has said what the columns mean.
    """

    def __init__(self, first: Fields, prompt_column: str, is_guessed: bool) -> None:
        self._prompt_column = prompt_column
        self._prefix_columns = list(filter(PREFIX_COLUMN.fullmatch, first)) if is_guessed else []
        self._round_column = next(filter(ROUND_COLUMN.fullmatch, first), None)
        self._session_column = next((name for name in SESSION_COLUMNS if name in first), None)

        self._used_prefix_column = ""
        self._first_rounds: dict[str, tuple[object, float]] = {}  # Its id and time, by session.
        self._has_later_round = False
        self._has_timed_later_round = False
        self._total_lines: list[int] = []

    def add(self, line: int, time: float, request: Fields) -> None:
        """Take the next request."""
        for name in self._prefix_columns:
            is_nonzero = bool(str(request.get(name) or "").strip("0. "))
            if is_nonzero:
                self._used_prefix_column = name

        if self._round_column and self._session_column and not self._has_timed_later_round:
            session = str(request.get(self._session_column))
            round_id = request.get(self._round_column)
            first_id, start = self._first_rounds.setdefault(session, (round_id, time))
            if round_id != first_id:
                self._has_later_round = True
                self._has_timed_later_round = time != start

        first_cell = next(iter(request.values()))
        if isinstance(first_cell, str) and TOTAL_LABEL.fullmatch(first_cell):
            self._total_lines.append(line)

    def problem(self, inputs: Sequence[int], outputs: Sequence[int], has_waits: bool) -> str | None:
        """Return why the whole file cannot be played as it is, or None.

        has_waits: it has turns that wait for an answer, and so need no time of their own.
        """
        if self._has_later_round and not self._has_timed_later_round and not has_waits:
            return f"all rounds of a session have one time; {GIVE_TIMES}"
        if self._used_prefix_column:
            prompt = self._prompt_column
            prefix = self._used_prefix_column
            return (
                f"{prompt} may or may not include {prefix}; if it does, pass "
                f"--trace-fields TIME,{prompt},OUTPUT, and otherwise TIME,{prefix}+{prompt},OUTPUT"
            )
        if 0 < len(self._total_lines) <= TOTAL_ROWS_MAX:
            return f"line {self._total_lines[0]} sums up other rows, and is no request; delete it"
        for name, index in (("first", 0), ("last", -1)):
            if _is_sum_of_others(inputs, index) and _is_sum_of_others(outputs, index):
                return (
                    f"the {name} row has the total lengths of all others, and is no request; "
                    "delete it"
                )
        return None


def _is_sum_of_others(lengths: Sequence[int], index: int) -> bool:
    if len(lengths) <= 3:  # Among so few, that may be chance.
        return False
    return lengths[index] > 0 and lengths[index] == sum(lengths) - lengths[index]


class SessionHistory:
    """Counts the tokens of each AIPerf session, which AIPerf sends again before each turn's own."""

    def __init__(self) -> None:
        self._tokens: dict[str, int] = {}

    def add(self, request: Fields, own_tokens: int) -> int:
        """Take a request with its prompt and output tokens. Returns how many precede its prompt."""
        session = request.get("sessionid")
        if is_blank(session):
            return 0
        mode = request.get("contextmode")
        if mode:
            lacks_history = str(mode).startswith("deltas")
        else:
            # Recorded traces have sessions too. Their rows have times, and whole prompts.
            lacks_history = is_blank(request.get("timestamp"))
        earlier_tokens = self._tokens.get(str(session), 0) if lacks_history else 0
        self._tokens[str(session)] = earlier_tokens + own_tokens
        return earlier_tokens


def is_ragpulse(row: Fields) -> bool:
    """Return whether a row has RAGPulse's groups of hashes, and its time as text."""
    hashes = row.get("hashids")
    has_groups = isinstance(hashes, dict) and "passages_ids" in hashes
    return has_groups and isinstance(row.get("timestamp"), str)


def with_round_time(row: Fields) -> Fields:
    """Replace the events of a TraceLab round by the time of its request."""
    events = row.get("timingevents")
    return row | {"timingevents": _request_time(events) if isinstance(events, list) else None}


def _request_time(events: list[object]) -> object:
    """Return the time of the last input before the model's first output, or else of that output."""
    time = None
    for event in events:
        if not isinstance(event, dict):
            continue
        if event.get("event_type") not in ("user_message", "tool_result"):
            return time or event.get("timestamp")
        time = event.get("timestamp") or time
    return time
