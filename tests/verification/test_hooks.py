"""Hooks: the examples of public reports, changes to every step, and a user's mistakes."""

import functools
import inspect
import json
import re
import shlex
from pathlib import Path
from typing import NamedTuple

import pytest
from builders import defect_pages
from support import processes
from support.generated_runs import run_sample
from support.markers import quick

from kvpoll import sim
from kvpoll.cli import main
from kvpoll.sim import hooks
from kvpoll.sim.hooks import DecodeHooks
from kvpoll.sim.hooks.decisions import HOOKS_OF
from kvpoll.sim.hooks.loading import PARTS, checked, steps_of
from kvpoll.sim.inputs.model import PULL_SETTINGS
from kvpoll.spec.protocol import load
from kvpoll.spec.source import BadInput

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "hooks"
SCENARIO = str(EXAMPLES / "mooncake-4228.toml")
CODE = str(EXAMPLES / "mooncake_4228.py")


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Done(NamedTuple):
    status: int
    printed: str


@pytest.fixture
def kvpoll(capsys):
    """Runs a command. Returns its exit status, and what it printed."""

    def run(*words):
        status = main(list(words))
        printed = capsys.readouterr()
        return Done(status, printed.out + printed.err)

    return run


def write_hooks(body, part="DecodeHooks"):
    """A file whose class begins on line 2, and its body on line 3."""
    lines = [
        "from kvpoll.sim.hooks import *",
        f"class Mine({part}):",
        *(f"    {line}" for line in body.split("\n")),
    ]
    Path("mine.py").write_text("\n".join(lines) + "\n", encoding="utf-8")
    return "mine.py"


# --- the examples ---------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "first", "text"),
    [
        ("mooncake-4228", "S1", "while write 1 of P0 .* was not settled"),
        ("trtllm-18819", "S5", "has the first token, nobody filled it"),
        ("sglang-35837", "L9", "has not heard that prefill succeeded"),
        ("vllm-58041", "L1", "the room has not ended"),
        ("trtllm-17564", "R1", "pages are still held"),
    ],
)
def test_a_report_breaks_with_its_hooks_and_holds_without(name, first, text, kvpoll):
    scenario = str(EXAMPLES / f"{name}.toml")
    code = EXAMPLES / f"{name.replace('-', '_')}.py"
    imported = re.findall(r"^(?:from|import) (\S+)", code.read_text(encoding="utf-8"), re.M)
    assert set(imported) == {"kvpoll.sim.hooks"}

    without_hooks = kvpoll("run", scenario)
    assert without_hooks.status == 0
    assert f"exactly as {name} expects" in without_hooks.printed

    with_hooks = kvpoll("run", scenario, "--hooks", str(code))
    assert with_hooks.status == 1
    assert f"exactly as {name} expects" in with_hooks.printed
    assert kvpoll("reproduce", scenario, "--hooks", str(code)).status == 0

    as_json = kvpoll("run", scenario, "--hooks", str(code), "--json").printed
    found = json.loads(as_json)["violations"][0]
    assert found["invariant"] == first
    assert re.search(text, found["text"])


def test_the_example_of_the_manual_leaks(kvpoll):
    page = (ROOT / "docs" / "hooks.md").read_text(encoding="utf-8")
    Path("leak.py").write_text(re.search(r"```python\n(.*?)```", page, re.S)[1], encoding="utf-8")
    words = shlex.split(re.search(r"^kvpoll (run .*--hooks leak.py)", page, re.M)[1])
    status, printed = kvpoll(*words)
    assert status == 1
    assert re.search(r"^- .* \(R1\)$", printed, re.M)
    assert kvpoll(*words[:-2]).status == 0, "without the hooks"


def test_hooks_survive_recording_and_shrinking(kvpoll):
    assert kvpoll("run", SCENARIO, "--hooks", CODE, "--record", "t.jsonl").status == 1
    assert kvpoll("replay", "t.jsonl", "--hooks", CODE).status == 0
    assert re.search(r"^explained by .* S1 ", kvpoll("validate", "t.jsonl").printed, re.M)

    shrunk = kvpoll("shrink", "t.jsonl", "--hooks", CODE, "--budget", "0.3", "--out", "small.toml")
    assert shrunk.status == 0
    assert "every invariant holds under reference" in shrunk.printed
    _program, *arguments = shlex.split(shrunk.printed.splitlines()[-1])
    assert kvpoll(*arguments).status == 1


def test_the_viewer_shows_a_run_with_its_hooks_and_one_without(kvpoll):
    printed = kvpoll("view", SCENARIO, "--hooks", CODE, "--json").printed
    with_hooks, without_hooks = json.loads(printed)["runs"]
    assert with_hooks["profile"] == "reference+resubmits-failed-write"
    assert "S1" in with_hooks["summary"]
    assert without_hooks["profile"] == "reference"
    assert "S1" not in without_hooks["summary"]


def test_hooks_reach_worker_processes(kvpoll):
    done = kvpoll("run", SCENARIO, "--hooks", CODE, "--seeds", "2", "--jobs", "2", "--json")
    assert done.status == 1
    assert json.loads(done.printed)["broken"] == 2


def test_pytest_runs_each_expectation_with_the_hooks_that_it_lists():
    Path("pytest.ini").write_text(
        f"[pytest]\nkvpoll_scenarios = *.toml\nkvpoll_hooks = {CODE}\n", encoding="utf-8"
    )
    for name in ("mooncake-4228.toml", "trtllm-18819.toml"):
        Path(name).write_bytes((EXAMPLES / name).read_bytes())
    command = processes.python("-m", "pytest", "-q", "-p", "kvpoll.testing.plugin")
    printed = processes.run(command, status=1, forked=True).stdout
    assert "1 failed, 3 passed" in printed
    assert re.search("needs the Python class TrustsAuxRow.*kvpoll_hooks", printed)


def test_the_generated_tables_are_current():
    pages = [(ROOT / "docs" / name).read_text(encoding="utf-8") for name in defect_pages.PAGES]
    assert pages == [defect_pages.refreshed(page) for page in pages], "run make docs"
    used = {found[2] for page in pages for found in defect_pages.GENERATED.finditer(page)}
    assert used == defect_pages.tables(load()).keys()


# --- code runs only when it is named --------------------------------------------------------------


def test_no_scenario_or_trace_runs_code(kvpoll):
    code = write_hooks("open('ran', 'w').close()\ndef begin_turn(self): pass")
    assert kvpoll("run", "happy", "--hooks", code, "--record", "t.jsonl").status == 0
    Path("ran").unlink()
    for words in (["replay", "t.jsonl"], ["shrink", "t.jsonl"]):
        status, printed = kvpoll(*words)
        assert status == 2
        assert "pass --hooks mine.py" in printed
    assert kvpoll("validate", "t.jsonl").status == 0
    assert kvpoll("view", "t.jsonl").status == 0
    for words in (["run"], ["run", "--seeds", "2"], ["shrink"], ["view"]):
        status, printed = kvpoll(*words, SCENARIO, "--defect", "resubmits-failed-write")
        assert status == 2
        assert re.search(r"4228.toml:\d+: .* class ResubmitsFailedWrite; .* pass --hooks", printed)
    assert not Path("ran").exists()


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["explore", "one-room-small"], "the explorer does not support hooks (Mine)"),
        (["explore", "pull-lease"], "the explorer does not support hooks (Mine)"),
        (["run", "happy", "--real"], "real processes does not support hooks (Mine)"),
        (["run", "happy", "--engine", "vllm"], "--engine does not support hooks (Mine)"),
        (["run", "happy", "--set", "transfer=pull"], "mine.py:3: Mine cannot be applied"),
        (["run", "cache-groups"], "cannot simulate hooks (Mine) on this topology"),
    ],
)
def test_what_cannot_apply_hooks_refuses_them(words, error, kvpoll):
    status, printed = kvpoll(*words, "--hooks", write_hooks("def begin_turn(self): pass"))
    assert status == 2
    assert error in printed


# --- mistakes -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("def admit(self, job):\n    1 / 0", "mine.py:4: in admit: ZeroDivisionError"),
        ("def admit(self, job):\n    raise SystemExit", "mine.py:4: in admit: SystemExit"),
        ("def admit(self, job):\n    self.admit(job)", "mine.py:4: in admit: RecursionError"),
        (
            "def admit(self, job):\n    self.after(1, super().admit)",
            "mine.py:4: in admit: TypeError",
        ),
        (
            "def admit(self, job):\n    self.after(1, super().admit(job))",
            "mine.py:4: .* takes a function",
        ),
        ("def admit(self, job):\n    self.after(-1, print)", "mine.py:4: .* must not be negative"),
        (
            "def __init__(self):\n    self.jobs = 1\ndef admit(self, job): pass",
            "mine.py:4: in __init__",
        ),
        (
            "def poll(self, job):\n    super().poll(job)",
            "mine.py:3: Mine.poll must return one of .* got None",
        ),
        (
            "def admitt(self, job): pass",
            "mine.py:3: Mine.admitt is not a step .did you mean 'admit'",
        ),
        (
            "def admit(self): pass",
            r"mine.py:3: Mine.admit must be a method that takes \(self, job\)",
        ),
        ("def admit(self, job): yield", "mine.py:3: Mine.admit must be a plain method"),
        ("def fail(self, job, cause): pass", "mine.py:3: Mine.fail replaces a member"),
        ("seen = set()\ndef admit(self, job): pass", "mine.py:4: Mine.seen would keep its content"),
        ("def _help(self): pass", "mine.py:3: Mine overrides no step"),
        ("undefined", "NameError.*mine.py:3"),
        ("def admit(:", "SyntaxError.*mine.py, line 3"),
    ],
)
def test_a_mistake_is_one_line_with_its_place(body, error, kvpoll):
    status, printed = kvpoll("run", "happy", "--hooks", write_hooks(body))
    assert status == 2
    assert re.search(error, printed)
    assert printed.count("\n") == 1


def test_an_exception_in_a_worker_process_ends_the_campaign(kvpoll):
    code = write_hooks("def send(self, message):\n    message['page']", "TransportHooks")
    status, printed = kvpoll("run", "happy", "--hooks", code, "--seeds", "4", "--jobs", "2")
    assert status == 2
    assert printed.count("mine.py:4: in send: LookupError") == 1


@pytest.mark.parametrize(
    "command", ["run", "run --json", "run --seeds 2 --jobs 1", "view --out page.html"]
)
def test_hooks_that_never_ran_are_pointed_out(kvpoll, command):
    def printed_with(body):
        return kvpoll(*command.split(), "happy", "--hooks", write_hooks(body)).printed

    idle = "def preempt(self, job): pass"
    called = "def end_turn(self): pass"
    once_and_in_json = 1 + ("--json" in command)
    assert printed_with(idle).count("Mine.preempt was never called") == once_and_in_json
    assert "Mine.preempt was never called" in printed_with(f"{idle}\n{called}")
    assert "kvpoll: " not in printed_with(called)


def test_reproduce_names_the_classes_that_it_leaves_out(kvpoll):
    code = write_hooks("def end_turn(self): pass")
    assert "Mine does not run" in kvpoll("reproduce", "happy", "--hooks", code).printed


def failing_when(condition, module="kvpoll.runtime"):
    body = f"def poll(self, job):\n    poll = super().poll(job)\n    return KVPoll.Failed if {condition} else poll"
    file = Path(write_hooks(body, "DecodeHooks"))
    file.write_text(f"{file.read_text()}\nfrom {module} import KVPoll")
    return sim.run("happy", hooks=[file])


@pytest.mark.filterwarnings("error::kvpoll.sim.hooks.HookWarning")
@pytest.mark.parametrize("module", ["kvpoll.runtime", "kvpoll.sim.hooks"])
@pytest.mark.parametrize(
    "condition",
    [
        "poll == KVPoll.Success", "not KVPoll.Success != poll", "poll > KVPoll.WaitingForInput", "poll == 4",
        "poll in (KVPoll.Success,)", "poll in {'Success'} and job.queue == 'Transfer'", "poll.name[0] == 'S'",
    ],
)  # fmt: skip
def test_a_poll_equals_its_name_and_its_number(module, condition):
    assert failing_when(condition, module).outcome.succeeded == 0


@pytest.mark.parametrize(
    "condition",
    [
        "poll is KVPoll.Success",
        "poll in {KVPoll.Success}",
        "poll == 'success'",
        "job.queue == 'Transfers'",
    ],
)
def test_a_comparison_that_cannot_hold_is_pointed_out(condition):
    with pytest.warns(hooks.HookWarning, match=r"mine.py:5: .* never"):
        assert failing_when(condition).outcome.succeeded


# --- every step -----------------------------------------------------------------------------------


def requests(*sizes):
    listed = [
        {"at_s": 1 + 0.01 * n, "input_tokens": size, "output_tokens": 16}
        for n, size in enumerate(sizes)
    ]
    return {"format": 3, "title": "steps", "workload": {"kind": "requests", "requests": listed}}


EVERY_STEP = requests(4000, 4000, 9000, 4000, 4000, 4000, 4000) | {
    "model": {
        "cached_tokens": 1024,
        "staging_slots": 4,
        "max_prompt_tokens": 8000,
        "async_steps": True,
    },
    "timing": {"hostile_s": 3, "probes": 1},
    "fault": [
        {"kind": "preemption", "target": "P0"},
        {"kind": "preemption", "target": "D0"},
        {"kind": "write_error", "target": "P0"},
        {"kind": "message_malformed", "target": "P0"},
        {"kind": "prefill_abort", "share": 1.0, "at_s": 1.055, "for_s": 0.01, "after_s": 0.02},
        {"kind": "connection_reset", "target": "D0", "at_s": 1.035, "after_s": 0.02},
    ],
}


LATE_AND_FULL = {
    "format": 5,
    "topology": {"decode": {"kv_pages": 4}},
    "model": {"async_steps": True},
    "workload": {
        "kind": "requests",
        "requests": [{"at_s": 6 + n, "input_tokens": 1000, "output_tokens": 300} for n in (0, 0.1)],
    },
    "fault": [{"kind": "late_start", "target": "P0", "for_s": 2}],
}

REACHED_IN = {
    "give_way": "sglang-31473",
    **dict.fromkeys(("retract", "health_checked", "is_ready"), LATE_AND_FULL),
}
"""The scenario for each step that EVERY_STEP does not reach."""


def changed(part, name, how):
    """Make hooks that keep, skip, repeat or delay one step."""

    def step(self, *arguments):
        usual = getattr(super(made, self), name)
        if how == "skip":
            return None
        if how == "delay":
            self.after(0.2, usual, *arguments)
            return None
        if how == "repeat":
            usual(*arguments)
        return usual(*arguments)

    made = type("Changed", (part,), {name: step})
    return made


def trace_of(scenario, *classes):
    """The events of a run, without the mark which shows that its hooks were called."""
    events = []
    run_sample(scenario, hooks=classes, events=events)
    others = [event for event in events if getattr(event, "mark", "") != "hook:Changed"]
    assert len(events) - len(others) == len(classes)
    return others


@functools.cache
def usual_trace(step):
    """The events without hooks of a step's scenario in REACHED_IN, or else of EVERY_STEP."""
    return trace_of(REACHED_IN.get(step, EVERY_STEP))


DECODE_PREEMPTS = (hooks.DecodeHooks, "preempt")


STEPS = [(part, name) for part in PARTS for name in steps_of(part)]


# A skipped step can keep every request from reaching a fault. With the usual steps, all fire.
@pytest.mark.parametrize(("part", "name"), quick(STEPS, *STEPS[::4]))
def test_every_step_can_be_kept_skipped_repeated_and_delayed(part, name):
    scenario = REACHED_IN.get(name, EVERY_STEP)
    kept = trace_of(scenario, changed(part, name, "keep"))
    assert kept == usual_trace(name if name in REACHED_IN else None)
    returns = name in ("poll", "allocate", "load_prefix", "check_row", "is_available", "is_ready")
    leaves_no_trace = (
        name in ("begin_turn", "end_turn", "launched", "malformed", "clear_row")
        or (part, name) == DECODE_PREEMPTS
    )
    assert run_sample(scenario, hooks=[changed(part, name, "repeat")]).outcome.requests
    if returns:
        return  # Its caller needs the result, so the step cannot be skipped or delayed.
    for how in ("skip", "delay"):
        is_unchanged = trace_of(scenario, changed(part, name, how)) == kept
        assert is_unchanged == leaves_no_trace, how


def test_every_fault_of_that_scenario_fires():
    assert not sim.run(EVERY_STEP).unfired


def test_hooks_can_allocate_memory():
    class KeepsScratchPages(hooks.DecodeHooks):
        def admit(self, job):
            super().admit(job)
            self.allocate((job.pair[0] + 1, 0), 3)

    scenario = requests(4000) | {"timing": {"probes": 0}}
    [leak] = sim.run(scenario, hooks=[KeepsScratchPages]).violations
    assert leak.invariant == "R1"
    assert "3 in kv_pages" in leak.text


class RetriesWrites(hooks.RouterHooks):
    def answered(self, request, side, cause):
        super().answered(request, side, cause)
        if side == "prefill" and cause:
            self.retry(request)


def test_hooks_can_retry_a_request():
    write_error = {"kind": "write_error", "target": "P0"}
    scenario = requests(4000) | {"timing": {"probes": 0}, "fault": [write_error]}
    assert sim.run(scenario, hooks=[]).outcome.succeeded == 0
    assert sim.run(scenario, hooks=[RetriesWrites]).outcome.succeeded == 1


def test_the_explorer_refuses_classes_of_hooks():
    with pytest.raises(BadInput, match="the explorer does not support hooks"):
        sim.explore(hooks=[RetriesWrites])


BUILT_IN_HOOKS = [each for classes in HOOKS_OF.values() for each in classes]


def test_every_engine_decision_outside_pull_is_written_as_hooks():
    protocol = load()
    settings = set()
    for name in protocol.profile("reference").engine:
        if name not in PULL_SETTINGS:
            _default, *others = protocol.decisions[name].answers
            settings |= {f"{name}={answer}" for answer in others}
    assert set(HOOKS_OF) == settings


def test_the_built_in_hooks_use_only_what_a_user_could():
    private = {name for name in inspect.get_annotations(hooks.Hooks) if name.startswith("_")}
    assert private
    for each in BUILT_IN_HOOKS:
        assert checked(each)
        for method in filter(inspect.isfunction, vars(each).values()):
            assert private.isdisjoint(method.__code__.co_names), method


class PublishesReversed(DecodeHooks):
    def publish(self, job, pages):
        super().publish(job, pages[::-1])


class AllocatesReversed(DecodeHooks):
    def allocate(self, pair, count):
        return super().allocate(pair, count)[::-1]


@pytest.mark.parametrize("model", [{}, {"cached_tokens": 1024}])
@pytest.mark.parametrize(
    ("hooks", "names"), [(PublishesReversed, {"S5"}), (AllocatesReversed, set())]
)
def test_s5_judges_the_pages_in_the_order_in_which_decode_reads_them(hooks, names, model):
    requests = [{"at_s": 1, "input_tokens": 4096, "output_tokens": 2}]
    scenario = {"format": 6, "model": model, "workload": {"kind": "requests", "requests": requests}}
    assert set(sim.run(scenario, hooks=[hooks]).outcome.violations) == names
