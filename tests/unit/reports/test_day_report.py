"""The comparison of an operator's day notices each way of being worse, and the committed day has
none.
"""

from pathlib import Path

import pytest
from builders import day
from builders.day import ABORTED, RIGHT, WRONG, Episode, regressions
from msgspec.structs import replace

REPORTS = Path(__file__).parents[3] / "reports" / "results"
THEIRS = Episode(
    "burst", "nixl", {"a": RIGHT, "b": "HTTP 400"}, {"pause": 24.0}, 9, {"/ready": 1}, [], ""
)


@pytest.mark.parametrize(
    ("ours", "says"),
    [
        ({}, None),
        (
            {
                "outcomes": {"a": ABORTED, "b": "HTTP 500"},
                "took": {"pause": 30.0},
                "failed_probes": {},
            },
            None,
        ),
        ({"outcomes": {"a": "HTTP 500"}}, "request 'a': HTTP 500"),
        ({"outcomes": {"b": WRONG}}, "request 'b': wrong"),
        ({"outcomes": {"only here": "HTTP 500"}}, "request 'only here'"),
        ({"took": {"pause": 157.0}}, "pause: 157 s instead of 24"),
        ({"failed_probes": {"/health": 1}, "name": "long pause"}, "/health has failed"),
        ({"ended": ["prefill0"]}, "prefill0 has exited"),
        ({"error": "pause: 500"}, "pause: 500"),
        ({"probes": 0}, "nothing to compare"),
    ],
)
def test_each_way_of_being_worse_is_named(ours, says):
    found = [*regressions(replace(THEIRS, **ours), THEIRS)]
    assert len(found) == bool(says) and all(each.startswith(says) for each in found)


def test_the_page_is_current_and_kvpoll_is_worse_in_no_episode():
    days = day.read(REPORTS / "day.json")
    assert days.keys() == {"vllm", "sglang"} and (REPORTS / "day.md").read_text() == day.page(days)
    assert [
        each for played in days.values() for both in played for each in regressions(*both)
    ] == []
