"""The public names that no release's interface.json has yet."""

import json
import re
from pathlib import Path
from types import SimpleNamespace

import pytest
import snapshot
from support import processes
from support.release_source import CHECKOUT, LAST_COMMIT, unpacked

from kvpoll.testing.conformance import Stage

VARIABLES = {
    "KVPOLL_DEBUG",
    "KVPOLL_LIMIT_SCALE",
    "KVPOLL_ON_PAGES_FREE",
    "KVPOLL_OPTIONS",
    "KVPOLL_WATCH",
}

WATCHER = {
    "kinds": {
        "freed_under_write": "none",
        "lease_read_twice": "likely",
        "lease_shared": "likely",
        "loop_ended": "none",
        "pages_exposed": "possible",
        "pages_overwritten": "likely",
        "room_recreated": "none",
        "room_shared": "likely",
        "stale_read": "likely",
        "unloaded_block": "likely",
        "unloaded_chunk": "likely",
        "unloaded_window": "likely",
    },
    "metrics": ["kvpoll_watch_checked_requests", "kvpoll_watch_wrong_kv_requests"],
}


def test_the_manual_teaches_exactly_the_public_variables():
    manual = "".join(path.read_text("utf-8") for path in (CHECKOUT / "docs").glob("*.md"))
    assert set(re.findall(r"KVPOLL_[A-Z_]+", manual)) == VARIABLES


def test_the_code_reads_each_public_variable():
    assert set(snapshot.integration()["environment"]) >= VARIABLES


def test_the_watchers_names_stay():
    assert snapshot.breaks(WATCHER, snapshot.watcher()) == []


@pytest.mark.slow
def test_returned_objects_keep_the_methods_of_the_last_release(tmp_path):
    release = unpacked(LAST_COMMIT, tmp_path, "reports")
    folders = [release / "src", CHECKOUT / "tests", Path(__file__).parent]
    code = "import json, snapshot; print(json.dumps(snapshot.returned()))"
    variables = {"PYTHONPATH": ":".join(map(str, folders))}
    released = json.loads(processes.run(processes.python("-c", code), variables=variables).stdout)
    assert "Stage.expect_exactly" in released
    assert snapshot.breaks(released, snapshot.returned()) == []


@pytest.mark.parametrize("keyword", ["said", "state"])
def test_expect_exactly_takes_the_keyword_of_each_release(keyword):
    stage = SimpleNamespace(nbytes=8, owner=SimpleNamespace(damage=lambda *_: (3, 0)))
    with pytest.raises(AssertionError, match="when a write is flushed: 3 bytes"):
        Stage.expect_exactly(stage, [], **{keyword: "flushed"})
