"""The public workload formats: which columns each has, and in which unit it counts time.

Column names are always *normalized* here (``workload_rows.normalized``).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from kvpoll.sim.inputs.workload_rows import normalized
from kvpoll.spec.source import BadInput

TIME_UNITS: Final = {"s": 1, "ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
"""Unit -> how many of it make a second."""

DATES: Final = "dates"
"""Stands for the unit of a file whose times are dates. They are read as Unix times in seconds."""

SESSION_LISTS: Final = ("requests", "subrequests", "turns")
"""The usual names of a session's list of requests.

The list may have any name. But only under one of these may it be empty, or stand beside the
session's total lengths.
"""

GENERIC: Final = "generic"
"""The name of a format that is no public one, but has common names for its columns."""


class Format(NamedTuple):
    """A format of workload files.

    * time, prompt, output: the columns of the arrival time and the two lengths.
    * unit: that of the time, or None if the format does not tell.
    * markers: further columns that a file must have to be of this format.
    * prefixes: the columns whose tokens are part of the prompt, but not counted in ``prompt``.
    """

    name: str
    time: str
    prompt: str
    output: str
    unit: str | None
    markers: tuple[str, ...] = ()
    prefixes: tuple[str, ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns that a file of this format has."""
        return (self.time, self.prompt, self.output, *self.markers, *self.prefixes)

    def fits(self, names: Collection[str]) -> bool:
        """Return whether a row with these names has all columns of this format."""
        return all(map(names.__contains__, self.columns))


MOONCAKE: Final = Format("Mooncake", "timestamp", "inputlength", "outputlength", "ms")

RAGPULSE: Final = MOONCAKE._replace(name="RAGPulse", unit="s")
"""It has Mooncake's columns, so only its values tell it apart."""

TRACELAB: Final = Format("TraceLab", "timingevents", "inputtokenstotal", "outputtokens", None)

TRACELAB_CSV: Final = Format(
    "TraceLab CSV",
    "arrivaltime",
    "inputlen",
    "outputlen",
    "ms",
    markers=("toolwaitafterms",),
    prefixes=("prefixlen",),
)

UNTIMED_ROUNDS: Final = Format(
    "TraceLab CSV", "roundidx", "inputlen", "outputlen", None, markers=("toolwaitafterms",)
)
"""It has no times, and is recognized only to be refused with that reason."""

FORMATS: Final = (
    TRACELAB,
    TRACELAB_CSV,
    MOONCAKE._replace(name="Qwen-Bailian", unit="s", markers=("chatid", "parentchatid")),
    MOONCAKE,
    Format("Azure LLM inference", "timestamp", "contexttokens", "generatedtokens", None),
    Format("BurstGPT", "timestamp", "requesttokens", "responsetokens", "s"),
    Format("Vidur", "arrivedat", "numprefilltokens", "numdecodetokens", "s"),
    Format("LLMServingSim", "arrivaltimens", "inputtoks", "outputtoks", "ns"),
    Format("Weka", "t", "in", "out", "s", markers=("requests",)),
)
"""The formats that are recognized by their columns. The first one that fits counts."""

_TIME_NAMES: Final = (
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

_UNIT_OF_TIME_COLUMN: Final = {
    name + suffix: suffix or None for suffix in (*TIME_UNITS, "") for name in _TIME_NAMES
}
"""The common names of the time column. Those that end with a unit are preferred."""

_PROMPT_NAMES: Final = (
    "inputtokens",
    "prompttokens",
    "inputlen",
    "promptlen",
    "promptlength",
    "promptsize",
    "isl",
    *(known.prompt for known in FORMATS),
)

_OUTPUT_NAMES: Final = (
    "outputtokens",
    "completiontokens",
    "outputlen",
    "tokensize",
    "osl",
    *(known.output for known in FORMATS),
)


def format_of(names: Collection[str]) -> Format | None:
    """Return the format of a row with these column names, or None if they are not recognized."""
    for known in FORMATS:
        if known.fits(names):
            return known

    def first_present(candidates: Iterable[str]) -> str | None:
        return next((name for name in candidates if name in names), None)

    time = first_present(_UNIT_OF_TIME_COLUMN)
    prompt = first_present(_PROMPT_NAMES)
    output = first_present(_OUTPUT_NAMES)
    if time and prompt and output:
        return Format(GENERIC, time, prompt, output, _UNIT_OF_TIME_COLUMN[time])
    return UNTIMED_ROUNDS if UNTIMED_ROUNDS.fits(names) else None


def named_format(fields: str) -> Format:
    """Return the format that the user has named as "TIME,INPUT,OUTPUT". Raises BadInput.

    INPUT may be a sum, "PREFIX+INPUT". A last word of TIME such as "_ms" or "Ms" gives the unit.
    """
    names = fields.split(",")
    if len(names) != 3 or not all(map(normalized, names)):
        raise BadInput(
            f"--trace-fields {fields!r}: give three names: the time, "
            "the prompt length and the output length"
        )
    time, prompt_sum, output = names
    *prefixes, prompt = map(normalized, prompt_sum.split("+"))
    words = re.findall(r"[A-Z]?[a-z]+|[A-Z]+", time)
    last_word = words[-1].lower() if words else None
    return Format(
        name="custom",
        time=normalized(time),
        prompt=prompt,
        output=normalized(output),
        unit=last_word if last_word in TIME_UNITS else None,
        prefixes=tuple(prefixes),
    )
