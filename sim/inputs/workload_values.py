"""Reads one cell of a workload file: a number, a count of tokens, or a date.

Such files pass through spreadsheets of any locale. Where "1.500" may mean either 1500 or 1.5, the
reader refuses or warns, because a wrong guess would change the load a thousandfold.
"""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime
from typing import Any, Final

TOKENS_MAX: Final = 100_000_000
"""The longest prompt or output."""

GROUPED: Final = re.compile(
    r"[1-9]\d{0,2}(?P<separator>[,'’ \xa0\u202f])\d{3}(?:(?P=separator)\d{3})*(\.\d+)?"
)
"""A number with a thousands separator other than a point, such as 1,234.5 or 1'234."""

DECIMAL_COMMA: Final = re.compile(r"\d+,\d+|[1-9]\d{0,2}(\.\d{3})+,\d+")
"""A number such as 1,5 or 1.234,5. Note that 1,234 matches ``GROUPED`` too."""

_WHOLE_OR_THOUSANDS: Final = re.compile(r"\s*[1-9]\d{0,2}\.000\s*")


def is_blank(value: object) -> bool:
    """Return whether a cell is missing or empty."""
    return value is None or value == ""


def quoted(value: object) -> str:
    """Return the beginning of a cell, for an error message."""
    return repr(str(value)[:40])


def read_number(value: Any) -> float:
    """Read a number as programs and spreadsheets write it. Returns NaN for anything else."""
    if type(value) not in (int, float, str):
        return math.nan
    try:
        return float(value)
    except OverflowError:
        return math.nan
    except ValueError:
        text = value.strip()
    if grouped := GROUPED.fullmatch(text):
        return float(text.replace(grouped["separator"], ""))
    if DECIMAL_COMMA.fullmatch(text):
        return read_with_decimal_comma(text)
    return math.nan


def read_with_decimal_comma(text: str) -> float:
    """Read a number that matches ``DECIMAL_COMMA``."""
    return float(text.replace(".", "").replace(",", "."))


def read_tokens(value: object, what: str) -> int:
    """Read a length, or count a list of token ids. Raises ValueError, which names it ``what``."""
    if isinstance(value, list) and value and all(type(token) is int for token in value):
        return len(value)
    if is_blank(value):
        raise ValueError(f"the row has no {what}; fill it in, or delete the row")
    if isinstance(value, str) and _WHOLE_OR_THOUSANDS.fullmatch(value):
        raise ValueError(
            f"the {what} {value!r} may have a decimal point or a thousands separator; "
            "use digits only"
        )
    number = read_number(value)
    if not (0 <= number <= TOKENS_MAX and number.is_integer()):
        raise ValueError(
            f"the {what} must be a whole number from 0 to {TOKENS_MAX:,}, got {quoted(value)}"
        )
    return int(number)


def read_date(text: str) -> float:
    """Return the Unix time of a date that starts with its year, or NaN for anything else.

    A date that names no zone is in UTC.
    """
    try:
        moment = datetime.fromisoformat(text.replace("/", "-").removesuffix(" UTC"))
        if moment.tzinfo is None:
            moment = moment.replace(tzinfo=UTC)
        return moment.timestamp()
    except ValueError:
        return math.nan


class ThousandsPoints:
    """Watches the times of one file for text such as 1.500, which many locales write for 1500."""

    _FITS_LOCALE: Final = re.compile(
        r"(?:\d{1,3}|[1-9]\d{0,2}(?P<thousands>\.\d{3}))(?P<decimals>,\d+)?"
    )
    """The numbers below a million, as such a locale writes them."""

    def __init__(self) -> None:
        self._example = ""
        self._may_group = True
        self._has_trailing_zero = False
        self._largest_whole = -1.0
        self._smallest_with_point = 1000.0

    def add(self, value: object) -> None:
        """Take the next time or pause."""
        if not self._may_group or not isinstance(value, str):
            return
        text = value.strip()
        found = self._FITS_LOCALE.fullmatch(text)
        if found is None:
            # Each of 0.500, 1.5 and 1500 rules that locale out.
            self._may_group = "," in text
        elif found["decimals"]:
            return
        elif found["thousands"]:
            self._example = self._example or text
            self._has_trailing_zero |= text.endswith("0")
            self._smallest_with_point = min(self._smallest_with_point, float(text))
        else:
            self._largest_whole = max(self._largest_whole, float(text))

    def ambiguous_time(self, unit: str | None, has_decimal_comma: bool) -> str:
        """Return a time whose point may group thousands, or "" if there is no such doubt."""
        if not self._may_group:
            return ""
        if has_decimal_comma or unit not in ("s", None):
            return self._example
        # Seconds often have three decimals, so they are in doubt only beside whole numbers.
        if self._has_trailing_zero:
            # A writer that pads 1.500 would not have written 0.
            is_suspect = self._largest_whole >= 0
        else:
            # After 900, the time 1.234 is more likely 1234.
            is_suspect = self._largest_whole >= 10 * self._smallest_with_point
        return self._example if is_suspect else ""
