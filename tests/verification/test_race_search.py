"""``kvpoll list races`` finds a race by a description in plain words."""

import functools
import json
import re
import tomllib
from collections import Counter
from pathlib import Path

import pytest
from support import processes

from kvpoll.cli import main
from kvpoll.sim.outcomes import race_search
from kvpoll.sim.outcomes.catalogue import known_races
from kvpoll.sim.outcomes.guides import known_guides
from kvpoll.spec.protocol import load

DESCRIPTIONS = tomllib.loads(Path(__file__).with_name("race_descriptions.toml").read_text())
TITLES = tomllib.loads(Path(__file__).with_name("issue_titles.toml").read_text(encoding="utf-8"))


@functools.cache
def races():
    return known_races(load())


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
@pytest.mark.parametrize(("half", "found"), [("tuning", 92), ("held_out", 39)])
def test_a_fitting_race_is_among_the_first_five(searched, half, found):
    """The held-out count is the figure in reports/results/diagnosis.md."""
    missed = {}
    first = 0
    for description, fitting in DESCRIPTIONS[half].items():
        matches, nearest = searched(description)
        shown = (matches + nearest)[:5]
        if shown and shown[0] in fitting:
            first += 1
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
    assert literal
    assert literal <= set(searched(*words)[0])


def test_every_keyword_belongs_to_a_race_or_an_invariant():
    vocabulary = tomllib.loads(Path(race_search.__file__).with_suffix(".toml").read_text())
    known = {key for race in races() for key in (race.name, *race.invariants)}
    assert vocabulary["keywords"].keys() <= known


def test_weak_matches_are_called_the_nearest(searched, capsys):
    assert searched("sglang-25125") == [["sglang-25125"], []]
    matches, nearest = searched("pipeline abort on Tuesdays")
    assert not matches
    assert "sglang-26912" in nearest
    main(["list", "races", "pipeline abort on Tuesdays"])
    assert "Nearest races" in capsys.readouterr().out
    matches, nearest = searched("decode is stuck in KVPoll.WaitingForInput")
    assert nearest
    assert not matches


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


@pytest.mark.slow
@pytest.mark.usefixtures("searched")
@pytest.mark.parametrize(("half", "right", "wrong"), [("tuning", 2, 1), ("held_out", 0, 0)])
def test_likely_races_for_real_titles(capsys, half, right, wrong):
    """These counts are the figures in reports/results/diagnosis.md."""
    counts = Counter()
    for title, fitting in TITLES[half].items():
        assert main(["list", "races", title, "--json"]) == 0
        answer = json.loads(capsys.readouterr().out)
        shown = {race["name"] for race in (answer["races"] + answer["nearest"])[:5]}
        likely = {race["name"] for race in answer["likely"]}
        counts["with a race" if fitting else "without"] += 1
        if not shown.isdisjoint(fitting):
            counts["among five"] += 1
        if not likely.isdisjoint(fitting):
            counts["likely, and right"] += 1
        elif likely:
            counts["likely, but another" if fitting else "likely, but none fits"] += 1
    print(counts)
    assert counts["likely, and right"] >= right
    assert counts["likely, but another"] + counts["likely, but none fits"] <= wrong


@pytest.mark.slow
def test_a_symptom_that_fits_no_race_leads_to_a_guide():
    """These counts are the figures in reports/results/diagnosis.md."""
    symptoms = tomllib.loads(Path(__file__).with_name("other_symptoms.toml").read_text())
    found = {text: race_search.search(races(), [text]) for text in symptoms}
    misled = [text for text, ranking in found.items() if ranking.likely]
    guided = [text for text in found if {g.name for g in found[text].guides} & {*symptoms[text]}]
    assert misled == []
    assert len(guided) >= 38, symptoms.keys() - guided


@pytest.mark.usefixtures("searched")
def test_dropped_parameters_lead_to_the_check_of_the_pair(capsys):
    main(["list", "races", "the proxy does not pass kv_transfer_params to decode"])
    printed = capsys.readouterr().out
    assert "kvpoll doctor --pair" in printed.partition("Nearest races")[0]
    main(["list", "races", "transfers go over TCP instead of RDMA"])
    assert capsys.readouterr().out.startswith("This is probably no race")


@pytest.mark.parametrize("guide", known_guides(), ids=lambda guide: guide.name)
def test_a_guide_names_a_page_of_the_manual(guide):
    page, _, anchor = guide.page.partition("#")
    text = (Path(__file__).parents[2] / page).read_text(encoding="utf-8")
    headings = re.findall(r"^#+ (.*)", text.lower().replace(".", ""), re.MULTILINE)
    assert anchor in ["", *(heading.replace(" ", "-") for heading in headings)]


@pytest.mark.usefixtures("searched")
def test_a_race_that_lacks_a_word_is_only_the_nearest(capsys):
    main(["list", "races", "Avoid scheduler crash on stale KV transfer completion, on Tuesdays"])
    before, _, nearest = capsys.readouterr().out.partition("Nearest races")
    assert before.startswith("No race matches")
    assert "vllm-43226" in nearest
    assert "If none fits" in nearest


@pytest.mark.parametrize(
    "text",
    [
        "a retracted request hangs after Decode out of memory happened",
        "Decode out of memory happened, and the retracted request hangs",
    ],
)
def test_words_around_a_known_warning_are_searched(searched, text):
    _, nearest = searched(text)
    assert "sglang-23668" in nearest


@pytest.mark.slow
def test_the_search_needs_no_sqlite():
    program = (
        "import sys; sys.modules['_sqlite3'] = None; from kvpoll.cli import main; "
        "main(['list', 'races', 'frozen after a retraction'])"
    )
    assert "sglang-23668" in processes.run(processes.python("-c", program)).stdout
