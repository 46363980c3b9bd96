"""The public names that the last release's interface.json does not settle."""

import re

import snapshot
from support.release_source import CHECKOUT

VARIABLES = {
    "KVPOLL_API_KEY",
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
