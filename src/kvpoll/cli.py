"""The command ``kvpoll``. Everything behind it is loaded late, so that Ctrl-C is heard from the
first moment.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

BAD_INPUT = 2
INTERRUPTED = 130
"""As shells report it: 128 + SIGINT."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command. Returns the exit status; raises nothing but SystemExit after --help and
    --version.
    """
    try:
        return _load_and_perform(argv)
    except KeyboardInterrupt:
        print("kvpoll: interrupted", file=sys.stderr)
        return INTERRUPTED


def _load_and_perform(argv: Sequence[str] | None) -> int:
    from kvpoll.spec.bad_input import BadInput

    try:
        from kvpoll.commands.verbs import perform
    except BadInput as error:
        # The import reads the protocol's files, within limits that the environment can set.
        print(f"kvpoll: {error}", file=sys.stderr)
        return BAD_INPUT
    return perform(list(sys.argv[1:] if argv is None else argv))
