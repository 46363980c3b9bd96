"""The rules of bugs.toml can match their own bugs, and the report shows the stored results."""

import json

import pytest
from tools.upstream.known_bugs import BUGS
from tools.upstream.recall import PAGE, STORE, with_tables

RESULTS = json.loads(STORE.read_text())
WITNESSED = [bug for bug in BUGS if bug.witness]


def test_each_bug_has_a_witness_or_a_reason():
    assert [bug.title for bug in BUGS if bool(bug.witness) == bool(bug.no_witness)] == []


@pytest.mark.parametrize("bug", WITNESSED, ids=lambda bug: bug.title)
def test_a_witness_fits_the_rule_of_its_bug_and_has_passed_with_the_fix(bug):
    replayed = RESULTS[bug.title]["witness"]
    assert bug.has_trigger(bug.witness)
    assert bug.shown_in(replayed["before"])
    assert not bug.shown_in(replayed["after"])


def test_the_report_shows_the_stored_results():
    assert PAGE.read_text() == with_tables(PAGE.read_text(), RESULTS)
