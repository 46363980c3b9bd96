"""``kvpoll fuzz --against``, on two versions of a toy engine."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import toy_engines
from msgspec.structs import replace
from tools.upstream import witnesses

from kvpoll.commands.verbs import perform
from kvpoll.fuzzing.api import compare
from kvpoll.fuzzing.case import THREAD_HOLD, Abort, Case, Fault, Request, Setup, Wait
from kvpoll.fuzzing.comparing.differences import changes_between
from kvpoll.fuzzing.comparing.hunks import Hunk, Mark
from kvpoll.fuzzing.comparing.order import Queue
from kvpoll.fuzzing.comparing.side import Seen
from kvpoll.fuzzing.comparing.trees import trees_of
from kvpoll.fuzzing.playing.behaviour import NEVER, Behaviour
from kvpoll.fuzzing.playing.router import Ending
from kvpoll.fuzzing.playing.runner import stopped
from kvpoll.fuzzing.refusal import Refusal
from kvpoll.spec.source import BadInput

SOURCE = Path(toy_engines.__file__).read_text(encoding="utf-8")
FAILING = Case(steps=(Fault("transfer_fail", "prefill", 0.0), Request()))
REPORTS_ERROR = "    def failed(self, error):\n        return str(error)\n"
IGNORES_ERROR = REPORTS_ERROR.replace("str(error)", "None")

RACING = """

class Racing(Correct):
    faults = ("thread_hold", "transfer_fail")

    def start(self, node):
        self.owner = SimpleNamespace(open_rooms={})
        self.tables.owners.append(self.owner)
        return super().start(node)

    def decode(self, agent, pool, job):
        self.owner.open_rooms[job.room] = 1
        threading.Thread(target=self.count, args=(job,)).start()
        yield from super().decode(agent, pool, job)
        del self.owner.open_rooms[job.room]

    def count(self, job):
        return self.owner.open_rooms[job.room]
"""


@pytest.fixture
def trees(tmp_path, monkeypatch):
    """Return the function that writes ``../old/toy.py``, and ``toy.py`` with replacements."""
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    monkeypatch.chdir(tmp_path / "new")

    def write(*replacements, source=SOURCE):
        Path("../old/toy.py").write_text(source, encoding="utf-8")
        for before, after in replacements:
            assert before in source
            source = source.replace(before, after)
        Path("toy.py").write_text(source, encoding="utf-8")

    return write


def kinds_of(result):
    return [difference.kind for difference in result.differences]


def labels_of(result):
    return {each.hunk.function: each.label for each in result.hunks}


@pytest.mark.slow
def test_a_regression_is_shrunk_and_its_command_and_its_test_repeat_it(trees, capsys):
    # The old tree's leak is in both, and so is not reported.
    trees((REPORTS_ERROR, IGNORES_ERROR))
    assert perform(["fuzz", "toy.py:KeepsRecordsOfAborts", "--against=../old", "--cases=12"]) == 1
    printed = capsys.readouterr().out
    assert "1 new violation and 0 other differences in 12 of" in printed
    assert "  1. the next transfer of P0 fails after 0 s\n  2. request in room 7001\n" in printed
    command, test = (
        shlex.split(line) for line in printed.splitlines() if line.startswith(("  kvp", "  pyt"))
    )
    assert perform([*command[1:], "--json"]) == 1
    shown = json.loads(capsys.readouterr().out)
    assert [each["what"] for each in shown["differences"]] == ["S5 complete-success, D: wrong KV"]
    assert [(each["function"], each["label"]) for each in shown["hunks"]] == [
        ("Correct.failed", "differs")
    ]

    def pytest_status():
        return subprocess.run([sys.executable, "-m", *test], capture_output=True).returncode

    assert pytest_status() == 1
    trees((REPORTS_ERROR, REPORTS_ERROR.replace("str(error)", 'f"{error}"')))
    assert pytest_status() == 0


@pytest.mark.slow
def test_a_fix_passes_and_shows_what_is_gone(trees):
    trees((IGNORES_ERROR, REPORTS_ERROR), source=SOURCE.replace(REPORTS_ERROR, IGNORES_ERROR))
    result = compare("toy.py:Correct", "../old", case=FAILING)
    assert result and kinds_of(result) == ["gone"]
    assert result.differences[0].finding.broken == ["S5"]


@pytest.mark.slow
def test_a_deleted_statement_is_found(trees):
    trees(("            cause = self.failed(error)\n", ""))
    result = compare("toy.py:Correct", "../old", cases=12)
    assert kinds_of(result) == ["new"] and not result
    assert [(each.hunk.is_deletion, each.label) for each in result.hunks] == [(True, "differs")]


@pytest.mark.slow
def test_a_change_that_no_case_reaches_has_no_verdict_although_its_import_runs(trees):
    trees(
        ("import mmap\n", "import mmap\nimport os\n"),
        ("raise NotImplementedError\n", "os.abort()\n"),
    )
    result = compare("toy.py:Correct", "../old", cases=30)
    assert labels_of(result) == {"": "not reached", "Correct.command": "not reached"}
    (missing,) = result.conclusion.missing
    assert result.conclusion.status() == 4 and "no case has reached the changed code" in missing


@pytest.mark.slow
def test_a_refactoring_passes_but_only_after_each_disturbance_has_been_played(trees):
    trees(("del self.holders[page]", "self.holders.pop(page)"))
    result = compare("toy.py:Correct", "../old", cases=30)
    assert result and (result.differences, labels_of(result)) == ([], {"Correct.free": "reached"})
    (missing,) = compare("toy.py:Correct", "../old", cases=1).conclusion.missing
    assert "raise --budget or --cases" in missing


@pytest.mark.slow
def test_a_file_that_the_target_does_not_load_is_no_change(trees, capsys):
    trees(("import mmap\n", "import mmap  # A comment.\n"))
    Path("other.py").write_text("x = 1\n", encoding="utf-8")
    assert perform(["fuzz", "toy.py:Correct", "--against", "../old"]) == 0
    assert "no file that the target loads has changed" in capsys.readouterr().out


@pytest.mark.slow
def test_a_data_file_that_only_a_failure_reads_is_compared(trees):
    reads = "open(__file__.replace('toy.py', 'words/failed.txt')).read() or None"
    trees(source=SOURCE.replace(REPORTS_ERROR, REPORTS_ERROR.replace("str(error)", reads)))
    for folder, text in (("../old/words", "failed"), ("words", "")):
        Path(folder).mkdir()
        Path(folder, "__init__.py").touch()
        Path(folder, "failed.txt").write_text(text, encoding="utf-8")
    result = compare("toy.py:Correct", "../old", cases=30)
    assert kinds_of(result) == ["new"]
    assert [(each.hunk.file, each.label) for each in result.hunks] == [
        ("words/failed.txt", "differs")
    ]


@pytest.mark.slow
def test_a_renamed_table_is_no_new_leak_but_another_table_is(trees):
    trees(('"failure_records"', '"causes"'))
    renamed = compare("toy.py:KeepsRecords", "../old", case=FAILING)
    assert renamed and kinds_of(renamed) == ["renamed"]
    trees(('{"failure_records": self.records}', '{"pages": self.records}'))
    assert kinds_of(compare("toy.py:KeepsRecords", "../old", case=FAILING)) == ["new", "gone"]


@pytest.mark.slow
def test_a_race_under_a_renamed_hold_is_not_new_but_a_new_race_is(trees):
    trees(("open_rooms", "rooms"), source=SOURCE + RACING)
    renamed = compare("toy.py:Racing", "../old", cases=30)
    assert renamed and kinds_of(renamed) == ["renamed"]
    again = compare("toy.py:Racing", "../old", case=renamed.differences[0].case)
    assert again and kinds_of(again) == ["renamed"]
    safe = RACING.replace("return self.owner.open_rooms[job.room]", "return 0")
    trees((safe, RACING), source=SOURCE + safe)
    (raced,) = compare("toy.py:Racing", "../old", cases=25).new_violations
    assert "KeyError in count" in raced.what and raced.case.steps[0].kind == THREAD_HOLD


@pytest.mark.slow
def test_a_deployment_that_no_longer_starts_is_a_new_violation(trees):
    lenient = SOURCE.replace("assert not self.case.setup.options", "pass")
    trees((lenient, SOURCE), source=lenient)
    result = compare("toy.py:RefusesOption", "../old", case=Case(setup=Setup(options=("window",))))
    assert kinds_of(result) == ["new"] and "does not start" in result.differences[0].after


@pytest.mark.slow
def test_the_same_folder_or_a_tree_that_does_not_import_is_an_error(trees):
    trees(("import mmap\n", "import mmap(\n"))
    with pytest.raises(BadInput, match=r"the new tree: toy\.py cannot be imported: SyntaxError"):
        compare("toy.py:Correct", "../old", case=FAILING)
    trees()
    with pytest.raises(BadInput, match="is the tested code itself"):
        compare("toy.py:Correct", ".", case=FAILING)


def test_a_folder_must_have_a_package_that_the_environment_imports(tmp_path, capsys):
    for folder, message in (("absent", "no such folder"), (".", "has no package")):
        with pytest.raises(BadInput, match=message):
            trees_of(tmp_path / folder)
    (tmp_path / "src/kvpoll").mkdir(parents=True)
    (tmp_path / "src/kvpoll/__init__.py").touch()
    with pytest.raises(BadInput, match="cannot compare two versions of it"):
        trees_of(tmp_path)
    assert perform(["fuzz", "mooncake", "--against", ".", "--seed", "0"]) == 2
    assert "leave out --seed" in capsys.readouterr().err


def test_a_checkout_that_the_environment_does_not_import_is_an_error(tmp_path, monkeypatch):
    for folder in ("old/python", "checkout/python", "installed"):
        (tmp_path / folder / "some_engine").mkdir(parents=True)
        (tmp_path / folder / "some_engine/__init__.py").touch()
    monkeypatch.syspath_prepend(tmp_path / "installed")
    monkeypatch.chdir(tmp_path / "checkout")
    with pytest.raises(BadInput, match=r"put .*checkout/python on PYTHONPATH"):
        trees_of(tmp_path / "old").check_working_directory(["some_engine"])


# -- the differences of two runs

LEG = (7001, 0), "decode"


def seen(ending, held_s=1.0, cleanup_s=0.0, **more):
    return Seen(behaviour=Behaviour({LEG: ending}, {LEG: held_s}, cleanup_s), **more)


@pytest.mark.parametrize(
    ("new", "kinds"),
    [
        (seen(Ending("timeout in room 7002 after 31 s", 30.5)), []),
        (seen(Ending(None, 30.0)), ["result"]),
        (seen(NEVER), ["result"]),
        (seen(Ending("aborted", 30.0)), ["cause"]),
        (seen(Ending("timeout in room 7001 after 40 s", 40.0), held_s=40.0), ["wait"]),
        (seen(Ending("timeout in room 7001 after 30 s", 30.0), held_s=9.0), ["held"]),
        (seen(Ending("timeout in room 7001 after 30 s", 30.0), cleanup_s=30.0), ["held"]),
        (seen(Ending(None, 0.1), unfired=frozenset({"call_fail"})), []),
        (Seen(refusal=Refusal("no stand-in", is_gap=True)), ["refused"]),
    ],
)
def test_each_kind_of_behaviour_is_compared(new, kinds):
    old = seen(Ending("timeout in room 7001 after 30 s", 30.0))
    assert [change.kind for change in changes_between(Case(), old, new, [])] == kinds


@pytest.mark.parametrize(
    ("cause", "kinds"),
    [
        ("KeyError in helper (a/other.py:9): no room", ["renamed"]),
        ("ValueError in send (a/conn.py:5): room", ["new", "gone"]),
    ],
)
def test_an_exception_may_move_but_not_change_its_class(cause, kinds):
    causes = "KeyError in send (a/conn.py:5): room", cause
    old, new = (Seen(violations=tuple(stopped(Case(), text).violations)) for text in causes)
    assert [change.kind for change in changes_between(Case(), old, new, [])] == kinds


@pytest.mark.parametrize("unfired_in", ["old", "new"])
def test_no_violation_is_gone_where_a_fault_fired_in_only_one_tree(unfired_in):
    """A hold names a function, so after a rename only one tree has it."""
    violations = tuple(stopped(Case(), "KeyError in send (a/conn.py:5): 1").violations)
    runs = {"old": Seen(violations=violations), "new": Seen()}
    runs[unfired_in] = runs[unfired_in]._replace(unfired=frozenset({"thread_hold"}))
    assert changes_between(Case(), *runs.values(), []) == []


def test_a_violation_in_a_deployment_that_was_refused_does_not_claim_that_it_passed():
    new = Seen(violations=tuple(stopped(Case(), "KeyError in send (a/conn.py:5): 1").violations))
    befores = [
        changes_between(Case(), old, new, [])[0].before
        for old in (Seen(refusal=Refusal("not supported")), Seen())
    ]
    assert befores == ["it refuses the deployment", "no such violation"]


# -- the order

OPTIONS = "chunks", "mamba", "window", "mla"
SCRIPTS = [(Request(), Wait(turns=turns), Abort("decode")) for turns in range(1, 20)]
CASES = [Case(steps=steps, setup=Setup(options=(o,))) for o in OPTIONS for steps in SCRIPTS]


def first_options(queue, reaches=lambda case: False):
    """Play all cases, and return the options of the first twenty."""
    played = list(_noted(queue, reaches))
    assert sorted(map(CASES.index, played)) == list(range(len(CASES)))
    return [case.setup.options[0] for case in played[:20]]


def _noted(queue, reaches):
    for case in iter(queue.take, None):
        queue.note(case, [Mark("a.py", 0, "new", 1)] if reaches(case) else [])
        yield case


def test_cases_come_first_if_the_change_names_their_option():
    queue = Queue(CASES, [])
    queue.aim([Hunk("a.py", names=frozenset({"free_swa_pages"}))])
    early = first_options(queue)
    assert max(OPTIONS, key=early.count) == "window" and set(early) == set(OPTIONS)


def test_cases_come_first_if_others_with_their_option_have_reached_the_change():
    early = first_options(Queue(CASES, []), lambda case: "mla" in case.setup.options)
    assert max(OPTIONS, key=early.count) == "mla" and set(early) == set(OPTIONS)


def test_a_witness_comes_before_the_cases_that_resemble_it():
    witness = replace(CASES[0], interleaving=5)
    assert Queue(CASES, [witness]).take() == witness


def test_the_witnesses_are_those_that_were_recorded():
    assert witnesses.FILE.read_text(encoding="utf-8") == witnesses.text(), (
        "run tests/tools/upstream/witnesses.py"
    )
