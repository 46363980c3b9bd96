"""Scenario files as editors save them and as people paste them."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvpoll.sim.inputs.scenario import Scenario, find, load_scenario
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

TEXT = find("sglang-24772").read_text(encoding="utf-8")


def read(folder: Path, data: bytes) -> Scenario:
    (folder / "saved.toml").write_bytes(data)
    return load_scenario(folder / "saved.toml", load())


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encoding_and_line_ending_do_not_change_it(
    tmp_path: Path, encoding: str, newline: str
) -> None:
    saved = read(tmp_path, TEXT.replace("\n", newline).encode(encoding))
    assert saved.source.text == TEXT and saved.timing.hostile_s == 20


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("title =", "```toml\ntitle =", ":1: not valid TOML: .*; remove the Markdown code fence"),
        ("hostile_s = ", "hostile_s =\u00a0", ":20: not valid TOML: .*U.00A0 NO-BREAK SPACE"),
        ('"P0"', "\u201cP0\u201d", ":24: not valid TOML: .*LEFT DOUBLE QUOTATION MARK"),
        ("hostile_s = 20", 'hostile_s = "20"', ":20: .* got '20'; write it without quotes"),
        ('"requests"', '"REQUESTS"', ":16: unknown workload 'REQUESTS' .did you mean 'requests'"),
    ],
)
def test_a_paste_error_names_its_line_and_fix(
    tmp_path: Path, old: str, new: str, message: str
) -> None:
    with pytest.raises(BadInput, match=message):
        read(tmp_path, TEXT.replace(old, new, 1).encode())


def test_a_unicode_line_separator_in_a_title_does_not_shift_line_numbers(tmp_path: Path) -> None:
    with pytest.raises(BadInput, match=":20: unknown key"):
        read(
            tmp_path,
            TEXT.replace("prefill dies", "prefill\u2028dies")
            .replace("hostile_s", "hostil_s")
            .encode(),
        )
