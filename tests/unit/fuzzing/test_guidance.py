"""The search by coverage: what it finds, that it repeats, its summary, and its corpus file."""

import json
import sys
from types import SimpleNamespace

import pytest
from toy_engines import Correct, SmallBatches
from toy_recovery import LeaksInOneStep

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.case import Abort, Case, Fault, Request, Setup, Wait, ingredients
from kvpoll.fuzzing.guidance.corpus_file import load_corpus, save_corpus
from kvpoll.fuzzing.guidance.coverage import Coverage
from kvpoll.fuzzing.guidance.scope import Scope
from kvpoll.fuzzing.guidance.tracer import Moment
from kvpoll.spec.source import BadInput
from kvpoll.testing import fuzz

NAME = f"{sys.modules[LeaksInOneStep.__module__].__file__}:LeaksInOneStep"
FAILS = Fault("transfer_fail", "decode", 0.0), Request()

traced = pytest.mark.skipif(sys.version_info >= (3, 15), reason="SlipCover has no build for 3.15")


@pytest.mark.slow
@pytest.mark.long
@traced
def test_an_abort_is_aimed_at_the_step_that_reaches_a_rare_branch(fuzzer, tmp_path):
    # Of the seeds 0 to 3, two find it within 400 cases.
    assert not fuzzer.fuzz(LeaksInOneStep, cases=400, seed=1, sweep="skip").findings
    (finding,) = fuzzer.fuzz(
        LeaksInOneStep, cases=400, seed=1, corpus=tmp_path / "corpus.json", until=bool
    ).findings
    assert finding.broken == ["R1"] and {"transfer_fail", "decode abort"} <= ingredients(
        finding.case
    )


@pytest.mark.slow
@traced
def test_a_seed_repeats_with_any_jobs_and_only_a_corpus_makes_cases_depend_on_coverage(
    fuzzer, tmp_path
):
    (known := tmp_path / "known.json").touch()

    def ran(**more):
        return fuzzer.fuzz(Correct, cases=60, known=known, **more).outcomes

    guided = ran(corpus=tmp_path / "one")
    assert guided == ran(corpus=tmp_path / "three", jobs=3) != ran() == ran(coverage=False)
    assert (tmp_path / "one").read_text() == (tmp_path / "three").read_text() and not any(
        guided.values()
    )


@traced
def test_the_summary_lists_what_never_ran_and_a_stored_case_runs_first(fuzzer, tmp_path):
    def never_ran(case):
        save_corpus(path := tmp_path / "corpus.json", LeaksInOneStep.title, [case])
        status, out = fuzzer.command(NAME, "--cases", 1, "--corpus", path, "--out", tmp_path)
        assert status == 0
        return out.partition("toy_recovery.py\n")[2].partition("toy 1.0")[0].split()

    assert "recompute" in never_ran(Case(steps=(Request(),)))
    assert never_ran(Case(steps=FAILS)) == [
        "LeaksInOneStep.held:",
        "unused",
        "LeaksInOneStep:",
        "shut_down",
    ]


def test_unused_modules_of_a_package_are_listed_after_the_connector(tmp_path):
    files = [tmp_path / name for name in ("admin.py", "connector.py")]
    for each in files:
        each.write_text("def load():\n    return 1\ndef save():\n    return 2\n")
    coverage = Coverage(
        SimpleNamespace(files=map(str, files), scope=Scope(connector=(str(tmp_path),)), untraced=())
    )
    coverage.add([Moment(0, points=((str(files[1]), 2),))])
    assert list(coverage.never_ran().items()) == [
        ("connector.py", ["save"]),
        ("admin.py", ["load", "save"]),
    ]


@traced
def test_a_corpus_loses_only_cases_that_have_run_and_add_nothing(fuzzer, tmp_path):
    redundant, useful = Case(steps=(Abort("decode"), Wait(1), *FAILS)), Case(steps=FAILS)
    unsupported, late = (
        Case(setup=Setup(options=("of_a_later_release",))),
        Case(setup=Setup(slots=3)),
    )
    save_corpus(
        path := tmp_path / "corpus.json", Correct.title, [redundant, useful, unsupported, late]
    )
    path.write_text(path.read_text(), encoding="utf-8-sig", newline="\r\n")
    fuzzer.fuzz(Correct, cases=2, corpus=path)
    with pytest.raises(BadInput, match="give each its own file"):
        fuzzer.fuzz(LeaksInOneStep, cases=1, corpus=path)
    assert load_corpus(path).cases == (unsupported, late, useful)


def interrupt(report):
    if report.corpus:
        raise KeyboardInterrupt


@traced
def test_an_interrupted_search_saves_its_corpus(fuzzer, tmp_path):
    report = fuzzer.fuzz(
        SmallBatches,
        cases=30,
        corpus=(path := tmp_path / "new" / "corpus.json"),
        progress=interrupt,
    )
    assert report.interrupted and list(load_corpus(path).cases) == report.corpus


def test_without_the_tracer_a_search_runs_and_says_so(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "slipcover", None)
    assert "pip install" in fuzz(Correct, cases=1).untraced
    with pytest.raises(BadInput, match="a corpus needs coverage, but SlipCover is missing"):
        fuzz(Correct, cases=1, corpus=tmp_path / "corpus.json")


@pytest.mark.parametrize(
    ("found", "problem"),
    [
        ({"kvpoll_known": 2}, "not a corpus"),
        ({"kvpoll_corpus": 9}, "format 9"),
        ([1], "not a corpus"),
    ],
)
def test_another_file_is_refused_and_left_alone(tmp_path, capsys, found, problem):
    (path := tmp_path / "corpus.json").write_text(json.dumps(found))
    assert perform(["fuzz", NAME, "--corpus", str(path), "--out", str(tmp_path)]) == 2
    assert problem in capsys.readouterr().err and json.loads(path.read_text()) == found
