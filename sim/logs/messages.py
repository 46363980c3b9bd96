"""The transfer errors that stock SGLang and vLLM log, read from ``messages.toml`` and
``spec/causes.toml``.
"""

from __future__ import annotations

import functools
import re
import tomllib
from pathlib import Path
from typing import NamedTuple

from kvpoll.spec.causes import GAP as GAP
from kvpoll.spec.causes import Cause, known_causes, regex_of


class LogMessage(NamedTuple):
    """One kind of error. ``messages.toml`` describes the fields. cause: the set-up fault that it
    stands for.
    """

    name: str
    engine: str
    texts: list[str]
    means: str
    look_at: str
    is_general: bool = False
    is_normal: bool = False
    written_by: str = ""
    is_symptom: bool = False
    is_specific: bool = False
    has_traceback: bool = False
    cause: Cause | None = None

    @property
    def is_error(self) -> bool:
        """Whether it says what has gone wrong, so that it can be the first error of a log."""
        return bool(self.cause) or not (
            self.is_general or self.is_normal or self.is_symptom or self.has_traceback
        )


class Pattern(NamedTuple):
    """One text of a message. anchor: its longest part that no log format escapes, in lower case.

    parts: all such parts, the longest first.
    """

    anchor: str
    regex: re.Pattern[str]
    message: LogMessage
    is_hint: bool = False
    parts: tuple[str, ...] = ()


@functools.cache
def known_messages() -> dict[str, LogMessage]:
    """All messages by name."""
    engines = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    found = {
        name: LogMessage(name, engine, **entry)
        for engine, own in engines.items()
        for name, entry in own.items()
    }
    for name, cause in known_causes().items():
        texts = [text for own in (*cause.texts.values(), *cause.hints.values()) for text in own]
        found[name] = LogMessage(
            name,
            ", ".join({**cause.texts, **cause.hints}),
            texts,
            cause.means,
            cause.check,
            cause.is_general,
            cause=cause,
        )
    return found


@functools.cache
def patterns() -> list[Pattern]:
    """The texts of all messages."""
    hints = {
        text for cause in known_causes().values() for own in cause.hints.values() for text in own
    }
    return [
        Pattern(parts[0], regex_of(text), message, text in hints, tuple(parts))
        for message in known_messages().values()
        for text in message.texts
        if (parts := sorted(re.findall(r"[\w .:,()-]+", text.lower()), key=len, reverse=True))
    ]


@functools.cache
def families() -> dict[str, re.Pattern[str]]:
    """The wordings of ``families.toml``, by the name of their message."""
    table = tomllib.loads(Path(__file__).with_name("families.toml").read_text(encoding="utf-8"))
    return {name: re.compile("|".join(regexes), re.IGNORECASE) for name, regexes in table.items()}


def family_of(text: str) -> LogMessage | None:
    """The general message that the wording of an unknown error suggests."""
    return next(
        (known_messages()[name] for name, regex in families().items() if regex.search(text)), None
    )
