"""The known transfer errors of SGLang and vLLM, from ``messages.toml`` and ``causes.toml``."""

from __future__ import annotations

import functools
import itertools
import re
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

from kvpoll.spec.causes import Cause, known_causes, regex_of

_NEVER_ESCAPED: Final = re.compile(r"[\w .:,()-]+")
"""A run of characters that look the same in every log format, also inside JSON."""


class LogMessage(NamedTuple):
    """One kind of error. ``messages.toml`` describes the fields.

    cause: the set-up fault that it stands for, if it is from ``spec/causes.toml``.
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
    remedy: str = ""
    race: str = ""
    cause: Cause | None = None

    @property
    def is_error(self) -> bool:
        """Whether it says what has gone wrong, so that it can be the first error of a log."""
        if self.cause:
            return True
        return not (self.is_general or self.is_normal or self.is_symptom or self.has_traceback)


class Pattern(NamedTuple):
    """One of the texts of a message.

    * parts: its literal parts that no log format escapes, in lower case, the longest first.
    * is_hint: the text only suggests the message's set-up fault.
    """

    message: LogMessage
    regex: re.Pattern[str]
    parts: tuple[str, ...]
    is_hint: bool

    @property
    def anchor(self) -> str:
        """The longest part. Looking for it rules out most lines faster than the regex does."""
        return self.parts[0]


@functools.cache
def known_messages() -> dict[str, LogMessage]:
    """Return all messages, by name."""
    messages = {}
    text = Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")
    for engine, entries in tomllib.loads(text).items():
        for name, entry in entries.items():
            messages[name] = LogMessage(name, engine, **entry)
    for name, cause in known_causes().items():
        # A cause lists its texts and its hints by the program that logs them.
        programs = {**cause.texts, **cause.hints}
        messages[name] = LogMessage(
            name=name,
            engine=", ".join(programs),
            texts=list(itertools.chain(*cause.texts.values(), *cause.hints.values())),
            means=cause.means,
            look_at=cause.check,
            is_general=cause.is_general,
            remedy=cause.remedy,
            cause=cause,
        )
    return messages


@functools.cache
def patterns() -> list[Pattern]:
    """Return the texts of all messages."""
    hints: set[str] = set()
    for cause in known_causes().values():
        hints.update(*cause.hints.values())
    all_patterns = []
    for message in known_messages().values():
        for text in message.texts:
            parts = sorted(_NEVER_ESCAPED.findall(text.lower()), key=len, reverse=True)
            if parts:
                all_patterns.append(Pattern(message, regex_of(text), tuple(parts), text in hints))
    return all_patterns


def message_in(text: str) -> LogMessage | None:
    """Return the message that best explains one error, or None.

    A specific message wins over a general one, then a set-up fault, then the earlier match.
    """
    matches = [
        (pattern.message.is_general, not pattern.message.cause, match.start(), pattern.message.name)
        for pattern in patterns()
        if not pattern.is_hint and (match := pattern.regex.search(text))
    ]
    return known_messages()[min(matches)[-1]] if matches else None
