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

OLD_PATHS = ("kvpoll.engines.sglang_plugin.", "kvpoll.runtime.endpoint.", "kvpoll.testing.fuzzing.")

CALLED_PAGES_FREE = [
    "DecodeEndpoint/members/admit: parameter on_pages_free is gone",
    "PrefillEndpoint/members/admit: parameter on_pages_free is gone",
    "Settings/members/on_pages_free is gone",
    "Settings: parameter on_pages_free is gone",
    *(
        f"{side}Transfer/members/{name} is gone"
        for side in ("", "Prefill", "Decode")
        for name in ("pages_free", "wait_pages_free")
    ),
]

WITHOUT_EFFECT = [
    "DecodeTransfer/members/publish: parameter row is gone",
    "Settings/members/destinations is gone",
    *(
        f"transports.interface.Caps: parameter {name} is gone"
        for name in ("*released", "cancel", "copies_max")
    ),
    *(f"Settings: parameter {name} is gone" for name in ("rules", "destinations")),
    "Settings: parameter http_port is no longer at position 24",
    "Settings: parameter skip_checks is no longer at position 25",
    "Settings: parameter allowed_prefills is no longer at position 27",
]

OF_THE_RANKS_CLIENT = [
    f"{side}Endpoint/members/{name} is gone"
    for side in ("", "Prefill", "Decode")
    for name in (
        "clear_row", "committed", "compares_prompt", "finish", "has_own_prompt", "health_changed",
        "is_running", "pages_freed", "pages_taken", "release_of", "setup_finished",
    )
]  # fmt: skip
"""Only an endpoint's own rank called these, and the manual did not show them."""

INTENDED: dict[str, list[str]] = {
    "python_api": [
        "/kvpoll.proof.PropertyResult/members/is_warning is gone",
        "/kvpoll.proof.PropertyResult: parameter is_warning is gone",
        "/kvpoll.runtime.RankGroup: parameter waits_for_device no longer defaults to False",
        "/kvpoll.sim.run: parameter seed no longer defaults to 0",  # None runs seed 0 too.
        *(f"/kvpoll.runtime.{change}" for change in CALLED_PAGES_FREE + WITHOUT_EFFECT),
        *(f"/kvpoll.runtime.{change}" for change in OF_THE_RANKS_CLIENT),
        *(f"/{name} is gone" for name in PINNED["python_api"] if name.startswith(OLD_PATHS)),
    ],
    "json_keys": [
        "/prove/keys: tables[].properties[].is_warning is gone",
        "/prove/keys: tables[].properties[].is_warning: boolean is gone",
    ],
    "flags": [f"/{name} is gone" for name in ("campaign", "check", "matrix", "mutants", "report")],
    "endpoints": [f"/{side}/transfer: on_pages_free is gone" for side in ("prefill", "decode")],
    "integration": [
        "/environment: KVPOLL_ON_PAGES_FREE is gone",
        "/extras: bench is gone",
        "/extras: runtime is gone",
        "/extras: tlc is gone",
    ],
    "returned": ["/Stage.expect_exactly: parameter said is gone"],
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
