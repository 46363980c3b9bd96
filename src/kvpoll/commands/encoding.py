"""Keeps non-ASCII titles, paths and arguments from crashing a command under a locale that cannot
represent them.
"""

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
    """Replace this process with one in Python's UTF-8 mode, if it is the ``kvpoll`` program under
    an ASCII locale.

    With an ASCII file system encoding Python cannot open a non-ASCII path that a scenario or trace
    names, and the encoding is fixed at startup. Child processes inherit the mode. A program that
    imports kvpoll is never restarted.
    """
    module = getattr(sys.modules["__main__"].__spec__, "name", None)
    is_program = module == "kvpoll.__main__" or Path(sys.argv[0]).name == "kvpoll"
    if (
        is_program
        and not sys.flags.utf8_mode
        and codecs.lookup(sys.getfilesystemencoding()).name == "ascii"
    ):
        # the first -X utf8 wins over a later one
        command = [sys.executable, "-X", "utf8", *sys.orig_argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONUTF8": "1"})


def escape_unprintable() -> None:
    """Make standard output and standard error escape the characters that their encoding lacks."""
    codecs.register_error(ERRORS, _escape)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors=ERRORS)


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    """Encode one character: an undecoded byte of an argument as itself, so that it can be pasted;
    else as \\uXXXX.
    """
    if not isinstance(error, UnicodeEncodeError):
        raise error
    character = error.object[error.start]
    handler = "surrogateescape" if "\udc80" <= character <= "\udcff" else "backslashreplace"
    return character.encode("ascii", handler), error.start + 1
