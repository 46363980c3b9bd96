"""The test read of a path holds in every interleaving of two requests, and needs each guard."""

import pytest
from support.emulated_cuda.mutants import mutated
from support.path_check_model import FAULTS, SETUPS, marks_of

from kvpoll.statemachine.decode.path_checks import PathCheck, next_step

READ = {"read"}
SENT = {"sent"}
BOTH = READ | SENT
NEITHER = set()

EXPECTED_PATHS = {
    "healthy": {1: READ, 2: BOTH},
    "successor": {1: READ, 2: BOTH},
    "replicas": {1: BOTH, 2: BOTH},
    "cached successor": {1: BOTH, 2: BOTH},
    "unreported key": {1: BOTH, 2: BOTH},
    "one stale region": {1: BOTH, 2: BOTH},
    "no link": {1: SENT, 2: SENT},
    "short ranges": {1: BOTH, 2: BOTH},
    "no answer": {1: SENT, 2: SENT},
    "no fallback": {1: NEITHER, 2: NEITHER},
    "detour": {1: READ, 2: BOTH},
    "never unmapped": {1: SENT, 2: SENT},
}
"""Setup -> number of faults -> whether decode reads the KV or prefill sends it, in any interleaving.

Two faults can delay the library twice in a row, and then even a healthy path is given up.
"""


@pytest.mark.parametrize("faults", [1, pytest.param(2, marks=[pytest.mark.slow, pytest.mark.long])])
@pytest.mark.parametrize("name", SETUPS)
def test_the_unchanged_code_holds_and_takes_the_expected_paths(name, faults):
    assert marks_of(name, faults) == {*FAULTS, *EXPECTED_PATHS[name][faults]}


def test_the_differences_of_two_withdrawn_offers_do_not_add_up():
    with mutated(PathCheck._check, "offer in self._differed", "self._differed"):
        assert "healthy path given up" in marks_of("healthy", 2, until="healthy path given up")


@pytest.mark.parametrize(
    ("function", "old", "new", "setup", "violation"),
    [
        (next_step, "not holds_pages", "False", "healthy", "wrong bytes"),
        (next_step, "answer is None", "answer in (None, UNCHECKED)", "healthy", "wrong bytes"),
        (next_step, "answer == UNCHECKED", "False", "healthy", "failed without a fault"),
        (next_step, "answer == SEND", "False", "no link", "failed without a fault"),
        (next_step, "answer == UNCHECKED", "True", "no link", "repeats for ever"),
        (PathCheck.answer, "self._is_avoided()", "False", "no link", "retried at once"),
        (PathCheck.answer, "self._is_patient()", "False", "healthy", "healthy path given up"),
        (PathCheck.answer, "self._is_patient()", "True", "no answer", "repeats for ever"),
        (PathCheck.answer, "self._facts.has_detour", "False", "detour", "healthy path given up"),
        (PathCheck.takes_detour, "self._is_avoided()", "False", "detour", "repeats for ever"),
        (PathCheck._unread, "self._facts.may_send", "True", "no fallback", "forbidden fallback"),
        (PathCheck._check, "self._is_patient()", "True", "no answer", "every offer waits"),
        (PathCheck.may_continue, "bool(self._checked)", "True", "unreported key", "wrong bytes"),
        (PathCheck.disconnected, "frozenset()", "self._checked", "unreported key", "wrong bytes"),
        (PathCheck.closed, "if self._has_claim", "if False", "successor", "healthy path given up"),
        (PathCheck.closed, "self._facts.stays_mapped", "False", "cached successor", "wrong bytes"),
        (
            PathCheck.answer,
            "if shortest <",
            "if False and shortest <",
            "short ranges",
            "emulated read",
        ),
        (
            PathCheck._check,
            "regions <= self._checked",
            "self._checked",
            "one stale region",
            "wrong bytes",
        ),
        (
            PathCheck._check,
            "samples is None",
            "False",
            "one stale region",
            "wrong bytes",
        ),
        (PathCheck._check, "self._path.differs(samples)", "False", "unreported key", "wrong bytes"),
        (
            PathCheck._check,
            "if offer in self._differed",
            "if True",
            "healthy",
            "healthy path given up",
        ),
        (
            PathCheck._check,
            "if offer in self._differed",
            "if False",
            "one stale region",
            "repeats for ever",
        ),
        (PathCheck._take_claim, " or self._has_claim", "", "successor", "healthy path given up"),
        (
            PathCheck._take_claim,
            "if self._facts.leak",
            "if False",
            "never unmapped",
            "mapped for ever",
        ),
        (PathCheck._take_claim, "self._claims.take(claim)", "None", "replicas", "wrong bytes"),
    ],
)
def test_each_mutant_is_caught(function, old, new, setup, violation):
    with mutated(function, old, new):
        assert violation in marks_of(setup, until=violation)
