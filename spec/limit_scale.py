"""Lets a user raise the size limits of files and of a bootstrap server's answers.

The limits protect against a wrong file or a false server. Someone whose input really is that large
sets ``KVPOLL_LIMIT_SCALE``, which multiplies all of them, and each refusal proposes a value.
"""

from __future__ import annotations

import math
import os
import re
from typing import Final

from kvpoll.spec.bad_input import BadInput

SCALE_VARIABLE: Final = "KVPOLL_LIMIT_SCALE"


def scale() -> int:
    """Return the factor by which the user has raised every limit. Raises BadInput."""
    given = os.environ.get(SCALE_VARIABLE, "").strip() or "1"
    if not re.fullmatch(r"[1-9][0-9]{0,5}", given):
        raise BadInput(f"{SCALE_VARIABLE} must be a whole number from 1 to 999999, got {given!r}")
    return int(given)


def how_to_raise(needed: float = 0) -> str:
    """Return the advice for an input of at least ``needed`` times a default limit."""
    # A stream is refused at its first byte too many, so its whole size is not known.
    factor = max(math.ceil(needed), 2 * scale())
    return f"raise the limit with {SCALE_VARIABLE}={factor}"
