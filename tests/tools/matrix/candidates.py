"""Reads ``candidates.toml``: the bugs that a reading of SGLang's source has suggested."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import Final

import msgspec

from kvpoll.spec.protocol import REFERENCE

FILE: Final = Path(__file__).with_name("candidates.toml")


class Candidate(msgspec.Struct, frozen=True):
    """A suspected bug.

    The matrix settles one that has ``defects``, by exploring the scenario ``model`` for a violation
    of ``invariant``. The ``given`` defects are present with and without the suspected ones. Any
    other candidate has its ``verdict`` and ``evidence`` in the file.
    """

    id: str
    title: str
    claim: str = ""
    advice: str = ""
    defects: tuple[str, ...] = ()
    given: tuple[str, ...] = ()
    model: str = ""
    invariant: str = ""
    verdict: str = ""
    evidence: str = ""

    @property
    def profiles(self) -> tuple[str, str]:
        """The labels of the profiles without and with the suspected defects."""
        return _label(self.given), _label(self.given + self.defects)


def load_candidates() -> list[Candidate]:
    """Return all candidates, in the order of the file."""
    entries = tomllib.loads(FILE.read_text(encoding="utf-8"))["candidate"]
    return msgspec.convert(entries, list[Candidate])


def explorable_candidates() -> list[Candidate]:
    """Return the candidates that the matrix settles."""
    return [candidate for candidate in load_candidates() if candidate.defects]


def _label(defects: tuple[str, ...]) -> str:
    return f"{REFERENCE}+{','.join(defects)}" if defects else REFERENCE
