"""What real engines did in each incident: the committed page is that of the
committed measurements.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
from builders.engines import main, said

REPORTS = Path(__file__).resolve().parents[3] / "reports" / "results"


def cell(*told: str, held: tuple[int, int, int] = (0, 0, 0), **more: Any) -> dict[str, Any]:
    answers = [{"told": each, "took_s": 1.0 + number} for number, each in enumerate(told)]
    return {
        "answers": answers,
        "held": {"P0": [None, 0, 0], "D0": list(held)},
        "problems": [],
        "ended": [],
        "broken": [],
        **more,
    }


def test_a_cell_says_what_clients_got_and_what_was_held() -> None:
    assert said(cell("the right answer")) == ("sound", "right, 1.0 s", "memory free")
    assert said(cell("prefill_lost", "the right answer")) == (
        "told",
        "1 refused, 1 right, 2.0 s",
        "memory free",
    )
    late = cell("the client has left", held=(3504, 3504, 0))
    assert said(late) == ("held", "left, 1.0 s", "3,504 tokens held after 15 s")
    silent = cell("no answer in 120 s", held=(8, 8, 8), problems=["r0: no answer in 120 s"])
    assert said(silent) == ("bad", "no answer, 1.0 s", "8 tokens held after 60 s")
    assert (
        said(cell("the right answer", ended=["D0"], problems=["D0 ended by itself"]))[2]
        == "a server ended by itself"
    )
    assert said({"why_not": "no"}).look == said(None).look == "none"


def test_the_page_is_that_of_the_measurements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("builders.engines.draw", lambda cells, out: None)
    shutil.copy(REPORTS / "engines.json", tmp_path)
    main(tmp_path)
    assert (tmp_path / "engines.md").read_text() == (REPORTS / "engines.md").read_text()


@pytest.mark.slow
def test_the_measurements_are_drawn(tmp_path: Path) -> None:
    (tmp_path / "figures").mkdir()
    shutil.copy(REPORTS / "engines.json", tmp_path)
    main(tmp_path)
    assert (tmp_path / "figures" / "engines.png").read_bytes()[:4] == b"\x89PNG"
