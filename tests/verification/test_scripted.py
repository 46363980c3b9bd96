"""The scripted simulations (``support/scripted``) end as their scripts expect."""

import os
from dataclasses import replace

import pytest
from support.part_models import MODELS
from support.scripted import FAMILIES
from support.scripted.cases import Case, Sends, problems
from support.scripted.disturbances import on_rank
from support.scripted.legs import FIRST_ROOM, decode_leg, prefill_leg

from kvpoll.runtime.api import rank_group

STRIDE = 1 if os.environ.get("ALL_SCRIPTS") else 7
"""``make scripted`` runs all cases, and ``make test`` every seventh of each family."""

CASES = {case.name: case for family in FAMILIES for case in family()}


@pytest.mark.parametrize("family", FAMILIES)
def test_each_side_ends_as_the_script_expects(family):
    cases = list(family())[::STRIDE]
    found = {case.name: problems(case) for case in cases}
    assert {name: each for name, each in found.items() if each} == {}


@pytest.mark.parametrize("model", MODELS)
def test_each_part_keeps_its_promises_in_every_interleaving(model):
    assert set(model()) == set()


def test_a_wrong_result_a_late_one_and_an_extra_message_are_reported():
    case = Case("a request", [prefill_leg(), decode_leg()])
    assert problems(case) == []
    for change in (
        {"legs": [prefill_leg(fails="aborted"), decode_leg()]},
        {"legs": [prefill_leg(), decode_leg(by_s=0.001)]},
        {"max_sent": {"Status": 0}},
    ):
        assert len(problems(replace(case, **change))) == 1


def notify_prefill_needlessly(rank):
    rank.notify_prefill(rank.rooms[FIRST_ROOM].incarnation, False)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"sends": [Sends("D0", "Metadata", from_s=0, until_s=1, count=2)]}, "expected 2 from"),
        ({"calls": [on_rank("D0", 1, notify_prefill_needlessly)]}, "needless"),
        (
            {"calls": [on_rank("P0", 1, lambda rank: rank.inbox.working.add(7))]},
            "rooms that the engine works on",
        ),
        (
            {"calls": [on_rank("D0", 1, lambda rank: rank.finder._queried.update(P0=1))]},
            "is not empty",
        ),
    ],
)
def test_a_missing_or_needless_message_and_a_wrong_table_are_reported(change, problem):
    case = Case("a request", [prefill_leg(), decode_leg()], **change)
    assert problem in problems(case)[0]


def test_a_rank_group_that_frees_pages_with_its_first_rank_is_caught(monkeypatch):
    case = CASES["the Abort of an abort is lost, wait 0, tp 1 to 2, counted"]
    monkeypatch.setattr(rank_group, "free_in_group", lambda profile, free: any(free))
    with pytest.raises(AssertionError, match="keeps pages"):
        problems(case)
