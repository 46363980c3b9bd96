"""Gives an unknown error a general message by its wording, from ``families.toml``."""

from __future__ import annotations

import functools
import re
import tomllib
from pathlib import Path

from kvpoll.spec.messages import LogMessage, known_messages


@functools.cache
def families() -> dict[str, re.Pattern[str]]:
    """Return the wordings, by the name of their message."""
    text = Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")
    return {
        name: re.compile("|".join(regexes), re.IGNORECASE)
        for name, regexes in tomllib.loads(text).items()
    }


def family_of(text: str) -> LogMessage | None:
    """Return the general message that the wording of an unknown error suggests, if any."""
    for name, regex in families().items():
        if regex.search(text):
            return known_messages()[name]
    return None
