"""Nothing that the last release made public goes by accident. See docs/compatibility.md."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from snapshot import PARTS, breaks, describe
from support.markers import quick
from support.release_source import LAST_COMMIT

HERE = Path(__file__).parent
PINNED = json.loads((HERE / LAST_COMMIT / "interface.json").read_text(encoding="utf-8"))

INTENDED: dict[str, list[str]] = {
    "python_api": [
        "/kvpoll.runtime.Layout/members/short_rows_bytes is gone",
        "/kvpoll.runtime.Layout/members/widened_to is gone",
        "/kvpoll.runtime.Layout: parameter widened_to is gone",
        "/kvpoll.runtime.Layout: parameter token_strips is no longer at position 27",
        "/kvpoll.runtime.Layout: parameter block_pages is no longer at position 28",
        "/kvpoll.runtime.RankGroup: parameter waits_for_device is gone",
    ],
    "integration": ["/extras: mooncake is gone"],
}
"""By part of the snapshot, the differences that are meant, as the test below prints them.

If the last release's manual shows the name, the changelog needs the upgrade step. Empty this table
when a release is pinned.
"""


def test_only_the_last_release_has_a_snapshot_and_programs() -> None:
    for name in ("interface.json", "programs"):
        assert [path.parent.name for path in HERE.glob(f"*/{name}")] == [LAST_COMMIT]


@pytest.mark.parametrize("part", quick(PARTS, *PARTS.keys() - {"json_keys"}))
def test_nothing_released_is_gone_or_changed(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert PINNED.keys() <= PARTS.keys()
    today = PARTS[part]()
    found = breaks(PINNED[part], today) if part in PINNED else []
    assert sorted(found) == sorted(INTENDED.get(part, [])), "\n".join(found)


def released(room, attempt=0, *, wait=True): ...


@pytest.mark.parametrize(
    ("today", "is_compatible"),
    [
        (lambda room, attempt=0, rid=None, *, more=1, wait=True: ..., True),
        (lambda room=1, attempt=0, wait=True, **options: ..., True),
        (lambda room, attempt=0: ..., False),
        (lambda number, attempt=0, *, wait=True: ..., False),
        (lambda room, rid=None, attempt=0, *, wait=True: ..., False),
        (lambda room, *, attempt=0, wait=True: ..., False),
        (lambda room, attempt, *, wait=True: ..., False),
        (lambda room, attempt=1, *, wait=True: ..., False),
        (lambda room, attempt=0, *, wait=True, rid: ..., False),
    ],
)
def test_a_signature_may_only_gain_optional_parameters(today: Any, is_compatible: bool) -> None:
    assert (breaks(describe(released), describe(today)) == []) == is_compatible


def test_keys_and_names_may_be_added_but_not_removed() -> None:
    small, large = {"run": {"keys": ["seed"]}}, {"run": {"keys": ["rate", "seed"], "status": 0}}
    assert breaks(small, large) == []
    assert breaks(large, small) == ["/run/keys: rate is gone", "/run/status is gone"]
