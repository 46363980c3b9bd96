"""Keeps exceptions that belong to no single request out of SGLang's scheduler, where they would end the server."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

logger = logging.getLogger(__name__)

REPEAT_S: Final = 60.0
"""An exception that recurs in every scheduler step is logged at this interval."""

_logged_s: dict[tuple[str, type], float] = {}


@contextmanager
def logged(activity: str) -> Iterator[None]:
    """Log an exception of the block, and continue after the block."""
    try:
        yield
    except Exception as error:
        kind, now_s = (activity, type(error)), time.monotonic()
        if kind not in _logged_s or now_s - _logged_s[kind] >= REPEAT_S:
            _logged_s[kind] = now_s
            logger.exception("kvpoll: internal_error while %s", activity)
