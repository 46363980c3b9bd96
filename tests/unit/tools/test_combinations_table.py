"""The table covers every pair, its rule fails what it should, and the pages show the stored
results.
"""

import pytest
from tools.combinations import pages, results
from tools.combinations.results import BUILT_IN, KVPOLL, LAST_RELEASE, RIGHT
from tools.combinations.table import ROWS, possible_rows, rows_of


@pytest.mark.parametrize("engine", pages.ENGINES)
def test_every_possible_pair_of_settings_is_in_a_row(engine):
    possible = possible_rows(engine)
    assert set(rows_of(engine)) <= set(possible)
    assert {each for row in rows_of(engine) for each in row.pairs()} == {
        each for row in possible for each in row.pairs()
    }


def record(ours, *others):
    outcomes = zip((KVPOLL, BUILT_IN, LAST_RELEASE), (ours, *others), strict=False)
    return {
        "engine": "vllm 1",
        "version": "1",
        "checks": {},
        **{name: {"case": each} for name, each in outcomes},
    }


@pytest.mark.parametrize(
    ("own", "another", "fails"),
    [
        (record(RIGHT), record(RIGHT), False),
        (record(RIGHT) | {"checks": {"memory": "held"}}, record(RIGHT), True),
        (record("HTTP 500", RIGHT, "HTTP 500"), record(RIGHT), True),
        (record("HTTP 500", "HTTP 500", RIGHT), record(RIGHT), True),
        (record("HTTP 500", "no answer", "HTTP 500"), record(RIGHT), False),
        (record("HTTP 500"), record("HTTP 500", "HTTP 500", "HTTP 500"), True),
        (record("HTTP 400: a"), record("HTTP 400: b", "no answer", "HTTP 400"), False),
        (
            record("HTTP 400"),
            record("HTTP 400", "no answer", "HTTP 400") | {"engine": "vllm 2"},
            True,
        ),
        (
            record("wrong answer 1"),
            record("wrong answer 2", "wrong answer 2", "wrong answer 2"),
            True,
        ),
    ],
)
def test_a_missed_case_fails_unless_both_others_are_known_to_miss_it(own, another, fails):
    assert bool(results.failures(own, {"another": another})) == fails


def test_a_row_that_has_not_run_says_so():
    records = {ROWS[0].name: record(RIGHT), ROWS[1].name: record("HTTP 500")}
    engine = ROWS[0].engine
    text = pages.support_tables({f"{engine} 1": records, f"{engine} 2": {}})
    assert "1 passed, 1 **failed**, 1 **not run**" in text
    assert "| 3 **not run** |" in text, "another release has results of its own"


def test_a_result_replaces_only_that_of_its_own_release(tmp_path, monkeypatch):
    monkeypatch.setattr(results, "FILE", tmp_path / "results.json")
    older = record(RIGHT)
    newer = record("HTTP 500") | {"engine": "vllm 2"}
    results.store("row", older)
    results.store("row", newer)
    assert results.load() == {"vllm 1": {"row": older}, "vllm 2": {"row": newer}}


def test_the_pages_show_the_stored_results():
    assert [path.name for path, text in pages.texts().items() if path.read_text() != text] == [], (
        "make combinations"
    )
