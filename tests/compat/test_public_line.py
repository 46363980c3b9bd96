"""The public names that the last release's interface.json does not settle."""

import re
from types import SimpleNamespace

import pytest
import snapshot
from support.release_source import CHECKOUT

from kvpoll.testing.conformance import Stage

VARIABLES = {
    "KVPOLL_DEBUG",
    "KVPOLL_LIMIT_SCALE",
    "KVPOLL_OPTIONS",
    "KVPOLL_WATCH",
}


def test_the_manual_teaches_exactly_the_public_variables():
    manual = "".join(path.read_text("utf-8") for path in (CHECKOUT / "docs").glob("*.md"))
    assert set(re.findall(r"KVPOLL_[A-Z_]+", manual)) == VARIABLES


def test_the_code_reads_each_public_variable():
    assert set(snapshot.integration()["environment"]) >= VARIABLES


@pytest.mark.parametrize("keyword", ["said", "state"])
def test_expect_exactly_takes_the_keyword_of_each_release(keyword):
    stage = SimpleNamespace(nbytes=8, owner=SimpleNamespace(damage=lambda *_: (3, 0)))
    with pytest.raises(AssertionError, match="when a write is flushed: 3 bytes"):
        Stage.expect_exactly(stage, [], **{keyword: "flushed"})
