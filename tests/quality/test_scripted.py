"""The scripted simulations (``support/scripted``) end as their scripts say."""

from dataclasses import replace

import pytest
from support.scripted import FAMILIES, faults
from support.scripted.cases import Case, D, P, problems

from kvpoll.runtime.api import rank_group

QUICK = 11
"""``make test`` runs every eleventh case of a family, and ``make test-slow`` the others."""

KNOWN_BUGS = ()
"""The cases that the protocol fails today."""


@pytest.mark.parametrize("is_quick", [True, pytest.param(False, marks=pytest.mark.slow)], ids=["some", "others"])
@pytest.mark.parametrize("family", FAMILIES)
def test_each_side_ends_as_the_script_says(family, is_quick):
    cases = [each for number, each in enumerate(family()) if (number % QUICK == 0) == is_quick]
    assert {each.name: found for each in cases if each.name not in KNOWN_BUGS and (found := problems(each))} == {}


def test_a_wrong_result_a_late_one_and_an_extra_message_are_reported():
    case = Case("a request", [P(), D()])
    assert problems(case) == []
    for change in ({"legs": [P("aborted"), D()]}, {"legs": [P(), D(by=0.001)]}, {"most": {"Status": 0}}):
        assert len(problems(replace(case, **change))) == 1


def test_a_rank_group_that_frees_pages_with_its_first_rank_is_caught(monkeypatch):
    [case] = [
        each
        for each in faults.lost_messages()
        if each.name == "the Abort of an abort is lost, wait 0, tp 1 to 2, counted"
    ]
    monkeypatch.setattr(rank_group, "free_in_group", lambda profile, free: any(free))
    with pytest.raises(AssertionError, match="keeps pages"):
        problems(case)
