"""Refuses workload files whose rows are not what they seem: parts of prompts, rounds without times, or totals."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from kvpoll.sim.inputs.workload_nesting import Fields

PREFIX: Final = re.compile(r"(num)?(shared|cached|reused)?(prefix|history)(len|length|size|tokens|toks)")
ROUND: Final = re.compile(r"(round|turn|step)(idx|index|id|number|no)?")
SESSIONS: Final = ("sessionid", "session", "conversationid", "convid", "chatid", "userid", "id")
TOTAL: Final = re.compile(r"(?i)\s*((grand |sub)?totals?|sum|mean|average|avg|合计|总计):?\s*")

CLOSED_LOOP: Final = (
    "each round of a session starts when the previous one is answered, and kvpoll plays only fixed times; "
    "give each round its own time, or use TraceLab's round_trace.jsonl, which has the recorded ones"
)


class Meaning:
    """Watches the requests of one file. first: its first one. columns: those that are read.

    is_guessed: neither a known format nor the user has said what the columns mean.
    """

    def __init__(self, first: Fields, columns: Sequence[str], is_guessed: bool) -> None:
        self._prompt = columns[1]
        self._prefixes = [name for name in first if is_guessed and PREFIX.fullmatch(name)]
        self._round = next((name for name in first if ROUND.fullmatch(name)), None)
        self._session = next((name for name in SESSIONS if name in first), None)
        self._starts: dict[str, tuple[object, float]] = {}
        self._has_own_times: set[bool] = set()
        self._prefix = ""
        self._labelled: list[int] = []

    def add(self, line: int, time: float, request: Fields) -> None:
        """Take the next request."""
        for name in self._prefixes:
            self._prefix = name if str(request.get(name) or "").strip("0. ") else self._prefix
        if self._round and self._session and True not in self._has_own_times:
            own = request.get(self._round)
            first, start = self._starts.setdefault(str(request.get(self._session)), (own, time))
            self._has_own_times |= {time != start} if own != first else set()
        if isinstance(label := next(iter(request.values())), str) and TOTAL.fullmatch(label):
            self._labelled.append(line)

    def problem(self, inputs: Sequence[int], outputs: Sequence[int]) -> str | None:
        """Why the whole file cannot be played as it is, or None."""
        if self._has_own_times == {False}:
            return f"all rounds of a session have one time: {CLOSED_LOOP}"
        if self._prefix:
            return (
                f"{self._prompt} may or may not include {self._prefix}; if it does, pass --trace-fields "
                f"TIME,{self._prompt},OUTPUT, and otherwise TIME,{self._prefix}+{self._prompt},OUTPUT"
            )
        if 0 < len(self._labelled) <= 2:  # a label that many rows have names a kind of request
            return f"line {self._labelled[0]} sums up other rows, and is no request; delete it"
        for name, place in (("first", 0), ("last", -1)) if len(inputs) > 3 else ():
            if all(0 < 2 * each[place] == sum(each) for each in (inputs, outputs)):
                return f"the {name} row has the total lengths of all others, and is no request; delete it"
        return None


def with_round_time(row: Fields) -> Fields:
    """A round of TraceLab with its time: that of the last input before the model's first output."""
    events, time = row.get("timingevents"), None
    for event in (each for each in events if isinstance(each, dict)) if isinstance(events, list) else ():
        if event.get("event_type") not in ("user_message", "tool_result"):
            return row | {"timingevents": time or event.get("timestamp")}
        time = event.get("timestamp") or time
    return row | {"timingevents": time}
