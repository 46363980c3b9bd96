"""The command line explains itself: every row is described, and every invariant id comes with words."""

from __future__ import annotations

import json

import pytest

from kvpoll.cli import main


def test_list_numbers_describes_every_row(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "numbers", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)["numbers"]
    assert len(rows) >= 20 and [row["name"] for row in rows if len((row["says"] or "").split()) < 5] == []
