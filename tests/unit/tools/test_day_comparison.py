"""The comparison of an operator's day notices each way of being worse."""

import pytest
from msgspec.structs import replace
from tools.day.comparison import ABORTED, RIGHT, WRONG, Episode, regressions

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
