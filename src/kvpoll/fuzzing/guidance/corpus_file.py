"""The file in which a corpus is kept between searches.

It holds only cases, and no line numbers, so it survives edits of the tested code.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec

from kvpoll.fuzzing.case import Case, Data, Fault
from kvpoll.fuzzing.given import Given
from kvpoll.fuzzing.playing.cluster import connector_in
from kvpoll.spec import file_limits
from kvpoll.spec.file_access import encoded_for
from kvpoll.spec.source import BadInput

FORMAT: Final = 2
"""Format 2 adds the faults of any library call. A corpus without one is written in format 1."""


class Stored(Data, frozen=True):
    """The contents of a file. tested: the connector's name, without the engine's release."""

    kvpoll_corpus: int
    tested: str = ""
    cases: tuple[Case, ...] = ()

    def cases_for(self, title: str, path: Path) -> tuple[Case, ...]:
        """Return the cases, for a search of the connector with this title.

        Raises BadInput for another connector's corpus, from which this search would drop cases.
        """
        if self.cases and self.tested != connector_in(title):
            raise BadInput(
                f"{path}: is the corpus of {self.tested!r}, not of {connector_in(title)!r}; "
                "give each its own file"
            )
        return self.cases


def load_corpus(path: Path) -> Stored:
    """Read a corpus. A missing file is an empty one.

    Raises BadInput. It does so for a file that cannot be written too, which would otherwise show
    only after the search.
    """
    try:
        path.resolve().parent.mkdir(parents=True, exist_ok=True)
        path.open("a+b").close()
        text = file_limits.CORPUS.text(path)
        if not text.strip():
            return Stored(kvpoll_corpus=FORMAT)
        document = json.loads(text)
        _check_format(document, path)
        return msgspec.convert(document, Stored)
    except OSError as error:
        raise BadInput(
            f"{path}: cannot hold a corpus: {error.strerror}; name a writable file"
        ) from None
    except BadInput:
        raise
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise BadInput(f"{path}: not a corpus ({error}); fix that, or name a new file") from None


def _check_format(document: object, path: Path) -> None:
    """Raise BadInput for an unknown format. Other mistakes show when the document is converted."""
    if not isinstance(document, dict):
        return
    number = document.get("kvpoll_corpus", FORMAT)
    if number not in (1, FORMAT):
        raise BadInput(
            f"{path}: has format {number!r}, but only 1 and {FORMAT} can be read; upgrade kvpoll"
        )


def save_corpus(path: Path, title: str, cases: Sequence[Case]) -> None:
    """Replace the file atomically. Raises BadInput.

    The user's flags are left out, because each search brings its own.
    """
    without_flags = [msgspec.structs.replace(case, given=Given()) for case in cases]
    distinct = list(dict.fromkeys(without_flags))
    number = FORMAT if any(_has_call_fault(case) for case in distinct) else 1
    tested = json.dumps(connector_in(title))
    lines = ",".join(f"\n{msgspec.json.encode(case).decode()}" for case in distinct)
    text = f'{{"kvpoll_corpus": {number}, "tested": {tested}, "cases": [{lines}\n]}}\n'
    try:
        temporary = path.resolve().with_name(f"{path.name}.{os.getpid()}")
        temporary.write_bytes(encoded_for(path, text.encode()))
        temporary.replace(path.resolve())
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None


def _has_call_fault(case: Case) -> bool:
    return any(isinstance(step, Fault) and step.aims_at_call for step in case.steps)
