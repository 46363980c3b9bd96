"""A violation is data. Its sentences are for people, and nothing depends on them."""

import json
import pickle
import string
from pathlib import Path

import pytest
from unit.spec.invariants.invariant_traces import BOUNDS
from unit.spec.invariants.test_invariant_stories import STORIES

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.fuzzing.checks.places import placed
from kvpoll.fuzzing.findings.symptoms import symptoms
from kvpoll.judge import Trace
from kvpoll.judge import judge as validate
from kvpoll.spec import trace
from kvpoll.spec.evidence.rendering import KINDS, from_json
from kvpoll.spec.invariants import judge
from kvpoll.spec.protocol import load

HERE = Path(__file__).parent


def violations_of_stories():
    return [
        violated
        for invariant, stories in STORIES.items()
        for story in stories
        for violated in judge(story.events, BOUNDS, [invariant]).violations
    ]


def reword_everything(monkeypatch):
    for kind in KINDS.values():
        monkeypatch.setattr(kind, "TEXT", "something else")


def test_each_sentence_names_only_attributes_of_its_kind():
    for kind in KINDS.values():
        for _, name, _, _ in string.Formatter().parse(kind.TEXT + kind.PLAIN + kind.PULL):
            assert name in (None, "transfer") or hasattr(kind, name), (kind, name)


def test_the_evidence_of_each_monitor_is_typed_and_crosses_processes():
    for violated in violations_of_stories():
        evidence = violated.evidence
        assert evidence.kind != "Remark"
        assert from_json(evidence.as_json()).plain(pulls=True) == evidence.plain(pulls=True)
        assert pickle.loads(pickle.dumps(violated)).evidence == evidence
        stored = trace.decode(trace.encode(violated))
        assert stored == violated
        assert stored.evidence.pairs == evidence.pairs


def test_a_rewording_changes_no_verdict_and_no_symptom(monkeypatch):
    before = list(map(symptoms, violations_of_stories()))
    reword_everything(monkeypatch)
    reworded = violations_of_stories()
    assert {violated.text for violated in reworded} == {"something else"}
    assert list(map(symptoms, reworded)) == before


def test_stored_findings_keep_the_symptoms_that_their_release_gave_them(monkeypatch):
    """Files of known findings hold these keys. The expected ones were written by 0.7.0."""
    reword_everything(monkeypatch)
    for name, expected in json.loads((HERE / "released_symptoms.json").read_text()).items():
        events = []
        stored = Trace(str(HERE.parents[2] / name))
        verdict = validate(
            stored, load(), load().profile("reference"), lambda *_: None, events.append
        )
        violations = placed([broken.violated for broken in verdict.broken.values()], events)
        assert [list(key) for violated in violations for key in symptoms(violated)] == expected, (
            name
        )


def test_a_run_and_a_search_give_their_evidence():
    run = sim.run("sglang-24772", profile="before-sglang-24772")
    search = sim.explore(profile="before-sglang-24772", only=["S3"], first=True)
    for result in (run, search):
        evidence = result.violations[0].evidence
        assert (evidence.kind, evidence.before, evidence.after) == (
            "MovedBack",
            "Failed",
            "WaitingForInput",
        )
    assert run.as_json()["violations"][0]["evidence"]["kind"] == "MovedBack"


@pytest.mark.parametrize(
    ("run", "shown", "recorded"),
    [
        (
            "sglang-26912 --profile before-sglang-27028",
            "3 requests were never released",
            "3 in by_pair",
        ),
        (
            "vllm-47021 --profile reference+expiry-is-compared-across-clocks",
            "page 0 should hold the KV of r1 from P0, but holds page 0 of r2",
            "(attempt 0)",
        ),
        ("room-without-digest", "holds page 0 of another request in room 7", "component P0"),
    ],
)
def test_tables_and_rooms_need_verbose(run: str, shown: str, recorded: str, capsys) -> None:
    main(["run", *run.split()])
    text = " ".join(capsys.readouterr().out.split())
    assert shown in text and recorded not in text
    main(["run", *run.split(), "--verbose"])
    assert recorded in capsys.readouterr().out
