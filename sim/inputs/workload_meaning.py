"""Finds workload rows that are not what they seem: parts of prompts, untimed rounds, totals,
grouped digits.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from kvpoll.sim.inputs.workload_nesting import Fields

PREFIX: Final = re.compile(
    r"(num)?(shared|cached|reused)?(prefix|history)(len|length|size|tokens|toks)"
)
ROUND: Final = re.compile(r"(round|turn|step)(idx|index|id|number|no)?")
SESSIONS: Final = ("sessionid", "session", "conversationid", "convid", "chatid", "userid", "id")
TOTAL: Final = re.compile(r"(?i)\s*((grand |sub)?totals?|sum|mean|average|avg|合计|总计):?\s*")

GIVE_TIMES: Final = (
    "give each round its own time. For rounds that start when the previous one is answered, use "
    "TraceLab's columns: session_id, arrival_time (the session's, in ms), round_idx, prefix_len, "
    "input_len, output_len, tool_wait_after_ms"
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

    def problem(self, inputs: Sequence[int], outputs: Sequence[int], has_waits: bool) -> str | None:
        """Why the whole file cannot be played as it is, or None. has_waits: it has turns that wait
        for an answer.
        """
        if self._has_own_times == {False} and not has_waits:
            return f"all rounds of a session have one time; {GIVE_TIMES}"
        if self._prefix:
            return (
                f"{self._prompt} may or may not include {self._prefix}; if it does, pass "
                f"--trace-fields TIME,{self._prompt},OUTPUT, "
                f"and otherwise TIME,{self._prefix}+{self._prompt},OUTPUT"
            )
        if 0 < len(self._labelled) <= 2:  # a label that many rows have names a kind of request
            return f"line {self._labelled[0]} sums up other rows, and is no request; delete it"
        for name, place in (("first", 0), ("last", -1)) if len(inputs) > 3 else ():
            if all(0 < 2 * each[place] == sum(each) for each in (inputs, outputs)):
                return (
                    f"the {name} row has the total lengths of all others, and is no request; "
                    "delete it"
                )
        return None


class History:
    """The tokens so far of each AIPerf session. By default, AIPerf sends them again before each
    turn's own.
    """

    def __init__(self) -> None:
        self._tokens: dict[str, int] = {}

    def before(self, request: Fields, tokens: int) -> int:
        """How many tokens precede a request's prompt. tokens: its own prompt and output.

        Recorded traces have sessions too, with whole prompts. So a row with a time needs an
        explicit ``context_mode``.
        """
        if (session := request.get("sessionid")) in (None, ""):
            return 0
        mode = request.get("contextmode")
        is_partial = (
            str(mode).startswith("deltas") if mode else request.get("timestamp") in (None, "")
        )
        earlier = self._tokens.get(str(session), 0) if is_partial else 0
        self._tokens[str(session)] = earlier + tokens
        return earlier


class ThousandsPoints:
    """Watches the times of one file for text such as 1.500, which many locales write for 1500."""

    _GROUPED: Final = re.compile(r"(?:\d{1,3}|[1-9]\d{0,2}(\.\d{3}))(,\d+)?")

    def __init__(self) -> None:
        self._example = ""
        self._is_possible, self._has_padding = True, False
        self._largest_whole, self._smallest_pointed = -1.0, 1000.0

    def add(self, value: object) -> None:
        """Take the next time or pause."""
        if not self._is_possible or not isinstance(value, str):
            return
        if not (match := self._GROUPED.fullmatch(text := value.strip())):
            self._is_possible = "," in text  # 0.500, 1.5 and 1500 rule it out
        elif match[1] and not match[2]:
            self._example = self._example or text
            self._has_padding |= text.endswith("0")
            self._smallest_pointed = min(self._smallest_pointed, float(text))
        elif not match[2]:
            self._largest_whole = max(self._largest_whole, float(text))

    def doubtful(self, unit: str | None, has_decimal_comma: bool) -> str:
        """A time whose point may group thousands, or "".

        Seconds often have three decimals. They are in doubt only if others lack them, as in 0,
        1.500 or in 900, 1.234.
        """
        is_uneven = self._largest_whole >= (0 if self._has_padding else 10 * self._smallest_pointed)
        return (
            self._example
            if self._is_possible and (unit not in ("s", None) or is_uneven or has_decimal_comma)
            else ""
        )


def with_round_time(row: Fields) -> Fields:
    """A round of TraceLab with its time: that of the last input before the model's first output."""
    events, time = row.get("timingevents"), None
    for event in (
        (each for each in events if isinstance(each, dict)) if isinstance(events, list) else ()
    ):
        if event.get("event_type") not in ("user_message", "tool_result"):
            return row | {"timingevents": time or event.get("timestamp")}
        time = event.get("timestamp") or time
    return row | {"timingevents": time}
