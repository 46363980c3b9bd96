"""Opens a user's files: text is UTF-8, a name in .gz means gzip, and no output replaces an input.

A scenario can name a workload, and a profile a defect file, so a command's arguments do not show
all of its inputs. Each reader therefore calls ``note_input``, which ``file_limits`` does for most.
"""

from __future__ import annotations

import contextlib
import gzip
import io
import re
import sys
import zlib
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import IO, Final, cast

from kvpoll.spec.bad_input import BadInput

ENCODING: Final = "utf-8-sig"
"""UTF-8, with or without a byte order mark."""

_WIDE_TEXT: Final = re.compile(rb"(?:[ -~]\0{1,3}){8}")

GZIP_MAGIC: Final = b"\x1f\x8b"
GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)

_inputs: ContextVar[set[Path] | None] = ContextVar("inputs", default=None)


@contextlib.contextmanager
def protecting_inputs() -> Iterator[None]:
    """Refuse to write the files that are read in this context, which is one command."""
    token = _inputs.set(set())
    try:
        yield
    finally:
        _inputs.reset(token)


def note_input(path: Path | str) -> None:
    """Record that the running command reads this file."""
    inputs = _inputs.get()
    if inputs is not None:
        inputs.add(Path(path))


def require_no_input(path: Path) -> None:
    """Raise BadInput if the running command reads this file, under any name."""
    inputs = _inputs.get()
    if inputs is None or not path.is_file():
        return
    # A user's Python file may import others.
    modules = [vars(module).get("__file__") for module in list(sys.modules.values()) if module]
    imported = modules if path.resolve().suffix == ".py" else []
    for source in [*inputs, *filter(None, imported)]:
        with contextlib.suppress(OSError):
            if path.samefile(source):
                raise BadInput(
                    f"{path}: is an input of this command, and would be overwritten; "
                    "choose another name for the output"
                )


def decoded(data: bytes, name: Path | str) -> str:
    """Return the text of a file, or of its first lines. Raises BadInput unless it is UTF-8."""
    refuse_wide_text(data, name)
    try:
        return data.decode(ENCODING)
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise not_utf8(f"{name}:{line}") from None


def refuse_wide_text(start: bytes, name: Path | str) -> None:
    """Raise BadInput if a file starts like UTF-16 or UTF-32.

    Decoding does not notice those, since a zero between letters is valid UTF-8.
    """
    if _WIDE_TEXT.search(start, 0, io.DEFAULT_BUFFER_SIZE):
        raise not_utf8(f"{name}:1")


def not_utf8(where: Path | str) -> BadInput:
    """Return the error for a file in another encoding."""
    return BadInput(
        f"{where}: is not UTF-8 text; save it as UTF-8, or use `iconv -f ITS_ENCODING -t UTF-8`"
    )


def has_gzip_name(path: Path) -> bool:
    """Return whether the name of a file asks for gzip."""
    return path.suffix.lower() == ".gz"


def unpacked_name(path: Path) -> Path:
    """Return the name without .gz, whose suffix says what the file holds."""
    return path.with_suffix("") if has_gzip_name(path) else path


def encoded_for(path: Path, data: bytes) -> bytes:
    """Return the bytes to store in a file of this name."""
    return gzip.compress(data, mtime=0) if has_gzip_name(path) else data


def create_text(path: Path) -> IO[str]:
    """Open a text file for writing, and create its folder if need be. Raises BadInput."""
    require_no_input(path)
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # A file name in the text may be undecodable.
        if has_gzip_name(path):
            return io.TextIOWrapper(gzip.GzipFile(path, "wb", mtime=0), "utf-8", "replace")
        return path.open("w", encoding="utf-8", errors="replace")
    except OSError as error:
        raise BadInput(
            f"{path}: cannot be written: {error.strerror}; choose another path"
        ) from None


def is_gzipped(path: Path) -> bool:
    """Return whether a file is named .gz, and is gzip. Earlier releases wrote plain text there."""
    if not has_gzip_name(path):
        return False
    if not path.is_file():  # Looking into a pipe would use up its start.
        return True
    with path.open("rb") as file:
        return file.read(len(GZIP_MAGIC)) == GZIP_MAGIC


@contextlib.contextmanager
def reading(path: Path) -> Iterator[IO[bytes]]:
    """Open an input, and unpack it if need be. Raises OSError, and BadInput for damaged gzip."""
    note_input(path)
    try:
        with gzip.open(path) if is_gzipped(path) else path.open("rb") as file:
            yield cast(IO[bytes], file)
    except GZIP_ERRORS:
        raise BadInput(
            f"{path}: the gzip data is damaged or truncated; fetch the file again"
        ) from None
