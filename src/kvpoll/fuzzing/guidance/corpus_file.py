"""The file in which a corpus is kept between searches. It holds only cases, so it survives edits of
the tested code.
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
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

FORMAT: Final = 2
"""The second adds the faults of any library call. A corpus without one keeps the first."""


class Stored(Data, frozen=True):
    """The contents of a file. tested: the connector's name, without the engine's release."""

    kvpoll_corpus: int
    tested: str = ""
    cases: tuple[Case, ...] = ()

    def cases_for(self, title: str, path: Path) -> tuple[Case, ...]:
        """Raises BadInput for another connector's corpus, from which this search would
        drop cases.
        """
        if self.cases and self.tested != _name(title):
            raise BadInput(
                f"{path}: is the corpus of {self.tested!r}, not of {_name(title)!r}; "
                "give each its own file"
            )
        return self.cases


def _name(title: str) -> str:
    return title.partition(", ")[2] or title


def load_corpus(path: Path) -> Stored:
    """Read a corpus. A missing file is an empty one. Raises BadInput, also if it could not be
    written afterwards.
    """
    try:
        path.resolve().parent.mkdir(parents=True, exist_ok=True)
        path.open("a+b").close()
        data = file_limits.CORPUS.read(path)
        found = json.loads(data) if data.strip() else {"kvpoll_corpus": FORMAT}
        if not isinstance(found, dict) or found.get("kvpoll_corpus", FORMAT) in (1, FORMAT):
            return msgspec.convert(found, Stored)
    except OSError as error:
        raise BadInput(
            f"{path}: cannot hold a corpus: {error.strerror}; name a writable file"
        ) from None
    except BadInput:
        raise
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise BadInput(f"{path}: not a corpus ({error}); fix that, or name a new file") from None
    raise BadInput(
        f"{path}: has format {found['kvpoll_corpus']!r}, but only 1 and {FORMAT} can be read; "
        "upgrade kvpoll"
    )


def save_corpus(path: Path, title: str, cases: Sequence[Case]) -> None:
    """Replace the file. The user's flags are left out, because each search brings its own. Raises
    BadInput.
    """
    plain = dict.fromkeys(msgspec.structs.replace(each, given=Given()) for each in cases)
    lines = ",".join(f"\n{msgspec.json.encode(each).decode()}" for each in plain)
    tested = json.dumps(_name(title))
    faults = (step for case in plain for step in case.steps if isinstance(step, Fault))
    number = FORMAT if any(fault.aims_at_call for fault in faults) else 1
    text = f'{{"kvpoll_corpus": {number}, "tested": {tested}, "cases": [{lines}\n]}}\n'
    try:
        new = path.resolve().with_name(f"{path.name}.{os.getpid()}")
        new.write_text(text, "utf-8")
        new.replace(path.resolve())
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None
