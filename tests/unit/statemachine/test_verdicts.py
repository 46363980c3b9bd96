"""The verdicts of pipeline stages, and a simulated pipeline that frees pages by them."""

from __future__ import annotations

import pytest
from support.sim_stage import Played
from tools.mutation.mutants import SMALL

from kvpoll.spec.protocol import load
from kvpoll.spec.trace import Released, WriteSettled
from kvpoll.statemachine.agreement import BOOTSTRAPPING, FAILED, SUCCESS, TRANSFERRING, WAITING
from kvpoll.statemachine.scheduling.verdicts import UNDECIDED, Verdict, Verdicts, own_verdict

REFERENCE = load().profile("reference")
QUIET = Verdict(FAILED, True)


class Part:
    def __init__(self) -> None:
        self.verdict: Verdict | None = None
        self.causes: list[str | None] = []

    def failed_in_pipeline(self, cause: str | None) -> None:
        self.causes.append(cause)


@pytest.mark.parametrize(
    ("reports", "merged"),
    [
        ([Verdict(WAITING), None], Verdict(BOOTSTRAPPING)),
        ([Verdict(SUCCESS), Verdict(WAITING)], Verdict(WAITING)),
        ([Verdict(SUCCESS), Verdict(FAILED, cause="late")], Verdict(FAILED, cause="late")),
        ([QUIET, Verdict(FAILED)], Verdict(FAILED)),
        ([QUIET, None], Verdict(FAILED)),
        ([QUIET, QUIET], QUIET),
    ],
)
def test_the_least_poll_counts_and_every_rank_must_be_quiet(
    reports: list[Verdict | None], merged: Verdict
) -> None:
    assert Verdicts().merge(REFERENCE, reports) == merged


def test_a_rank_is_quiet_only_after_it_has_given_the_transfer_up() -> None:
    assert own_verdict(FAILED, is_given_up=False, pages_free=True) == Verdict(FAILED)
    assert own_verdict(SUCCESS, is_given_up=True, pages_free=False) == Verdict(FAILED)
    assert own_verdict(SUCCESS, is_given_up=True, pages_free=True) == QUIET
    assert own_verdict(TRANSFERRING, is_given_up=False, pages_free=False) == Verdict(WAITING)


def test_only_changes_travel_and_a_final_verdict_closes_the_transfer() -> None:
    verdicts = Verdicts[int, Part]()
    part = Part()
    verdicts.watch(1, part)
    assert part.verdict == UNDECIDED
    assert verdicts.changes({1: UNDECIDED}) == ()
    failed = Verdict(FAILED, cause="late")
    assert verdicts.changes({1: failed}) == ((1, failed),)
    verdicts.apply(1, failed)
    assert part.causes == ["late"]
    assert verdicts.changes({1: Verdict(FAILED, cause="another")}) == ()
    assert list(verdicts.open) == [1]
    verdicts.apply(1, QUIET)
    assert part.verdict == QUIET
    assert not verdicts.open


def test_no_stage_frees_pages_while_another_still_writes() -> None:
    played = Played(SMALL["a late write of one of two stages"] + "[timing]\nhostile_s = 20\n")
    assert played.outcome.violations == {}
    late_s = played.of(WriteSettled, node="P0/pp1")[0].t
    assert played.of(WriteSettled, node="P0/pp0")[0].t < late_s - 1
    for node in ("P0/pp0", "P0/pp1"):
        assert played.of(Released, node=node, pool="kv")[0].t > late_s
