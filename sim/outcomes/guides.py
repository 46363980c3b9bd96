"""The symptoms that are no race, each with the tool and the page that help."""

from __future__ import annotations

import tomllib
from pathlib import Path
from typing import NamedTuple


class Guide(NamedTuple):
    """One entry of ``guides.toml``. ``keywords`` are further words by which it is found."""

    name: str
    symptom: str
    keywords: str
    advice: str
    page: str

    def as_json(self) -> dict[str, object]:
        """Return what an answer shows of it."""
        return {key: value for key, value in self._asdict().items() if key != "keywords"}


def known_guides() -> list[Guide]:
    """Read all guides."""
    table = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return [Guide(name, **entry) for name, entry in table.items()]
