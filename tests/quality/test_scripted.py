"""The scripted simulations (``support/scripted``) end as their scripts say."""

import os
from dataclasses import replace

import pytest
from support.scripted import FAMILIES
from support.scripted.cases import Case, D, P, problems

from kvpoll.runtime.api import rank_group

STRIDE = 1 if os.environ.get("ALL_SCRIPTS") else 7
"""``make scripted`` runs all cases, and ``make test`` every seventh of each family."""

KNOWN_BUGS = {
    "a long wait for memory, cp": "a CP rank that writes nothing gets no keep-alives, and times out",
    "a long wait for its turn, cp": "a CP rank that writes nothing gets no keep-alives, and times out",
    "P0 drains, dp by lookup, counted": "a draining prefill does not register the DP rank of what it rejects",
    "P0 drains, dp by lookup, uncounted": "a draining prefill does not register the DP rank of what it rejects",
    "a duplicate on D1, -0.5, counted": "a second decode does not learn that prefill has rejected its attempt",
    "a duplicate on D1, 0.5, counted": "a second decode does not learn that prefill has rejected its attempt",
    "decode's ranks have two epochs, 1, 0, counted": "prefill's request fails with room_in_use instead",
}
CASES = {case.name: case for family in FAMILIES for case in family()}


@pytest.mark.parametrize("family", FAMILIES)
def test_each_side_ends_as_the_script_says(family):
    cases = [each for each in family() if each.name not in KNOWN_BUGS][::STRIDE]
    assert {each.name: found for each in cases if (found := problems(each))} == {}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.xfail(reason=why, strict=True)) for name, why in KNOWN_BUGS.items()]
)
def test_a_case_that_the_protocol_fails(name):
    assert problems(CASES[name]) == []


def test_a_wrong_result_a_late_one_and_an_extra_message_are_reported():
    case = Case("a request", [P(), D()])
    assert problems(case) == []
    for change in ({"legs": [P("aborted"), D()]}, {"legs": [P(), D(by=0.001)]}, {"most": {"Status": 0}}):
        assert len(problems(replace(case, **change))) == 1


def test_a_rank_group_that_frees_pages_with_its_first_rank_is_caught(monkeypatch):
    case = CASES["the Abort of an abort is lost, wait 0, tp 1 to 2, counted"]
    monkeypatch.setattr(rank_group, "free_in_group", lambda profile, free: any(free))
    with pytest.raises(AssertionError, match="keeps pages"):
        problems(case)
