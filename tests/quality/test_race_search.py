"""``kvpoll list races`` finds a race by a description in plain words."""

import functools
import json
import tomllib
from pathlib import Path

import pytest

from kvpoll.cli import main
from kvpoll.sim.outcomes import race_search
from kvpoll.sim.outcomes.catalogue import known_races
from kvpoll.spec.protocol import load

DESCRIPTIONS = tomllib.loads(Path(__file__).with_name("race_descriptions.toml").read_text())
races = functools.cache(lambda: known_races(load()))


@pytest.fixture
def searched(capsys, monkeypatch, tmp_path):
    """Return a function that gives the names of the matching races, and of the nearest."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("kvpoll.sim.outcomes.catalogue.known_races", lambda protocol: races())

    def search(*words):
        assert main(["list", "races", *words, "--json"]) == 0
        answer = json.loads(capsys.readouterr().out)
        return [[race["name"] for race in answer[key]] for key in ("races", "nearest")]

    return search


@pytest.mark.slow
@pytest.mark.parametrize(("half", "found"), [("tuning", 91), ("held_out", 39)])
def test_a_fitting_race_is_among_the_first_five(searched, half, found):
    """The held-out count is the figure in reports/diagnosis.md."""
    missed = {}
    first = 0
    for description, fitting in DESCRIPTIONS[half].items():
        matches, nearest = searched(description)
        shown = (matches + nearest)[:5]
        first += not set(fitting).isdisjoint(shown[:1])
        if set(fitting).isdisjoint(shown):
            missed[description] = shown
    total = len(DESCRIPTIONS[half])
    print(f"Of {total}, {first} are first and {len(missed)} are missed: {missed}")
    assert total - len(missed) >= found


@pytest.mark.parametrize(
    "text", ["late server start", '"late* AND (server: NOT ^start', "/late - server . start?"]
)
def test_quoting_punctuation_and_operators_change_nothing(searched, text):
    matches, nearest = searched(text)
    assert "sglang-25125" in matches
    assert searched(*text.split()) == [matches, nearest]


@pytest.mark.parametrize("words", [["ootstra"], ["the"], ["S1", "abort"], ["n > 1"], ["ERROR"]])
def test_a_literal_match_is_always_found(searched, words):
    literal = {race.name for race in races() if race.matches(words)}
    assert literal and literal <= set(searched(*words)[0])


def test_every_keyword_belongs_to_a_race_or_an_invariant():
    vocabulary = tomllib.loads(Path(race_search.__file__).with_suffix(".toml").read_text())
    known = {key for race in races() for key in (race.name, *race.invariants)}
    assert vocabulary["keywords"].keys() <= known


def test_weak_matches_are_called_the_nearest(searched, capsys):
    assert searched("sglang-25125") == [["sglang-25125"], []]
    matches, nearest = searched("pipeline abort on Tuesdays")
    assert not matches and "sglang-26912" in nearest
    main(["list", "races", "pipeline abort on Tuesdays"])
    assert "Nearest races" in capsys.readouterr().out
    matches, nearest = searched("decode is stuck in KVPoll.WaitingForInput")
    assert nearest and not matches


@pytest.mark.parametrize(
    "text",
    [
        "banana",
        "?!",
        "sglang-99999",
        "[2026-01-02 10:00:00] Prefill batch",
        "ValueError: bootstrap crash",
        "Request 1 timed out after 300.0s in KVPoll.WaitingForInput",
    ],
)
def test_a_log_line_or_an_unrelated_word_gets_no_race(searched, text):
    assert searched(text) == [[], []]
