"""Everything that a release made public is still there. See docs/compatibility.md."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from snapshot import PARTS, breaks, describe
from support.markers import quick

RELEASES = sorted(path.parent for path in Path(__file__).parent.glob("*/interface.json"))


def test_the_pinned_releases_are_found() -> None:
    pinned = {release.name for release in RELEASES}
    assert pinned >= {
        "fe572e7",
        "64d13b9",
        "5966bdc",
        "8503b66d",
        "69f41d4e",
        "2c7cb269",
        "8c2897ef",
        "de251cf4",
        "04520b63",
    }


@pytest.mark.parametrize("part", quick(PARTS, *PARTS.keys() - {"json_keys"}))
def test_nothing_released_is_gone_or_changed(
    part: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    today, found = PARTS[part](), []
    for release in RELEASES:
        pinned = json.loads((release / "interface.json").read_text(encoding="utf-8"))
        assert pinned.keys() <= PARTS.keys()
        found += breaks(pinned[part], today, release.name) if part in pinned else []
    assert not found, "\n".join(found)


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
