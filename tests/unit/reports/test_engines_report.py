"""What real engines did in each incident: the committed page is that of the
committed measurements.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import msgspec
import pytest
from builders.engines import Measurement, Severity, main, summarize_cell

REPORTS = Path(__file__).resolve().parents[3] / "reports" / "results"


def cell(*told: str, held: tuple[int, int, int] = (0, 0, 0), **more: Any) -> Measurement:
    answers = [{"told": each, "took_s": 1.0 + number} for number, each in enumerate(told)]
    recorded = {
        "answers": answers,
        "held": {"P0": [None, 0, 0], "D0": list(held)},
        "problems": [],
        "ended": [],
        "broken": [],
        **more,
    }
    return msgspec.convert(recorded, Measurement)


def test_a_cell_says_what_clients_got_and_what_was_held() -> None:
    assert summarize_cell(cell("the right answer")) == (
        Severity.SOUND,
        "right, 1.0 s",
        "memory free",
    )
    assert summarize_cell(cell("prefill_lost", "the right answer")) == (
        Severity.REFUSED,
        "1 refused, 1 right, 2.0 s",
        "memory free",
    )
    late = cell("the client has left", held=(3504, 3504, 0))
    assert summarize_cell(late) == (Severity.HELD, "left, 1.0 s", "3,504 tokens held after 15 s")
    silent = cell("no answer in 120 s", held=(8, 8, 8), problems=["r0: no answer in 120 s"])
    assert summarize_cell(silent) == (Severity.BAD, "no answer, 1.0 s", "8 tokens held after 60 s")
    assert (
        summarize_cell(cell("the right answer", ended=["D0"], problems=["D0 ended by itself"]))[2]
        == "a server ended by itself"
    )
    assert (
        summarize_cell(Measurement(why_not="no")).severity
        == summarize_cell(None).severity
        == Severity.NONE
    )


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
