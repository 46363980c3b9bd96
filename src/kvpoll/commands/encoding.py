"""Keeps non-ASCII titles, paths and arguments from crashing a command under an ASCII locale."""

from __future__ import annotations

import codecs
import io
import os
import sys
from pathlib import Path
from typing import Final

ERRORS: Final = "kvpoll.escape"
"""The name of the codec error handler for standard output and standard error."""


def restart_in_utf8_mode() -> None:
    """Restart the ``kvpoll`` program in Python's UTF-8 mode, if the locale is ASCII.

    With an ASCII file system encoding Python cannot open a non-ASCII path that a scenario or trace
    names, and the encoding is fixed at startup. Child processes inherit the mode. A program that
    imports kvpoll is never restarted.
    """
    module = getattr(sys.modules["__main__"].__spec__, "name", None)
    is_program = module == "kvpoll.__main__" or Path(sys.argv[0]).name == "kvpoll"
    is_ascii = codecs.lookup(sys.getfilesystemencoding()).name == "ascii"
    if is_program and is_ascii and not sys.flags.utf8_mode:
        # The first -X utf8 wins over a later one.
        command = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONUTF8": "1"})


def escape_unprintable() -> None:
    """Make standard output and standard error escape the characters that their encoding lacks."""
    codecs.register_error(ERRORS, _escape)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=ERRORS)


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    """Escape one character that the stream's encoding lacks.

    An undecoded byte of an argument is written as itself, so that it can be pasted.
    """
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    handler = "surrogateescape" if "\udc80" <= character <= "\udcff" else "backslashreplace"
    return character.encode("ascii", handler), error.start + 1
