"""The search over virtual processes, tagged memory and a stand-in library, on toy engines with
planted mistakes.
"""

import base64
import gzip
import itertools
import json
import re

import pytest
import toy_engines

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.case import START_FAULTS, Case, Fault, Request, ingredients
from kvpoll.fuzzing.generation.generator import generate
from kvpoll.spec import trace
from kvpoll.spec.source import BadInput


def words_for(name, tmp_path, *words):
    return f"{toy_engines.__file__}:{name}", "--out", str(tmp_path / "out"), *map(str, words)


def test_a_correct_engine_has_no_finding_and_jobs_share_the_cases(fuzzer):
    report = fuzzer.fuzz(toy_engines.SmallBatches, cases=12, jobs=2)
    assert (report.findings, report.cases, report.loaded) == ([], 12, 12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "broken", "needs", "shown"),
    [
        (
            "FreesEarly",
            "S1",
            {"decode abort"},
            r"a write from decode \(fuzzing/toy_engines.py:\d+\)",
        ),
        (
            "IgnoresErrors",
            "S5",
            {"transfer_fail"},
            r"logged in failed \(fuzzing/toy_engines.py:\d+\) by D0: ignoring",
        ),
        ("Leaks", "R1", {"transfer_fail"}, "1 in pages"),
        (
            "Raises",
            "S10",
            None,
            r"AssertionError in free \(fuzzing/toy_engines.py:\d+\): assert cause is None",
        ),
    ],
)
def test_one_mistake_is_one_finding_with_its_source_line(
    fuzzer, tmp_path, capsys, name, broken, needs, shown
):
    (finding,) = fuzzer.fuzz(getattr(toy_engines, name), cases=60).findings
    assert broken in finding.broken and finding.is_shrunk and re.search(shown, repr(finding))
    # that only widens the race
    assert needs in (None, ingredients(finding.case) - {"transfer_slow"})
    finding.save(path := tmp_path / "finding.jsonl")
    assert fuzzer.replay(toy_engines.Correct, path).broken == []
    assert perform(["validate", str(path), "--json"]) == 1
    assert [
        each["invariant"] for each in json.loads(capsys.readouterr().out)["violations"]
    ] == finding.broken


@pytest.mark.slow
def test_other_ways_to_one_mistake_are_saved_as_variants_of_its_finding(fuzzer, tmp_path):
    status, out = fuzzer.command(*words_for("KeepsRecords", tmp_path, "--cases", 60, "--json"))
    assert status == 1
    (finding,) = json.loads(out)["findings"]
    runs = list(
        fuzzer.replay_all(
            toy_engines.KeepsRecords, [each["file"] for each in (finding, *finding["variants"])]
        )
    )
    assert all(each.broken == ["R1"] for each in runs)
    assert {"decode abort", "transfer_fail"} <= {
        name for each in runs for name in ingredients(each.case)
    }


def test_an_exception_that_a_future_only_logs_is_reported(fuzzer):
    found = fuzzer.replay(
        toy_engines.RaisesInCallback, Case(steps=(Fault("transfer_fail", "decode", 0), Request()))
    )
    assert found.broken == ["S10"] and "IndexError in <lambda> (fuzzing/toy_engines.py" in repr(
        found
    )


def test_an_engine_may_exit_on_a_fault_in_its_start_but_not_hang_or_come_up_broken(fuzzer):
    cases = {kind: Case(steps=(Fault(kind, "decode", 3),)) for kind in START_FAULTS}
    for kind, found in zip(
        cases, fuzzer.replay_all(toy_engines.Restarts, list(cases.values())), strict=True
    ):
        faults = [each.kind for each in found.events if isinstance(each, trace.FaultBegan)]
        stops = sum(isinstance(each, trace.NodeStopped) for each in found.events)
        assert (found.broken, faults[1], stops) == ([], kind, 1 if kind == "start_block" else 2)
    for mistaken in (toy_engines.StartsUnregistered, toy_engines.HangsInStart):
        assert "L4" in fuzzer.replay(mistaken, cases["register_fail"]).broken
    drawn = itertools.islice(generate(0, toy_engines.Restarts), 200)
    assert set().union(*map(ingredients, drawn)) >= {*START_FAULTS}


def test_a_case_repeats_event_for_event_whatever_ran_before(fuzzer):
    cases = list(itertools.islice(generate(1, toy_engines.FreesEarly), 10))
    forward, backward = (
        [each.events for each in fuzzer.replay_all(toy_engines.FreesEarly, cases[::by])]
        for by in (1, -1)
    )
    assert forward == backward[::-1]


@pytest.mark.slow
def test_only_a_finding_that_is_not_known_fails_the_run_and_its_page_shows_what_happened(
    fuzzer, tmp_path
):
    known = ["--cases", 60, "--known", path := tmp_path / "known.json"]
    assert fuzzer.command(*words_for("Leaks", tmp_path, *known, "--update-known")).status == 0
    path.write_text(
        path.read_text().replace('"needs"', '"note": "für später", "needs"'), encoding="utf-8-sig"
    )
    assert fuzzer.command(*words_for("Leaks", tmp_path, *known, "--seed", 1)).status == 0
    status, out = fuzzer.command(*words_for("LeaksAndFreesEarly", tmp_path, *known, "--json"))
    assert status == 1
    report = json.loads(out)
    assert report["known"] > 0 and [
        each["violations"][0]["invariant"] for each in report["findings"]
    ] == ["S1"]
    page = tmp_path / "page.html"
    assert perform(["view", report["findings"][0]["file"], "--out", str(page)]) == 0
    data = gzip.decompress(
        base64.b64decode(re.search(r"H4sI[\w+/=]+", page.read_text())[0])
    ).decode()
    assert all(
        text in data for text in ("toy 1.0", "sends notification to P0", "write lands in KV pages")
    )


def test_a_violation_that_does_not_repeat_is_saved_and_fails_the_run(fuzzer, tmp_path):
    status, out = fuzzer.command(*words_for("FailsOnce", tmp_path, "--cases", 2, "--seed", 2))
    assert status == 1
    (saved,) = (tmp_path / "out").glob("*.jsonl")
    assert "(did not repeat)" in out and '"Misread"' in saved.read_text()


def test_a_search_that_has_tested_nothing_is_an_error(fuzzer):
    with pytest.raises(BadInput, match="no case ran"):
        fuzzer.fuzz(toy_engines.Correct, budget_s=1e-6)
    with pytest.raises(BadInput, match="no KV was transferred"):
        fuzzer.fuzz(toy_engines.Recomputes, cases=1)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("known", "not a file of known findings"),
        ('{"kvpoll_known": 3, "other": 1}', "has format 3"),
        ('{"kvpoll_known": 1, "known": [{"invariant": "R1"}]}', "missing required field `symptom`"),
        ('{"kvpoll_known": 1, "known": [{"invariant": "r1", "symptom": ""}]}', "did you mean"),
    ],
)
def test_a_bad_file_of_known_findings_gets_one_line_and_is_kept(tmp_path, capsys, text, problem):
    (path := tmp_path / "known.json").write_text(text)
    assert (
        perform(["fuzz", *words_for("Correct", tmp_path, "--known", path, "--update-known")]) == 2
    )
    (line,) = capsys.readouterr().err.splitlines()
    assert problem in line and path.read_text() == text
