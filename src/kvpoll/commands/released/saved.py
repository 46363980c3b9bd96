"""Files that stand in for a flag of the first release.

They are kept for the command that repeats a run.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from kvpoll.spec.file_access import create_text


def saved(stem: str, text: str) -> str:
    """Write a generated TOML file below ``.kvpoll/``, named after its content. Returns its path."""
    path = Path(".kvpoll") / f"{stem}-{hashlib.sha256(text.encode()).hexdigest()[:8]}.toml"
    with create_text(path) as file:
        file.write(text)
    return str(path)
