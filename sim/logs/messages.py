"""The transfer errors that stock SGLang and vLLM log, read from ``messages.toml``."""

from __future__ import annotations

import functools
import re
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

GAP: Final = "{}"
"""Stands for a value in the text of a message."""


class LogMessage(NamedTuple):
    """One kind of error. ``messages.toml`` describes the fields."""

    name: str
    engine: str
    texts: list[str]
    means: str
    look_at: str
    is_general: bool = False
    is_normal: bool = False
    written_by: str = ""


class Pattern(NamedTuple):
    """One text of a message. anchor: its longest part that no log format escapes, in lower case."""

    anchor: str
    regex: re.Pattern[str]
    message: LogMessage


@functools.cache
def known_messages() -> dict[str, LogMessage]:
    """All messages by name."""
    engines = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {name: LogMessage(name, engine, **entry) for engine, own in engines.items() for name, entry in own.items()}


@functools.cache
def patterns() -> list[Pattern]:
    """The texts of all messages."""
    return [
        Pattern(
            max(re.findall(r"[\w .:,()-]+", text.lower()), key=len),
            re.compile(".{0,300}?".join(map(re.escape, text.split(GAP))), re.IGNORECASE),
            message,
        )
        for message in known_messages().values()
        for text in message.texts
    ]
