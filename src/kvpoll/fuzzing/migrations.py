"""Brings a stored finding up to date, for ``kvpoll convert``.

Its case and its events are read as they are. But its header has the commands that start the
engines, and those may name a module of kvpoll that has moved since.
"""

from __future__ import annotations

import json
from typing import Any, Final

MOVED: Final = {"kvpoll.testing.fuzzing.": "kvpoll.fuzzing."}
"""The start of a module's name in a stored command -> that of today."""


def upgraded(header: dict[str, Any]) -> dict[str, Any]:
    """Return the header of a finding, with commands that run today."""
    if "commands" not in header:
        return header
    commands = json.dumps(header["commands"])
    for old, new in MOVED.items():
        commands = commands.replace(old, new)
    return header | {"commands": json.loads(commands)}
