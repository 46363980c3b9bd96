"""The command line as a user meets it: what it prints, what it returns, and what it says of bad
input.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support import processes
from support.waiting import until

import kvpoll
from kvpoll.cli import main
from kvpoll.commands import demo
from kvpoll.commands.list import SECTIONS
from kvpoll.sim.campaigns.plan import MAIN, Plan
from kvpoll.sim.inputs.faults import kinds, table
from kvpoll.sim.inputs.scenario import find
from kvpoll.sim.outcomes.results import percentile
from kvpoll.spec.invariants import INVARIANTS
from kvpoll.spec.trace import read_trace

HOUSE = Path(__file__).resolve().parents[3]
SHORT = ("--minutes", "0.1")

SMALL = """\
title = "a small cluster"

[topology.prefill]
dp = 2

[workload]
kind = "requests"
requests = [{ at_s = 0.5, input_tokens = 4000, output_tokens = 16 }]

[timing]
hostile_s = 5

[[fault]]
kind = "dp_override"
at_s = 0.2

[[expect]]
profile = "reference"
marks = ["fault:dp_override"]
"""

REQUEST = '{{"timestamp": {}, "input_length": 600, "output_length": 5, "hash_ids": [0, 1]}}\n'
WALL = ("wall_s", "events_per_s", "simulated_per_real")


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Relative names in messages are those of this folder; the small scenario lies in it."""
    monkeypatch.chdir(tmp_path)
    for name in ("FORCE_COLOR", "KVPOLL_DEBUG", "TTY_COMPATIBLE"):
        monkeypatch.delenv(name, raising=False)
    Path("small.toml").write_text(SMALL)


class Told(SimpleNamespace):
    """Exit status and both outputs of one command."""

    status: int
    out: str
    err: str

    @property
    def last(self) -> str:
        return str(self.out.splitlines()[-1])

    @property
    def object(self) -> dict[str, Any]:
        [line] = self.out.splitlines()
        found: dict[str, Any] = json.loads(line)
        return found


@pytest.fixture
def tell(capsys: pytest.CaptureFixture[str]) -> Any:
    def told(*words: str) -> Told:
        status = main(words)
        out, err = capsys.readouterr()
        return Told(status=status, out=out, err=err)

    return told


def without_wall(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if name not in WALL}


# --- the face -------------------------------------------------------------------------------------


def test_the_version_is_the_one_in_pyproject(capsys: pytest.CaptureFixture[str]) -> None:
    declared = tomllib.loads((HOUSE / "pyproject.toml").read_text())["project"]["version"]
    with pytest.raises(SystemExit) as left:
        main(["--version"])
    assert (left.value.code, capsys.readouterr().out) == (0, f"kvpoll {declared}\n")
    assert kvpoll.__version__ == declared


def test_embedding_the_machine_costs_no_simulator_and_no_command_line() -> None:
    code = (
        "import sys, kvpoll.statemachine; print({'simpy', 'rich', 'argparse'} & set(sys.modules))"
    )
    assert processes.run(processes.python("-c", code)).stdout == "set()\n"


def test_python_m_kvpoll_is_the_command() -> None:
    told = processes.run(processes.kvpoll("run", "happy"))
    assert told.stderr == ""
    assert told.stdout.splitlines()[-1] == "kvpoll run happy --profile reference --seed 0"


BARE = """
import sys
for name in ("rich", "scipy", "simpy", "matplotlib"):
    sys.modules[name] = None
from kvpoll.cli import main
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize(
    ("words", "status", "said"),
    [
        pytest.param("doctor shm", 0, "the named transports work", marks=pytest.mark.slow),
        (
            "list numbers profiles defects decisions invariants --set request_timeout_s=3601",
            0,
            "3601",
        ),
        (
            "run happy",
            2,
            "kvpoll: `kvpoll run` needs simpy, which is not installed: pip install '/path/to/kvpoll[sim]'",
        ),
    ],
)
def test_what_an_embedding_engine_installs_is_enough_for_its_verbs(
    words: str, status: int, said: str
) -> None:
    told = processes.run(processes.python("-c", BARE, *words.split()), status=status)
    assert said in told.stdout + told.stderr and "Traceback" not in told.stderr


# --- list -----------------------------------------------------------------------------------------


def test_list_names_everything(tell: Any) -> None:
    told = tell("list", *SECTIONS)
    assert told.status == 0
    headings = [line for line in told.out.splitlines() if line.isupper() and line.isalpha()]
    assert headings == [
        "SCENARIOS",
        "PROFILES",
        "DEFECTS",
        "DECISIONS",
        "NUMBERS",
        "INVARIANTS",
        "FAULTS",
        "EVENTS",
    ]
    assert told.last == f"kvpoll list {' '.join(SECTIONS)} --profile reference"
    found = tell("list", "--json").object
    assert [entry["id"] for entry in found["invariants"]] == list(INVARIANTS)
    assert [entry["kind"] for entry in found["faults"]] == list(table())
    made_for = {entry["name"]: entry["for"] for entry in found["scenarios"]}
    assert (made_for["main"], made_for["storm"]) == ("run", "run --engine")
    assert made_for["one-room-small"] == "explore", "the help of `explore` sends people here"


def test_list_shows_what_a_profile_has(tell: Any) -> None:
    told = tell(
        "list",
        "numbers",
        "defects",
        "--profile",
        "before-sglang-25125",
        "--set",
        "http_timeout_s=3",
        "--json",
    )
    numbers, defects = (
        {entry["name"]: entry for entry in told.object[name]} for name in ("numbers", "defects")
    )
    profile = "before-sglang-25125+http_timeout_s=3"
    assert [numbers[name][profile] for name in ("register_attempts", "http_timeout_s")] == [1, 3]
    assert defects["one-attempt-to-register"][profile] == "has it"
    assert defects["set-up-overwrites-failed"][profile] is None


# --- reproduce ------------------------------------------------------------------------------------


CRASHING = "sglang-0.5.23+set-up-overwrites-failed"
"""The profile under which sglang-24772 also stops the scheduler, so that further
invariants break.
"""


def test_reproduce_one_race_under_one_profile(tell: Any) -> None:
    words = ("sglang-24772", "--profile", CRASHING)
    told = tell("reproduce", *words, "--verbose")
    assert told.status == 0
    row = told.out.splitlines()[1]
    assert "breaks   S3 S10 (+" in row and row.endswith(f"kvpoll run {' '.join(words)} --seed 0")
    [row] = tell("reproduce", *words, "--json").object["rows"]
    assert (row["label"], row["verdict"], row["as_expected"]) == (CRASHING, "breaks", True)
    assert {found["invariant"] for found in row["violations"]} >= {"S3", "S10"}


def test_reproduce_says_everything_that_is_not_as_expected(tell: Any) -> None:
    text = SMALL.replace(
        'marks = ["fault', 'shows = ["S1"]\ncauses = ["sunspots"]\nmarks = ["never", "fault'
    )
    Path("wrong.toml").write_text(text.replace("at_s = 0.2", "at_s = 0.2\nshare = 0"))
    told = tell("reproduce", "wrong.toml", "--verbose")
    assert told.status == 1
    assert told.out.splitlines()[1].split()[2:6] == ["holds", "-", "-", "NO"]
    assert told.out.splitlines()[3:] == [
        "wrong: a small cluster",
        "  no verdict under reference",
        "",
        "wrong under reference: S1 (page-lifetime) was expected to break and did not",
        "wrong under reference: mark 'never' was never seen",
        "wrong under reference: mark 'fault:dp_override' was never seen",
        "wrong under reference: no request failed with cause 'sunspots'",
        "wrong under reference: fault 'dp_override-0' never did anything",
        "1 of 1 run not as expected",
        "to repeat:",
        "kvpoll reproduce wrong.toml --seed 0",
    ]


# --- run ------------------------------------------------------------------------------------------


def test_an_expectation_can_be_at_least(tell: Any) -> None:
    """Every consequence had to be listed, and a file was wrong as soon as one more was seen."""
    text = find("sglang-24772").read_text(encoding="utf-8")
    old = re.search(r"follows = \[.*\]", text)
    assert old is not None
    for follows, status in (("[]", 1), ('["*"]', 0), ('["*", "S12"]', 1)):
        Path("mine.toml").write_text(text.replace(old[0], f"follows = {follows}", 1))
        assert tell("reproduce", "mine.toml", "--profile", CRASHING).status == status


def test_run_tells_what_happened_and_how_to_repeat_it(tell: Any) -> None:
    told = tell("run", "small.toml", "--seed", "3")
    assert (told.status, told.err) == (0, "")
    lines = told.out.splitlines()
    assert lines[:2] == [
        "small: a small cluster",
        "profile reference, seed 3, 5 s of requests and faults",
    ]
    assert lines[3:5] == ["holds: no invariant broke", "exactly as small expects"]
    assert lines[6] == "fault: dp override on R at 0.2 s"
    assert re.match(
        rf"checked \d+ of {len(INVARIANTS)} invariants on 5 requests; not exercised: S2", lines[8]
    )
    assert lines[-2:] == ["to repeat:", "kvpoll run small.toml --profile reference --seed 3"]
    assert "events/s" not in told.out

    details = tell("run", "small.toml", "--seed", "3", "--verbose").out
    assert re.search(r"dp_override +R +0.2 s .* yes\n", details) and "events/s" in details


def test_run_shows_each_violation_and_exits_with_1(tell: Any) -> None:
    told = tell("run", "sglang-24772", "--profile", CRASHING)
    assert told.status == 1
    assert "breaks: 8 invariants" in told.out
    assert "D0: SetupFinished moved the room from Failed back to WaitingForInput" in told.out
    assert "exactly as sglang-24772 expects" in told.out.splitlines()


def test_a_label_or_its_changes_name_the_same_run(tell: Any) -> None:
    label = tell("run", "sglang-22901", "--profile", "reference+dp_lookup=query", "--json").object
    changes = tell("run", "sglang-22901", "--set", "dp_lookup=query", "--json").object
    assert label["as_expected"] and changes["as_expected"]
    assert label["repeat"] == "kvpoll run sglang-22901 --profile reference+dp_lookup=query --seed 0"
    assert (
        changes["repeat"]
        == "kvpoll run sglang-22901 --profile reference --set dp_lookup=query --seed 0"
    )
    label["repeat"] = changes["repeat"]
    assert without_wall(label) == without_wall(changes)


def test_main_draws_a_fault_of_every_kind(tell: Any) -> None:
    found = tell("run", *SHORT, "--json").object
    assert sorted(fault["kind"] for fault in found["faults"]) == sorted(
        kinds().keys() - {"engine_call"}
    )
    assert found["verdict"] == "holds" and "as_expected" not in found
    assert found["repeat"] == "kvpoll run main --profile reference --minutes 0.1 --seed 0"
    other = tell("run", *SHORT, "--json", "--seed", "1").object
    assert other["faults"] != found["faults"]
    none = tell("run", *SHORT, "--json", "--faults", "none").object
    assert none["faults"] == [] and none["failed_by_first_cause"] == {}
    assert (
        none["repeat"] == "kvpoll run main --profile reference --minutes 0.1 --faults none --seed 0"
    )


def test_run_replays_a_recorded_workload(tell: Any) -> None:
    Path("hour.jsonl").write_text("".join(REQUEST.format(1000 * number) for number in range(60)))
    found = tell("run", "--trace", "hour.jsonl", *SHORT, "--faults", "none", "--json").object
    # 6 s of the trace, and the probes of main
    assert found["requests"] == found["succeeded"] == 6 + 8
    assert set(found["ttft_s"]) == {"p50", "p90", "p99"} and 0 < found["ttft_s"]["p50"] < 1


def test_the_last_line_repeats_the_run(tell: Any) -> None:
    first = tell("run", *SHORT, "--set", "dp_lookup=query", "--seed", "5", "--json").object
    again = tell(*shlex.split(first["repeat"])[1:], "--json").object
    assert without_wall(first) == without_wall(again)


def test_a_seed_repeats_byte_for_byte_in_another_process() -> None:
    for hash_seed in ("1", "2"):
        command = processes.kvpoll(
            "run", "--minutes", "0.05", "--seed", "7", "--record", f"{hash_seed}.jsonl"
        )
        processes.run(command, variables={"PYTHONHASHSEED": hash_seed})
    first, second = Path("1.jsonl").read_bytes(), Path("2.jsonl").read_bytes()
    assert first.count(b"\n") > 1000 and first == second


def test_percentiles_are_values_that_occurred() -> None:
    assert [percentile([3.0, 1.0, 2.0, 4.0], share) for share in (0.5, 0.9, 0.99)] == [
        2.0,
        4.0,
        4.0,
    ]
    assert percentile([], 0.5) is None


# --- replay ---------------------------------------------------------------------------------------


def test_replay_compares_with_the_recording(tell: Any) -> None:
    told = tell("run", "small.toml", "--record", "new/small.jsonl")
    digest = told.out.partition("digest ")[2].partition(";")[0]
    lines = len(Path("new/small.jsonl").read_text().splitlines())
    told = tell("replay", "new/small.jsonl")
    repeat = "kvpoll run small.toml --profile reference --seed 0"
    assert (told.status, told.out) == (
        0,
        f"identical: {lines} lines, digest {digest}\nto see the run's verdict:\n{repeat}\n",
    )
    found = tell("replay", "new/small.jsonl", "--json").object
    assert found == {"identical": True, "difference": None, "digest": digest, "repeat": repeat}


def test_replay_shows_the_first_line_that_differs(tell: Any) -> None:
    tell("run", "small.toml", "--record", "small.jsonl")
    lines = Path("small.jsonl").read_text().splitlines()
    tampered = lines[20].replace('"t":', '"t":1')
    Path("small.jsonl").write_text("\n".join([*lines[:20], tampered, *lines[21:]]) + "\n")
    told = tell("replay", "small.jsonl")
    assert told.status == 1
    assert told.out.splitlines()[:3] == [
        "small.jsonl:21: differs",
        f"  recorded: {tampered}"[:312] + (" ..." if len(tampered) > 300 else ""),
        f"  repeated: {lines[20]}"[:312] + (" ..." if len(lines[20]) > 300 else ""),
    ]


def test_replay_sees_that_a_recording_was_cut_or_goes_on(tell: Any) -> None:
    tell("run", "small.toml", "--record", "small.jsonl")
    text = Path("small.jsonl").read_text()
    number = len(text.splitlines())
    Path("small.jsonl").write_text(text[: text.rindex("\n", 0, -1) + 1])
    told = tell("replay", "small.jsonl")
    assert told.status == 1 and told.out.startswith(
        f"small.jsonl:{number}: differs\n  recorded: (end of trace)\n"
    )
    Path("small.jsonl").write_text(text + "{}\n")
    told = tell("replay", "small.jsonl")
    assert told.status == 1
    assert told.out.startswith(
        f"small.jsonl:{number + 1}: differs\n  recorded: {{}}\n  repeated: (end of trace)\n"
    )


def test_replay_says_that_the_scenario_has_changed(tell: Any) -> None:
    tell("run", "small.toml", "--record", "small.jsonl")
    Path("small.toml").write_text(SMALL + "# a remark\n")
    told = tell("replay", "small.jsonl")
    assert told.status == 1
    assert "small.jsonl:1: differs" in told.out
    assert "since the recording: the scenario file has changed" in told.out


# --- Ctrl-C ---------------------------------------------------------------------------------------


def test_ctrl_c_in_one_run_leaves_a_readable_trace() -> None:
    path = Path("main.jsonl")
    with processes.Process(processes.kvpoll("run", "--record", path), forked=True) as process:
        until(lambda: path.exists() and path.stat().st_size > 100_000, process.describe)
        process.send_signal(signal.SIGINT)
        done = process.finish(status=130)
    assert done.stderr == ""
    out = done.stdout
    assert (
        "interrupted after " in out
        and out.splitlines()[-1] == "kvpoll run main --profile reference --seed 0"
    )
    with path.open() as file:
        header, events = read_trace(file, "main.jsonl")
        assert header["seed"] == 0 and sum(1 for _ in events) > 100


def test_ctrl_c_while_the_simulator_is_still_loading_is_no_traceback() -> None:
    code = (
        "import sys\n"
        "class Finder:\n"
        "    def find_spec(self, name, *_):\n"
        "        if name == 'simpy': raise KeyboardInterrupt\n"
        "sys.meta_path.insert(0, Finder())\n"
        "from kvpoll.cli import main\n"
        "sys.exit(main(['run']))\n"
    )
    told = processes.run(processes.python("-c", code), status=None)
    assert (told.returncode, told.stdout, told.stderr) == (130, "", "kvpoll: interrupted\n")


# --- bad input: one line with place, cause and remedy, status 2 -----------------------------------


def assert_refused(told: Told, message: str) -> None:
    assert (told.status, told.out, told.err) == (2, "", f"kvpoll: {message}\n")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("hostile_s", "hostil_s", "11: unknown key 'hostil_s' (did you mean 'hostile_s'?)"),
        (
            "hostile_s = 5",
            "hostile_s = -5",
            "11: `hostile_s` must be a non-negative number, got -5",
        ),
        (
            "dp_override",
            "dp_overide",
            "14: unknown fault 'dp_overide' (did you mean 'dp_override'?)",
        ),
        ("at_s = 0.2", "at_s = -0.2", "15: `at_s` must be a non-negative number, got -0.2"),
        ("at_s = 0.2", 'target = "P7"', "15: unknown node 'P7' (did you mean 'P0'?)"),
        ("at_s = 0.5", "at_s = -0.5", "8: `at_s` must be a non-negative number, got -0.5"),
        ("dp = 2", "dp = 0", "4: dp must be above 0"),
        ('"requests"', '"request"', "7: unknown workload 'request' (did you mean 'requests'?)"),
        ('"reference"', '"refrence"', "18: unknown profile 'refrence' (did you mean 'reference'?)"),
        (
            "marks",
            "decisions = { dp_lokup = 1 }\nmarks",
            "19: unknown decision or number 'dp_lokup' (did you mean 'dp_lookup'?)",
        ),
        (
            "marks",
            'defects = ["set-up"]\nmarks',
            "19: unknown defect 'set-up' (did you mean 'set-up-overwrites-failed'?)",
        ),
        (
            "[[expect]]",
            '[defect.mine]\ntitle = "x"\nbreak = []\n[[expect]]',
            "19: unknown key or role 'break' (did you mean 'breaks'?)",
        ),
        ("marks", 'shows = ["L77"]\nmarks', "19: unknown invariant 'L77' (did you mean 'L7'?)"),
        ("dp = 2", "dp =", "4: not valid TOML: Invalid value (at line 4, column 5)"),
    ],
)
def test_a_bad_scenario_is_refused(tell: Any, old: str, new: str, message: str) -> None:
    assert old in SMALL
    Path("bad.toml").write_text(SMALL.replace(old, new, 1))
    for told in (tell("run", "bad.toml"), tell("reproduce", "bad.toml", "--json")):
        assert (told.status, told.out, told.err.count("\n")) == (2, "", 1)
        assert told.err.startswith(f"kvpoll: bad.toml:{message}")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            REQUEST.format(0) + REQUEST.format(2000)[:40],
            "2: not a whole JSON object; is the line truncated? Fetch the file again, or delete the line",
        ),
        (
            REQUEST.format(-1),
            "1: the time must be a number from 0 on, or a date like 2024-05-10 09:00:01.5, got '-1'",
        ),
        ("", "1: the file is empty; give a workload with one request a row"),
    ],
)
def test_a_bad_workload_is_refused(tell: Any, text: str, message: str) -> None:
    Path("bad.jsonl").write_text(text)
    assert_refused(tell("run", "--trace", "bad.jsonl"), f"bad.jsonl:{message}")
    assert_refused(tell("run", "--trace", "bad.jsonl", "--seeds", "2"), f"bad.jsonl:{message}")


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("runn", "unknown subcommand 'runn' (did you mean 'run'?)"),
        ("--hlep", "unrecognized arguments: --hlep; see `kvpoll --help`"),
        ("run hapy", "unknown scenario 'hapy' (did you mean 'happy'?)"),
        (
            "run nowhere.toml",
            "nowhere.toml: cannot be read: No such file or directory; check the path",
        ),
        ("run --profile refrence", "unknown profile 'refrence' (did you mean 'reference'?)"),
        ("run --sed 3", "kvpoll run has no option '--sed' (did you mean '--seed'?)"),
        ("run --sed=3", "kvpoll run has no option '--sed' (did you mean '--seed'?)"),
        ("run happy sad", "unexpected argument 'sad'; see `kvpoll run --help`"),
        ("run --seed x", "argument --seed: must be an integer, got 'x'; see `kvpoll run --help`"),
        ("run --seeds 0", "argument --seeds: must be 1 or more, got '0'; see `kvpoll run --help`"),
        (
            "run --minutes -3",
            "argument --minutes: must be a number above 0, got '-3'; see `kvpoll run --help`",
        ),
        (
            "run --minutes ten",
            "argument --minutes: must be a number above 0, got 'ten'; see `kvpoll run --help`",
        ),
        ("run --faults som", "unknown --faults 'som' (valid: all, none, scenario)"),
        (
            "run --set dp_lookup",
            "--set dp_lookup: expected NAME=VALUE; `kvpoll list decisions numbers` shows the names",
        ),
        (
            "run --set dp_lokup=1",
            "unknown decision or number 'dp_lokup' (did you mean 'dp_lookup'?)",
        ),
        ("run --set dp_lookup=ask", "dp_lookup cannot be 'ask' (valid: derive, query)"),
        ("run --set http_timeout_s=-1", "http_timeout_s must be a non-negative number, got '-1'"),
        (
            "run --defect gone.toml",
            "gone.toml: cannot be read: No such file or directory; check the path",
        ),
        (
            "run --seeds 2 --record x",
            "--seeds cannot be combined with --record, --real or --engine",
        ),
        ("run --store x", "--store requires --seeds N"),
        ("run --jobs 2", "--jobs requires --seeds N"),
        (
            "run happy --record small.toml/x",
            "small.toml/x: cannot be written: File exists; choose another path",
        ),
        (
            "run happy --seeds 1 --store small.toml/x",
            "small.toml/x: cannot be used as a store: File exists; choose another --store",
        ),
        (
            "explore one-room-small --out small.toml",
            "small.toml: cannot be written: File exists; choose another path",
        ),
        ("reproduce hapy", "unknown scenario 'hapy' (did you mean 'happy'?)"),
        (
            "reproduce happy --profile refrence",
            "--profile: none of these scenarios has an expectation for 'refrence' (did you mean 'reference'?)",
        ),
        ("list fault", "unknown section 'fault' (did you mean 'faults'?)"),
        (
            "list numbers --profile refrence",
            "unknown profile 'refrence' (did you mean 'reference'?)",
        ),
        (
            "replay nowhere.jsonl",
            "nowhere.jsonl: cannot be read: No such file or directory; check the path",
        ),
        (
            "replay small.toml",
            'small.toml:1: a kvpoll trace starts with a header line {"kvpoll_trace": 1, ...}',
        ),
    ],
)
def test_a_bad_command_is_refused(tell: Any, words: str, message: str) -> None:
    assert_refused(tell(*words.split()), message)


def test_a_trace_that_cannot_be_repeated_is_refused(tell: Any) -> None:
    Path("other.jsonl").write_text('{"kvpoll_trace": 1}\n')
    message = "other.jsonl:1: the header has no command to repeat; only traces of `kvpoll run --record` can be replayed"
    assert_refused(tell("replay", "other.jsonl"), message)
    Path("other.jsonl").write_text('{"kvpoll_trace": 1, "repeat": "rm -r x"}\n')
    message = "other.jsonl:1: cannot repeat 'rm -r x': it does not begin with `kvpoll run`"
    assert_refused(tell("replay", "other.jsonl"), message)
    Path("other.jsonl").write_bytes(b"\xff\xfe")
    assert_refused(
        tell("replay", "other.jsonl"),
        "other.jsonl:1: is not UTF-8 text; save it as UTF-8, or use `iconv -f ITS_ENCODING -t UTF-8`",
    )


def test_a_scenario_without_expectations_cannot_be_reproduced(tell: Any) -> None:
    Path("mute.toml").write_text(SMALL.partition("[[expect]]")[0])
    message = "mute.toml:1: the scenario has no expectations; add [[expect]], or use `kvpoll run`"
    assert_refused(tell("reproduce", "mute.toml"), message)
    assert tell("run", "mute.toml").status == 0


def test_no_verb_shows_the_verbs(tell: Any) -> None:
    told = tell()
    assert told.status == 2 and "reproduce" in told.err and told.out == ""


# --- defects, pipes, terminals --------------------------------------------------------------------


def test_a_defect_is_one_line_and_its_details_wait_for_kvpoll_debug(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken() -> None:
        raise RuntimeError("two\nlines")

    monkeypatch.setattr("kvpoll.commands.list.load", broken)
    told = tell("list")
    line = "kvpoll: internal error: RuntimeError: two lines; please report it with the output of KVPOLL_DEBUG=1\n"
    assert (told.status, told.err) == (3, line)
    monkeypatch.setenv("KVPOLL_DEBUG", "1")
    told = tell("list")
    assert told.err.startswith("Traceback ") and told.err.endswith(line)


def test_a_reader_that_leaves_early_is_no_error() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as abandoned:
        told = processes.run(processes.kvpoll("list"), status=130, terminal=abandoned, forked=True)
    assert told.stderr == ""


def test_a_narrow_terminal_gets_the_seed_lines_below_the_table(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "90")
    line = "kvpoll run sglang-24772 --profile before-sglang-24772 --seed 0"
    narrow = tell("reproduce", "sglang-24772", "--verbose").out.splitlines()
    assert f"  {line}" in narrow
    assert any("\x1b[31mbreaks" in row and line not in row for row in narrow)
    monkeypatch.setenv("COLUMNS", "200")
    wide = tell("reproduce", "sglang-24772", "--verbose")
    assert any("\x1b[31mbreaks" in row and line in row for row in wide.out.splitlines())
    assert "4 of 4" in wide.err or "3 of 4" in wide.err


def test_seed_lines_stay_whole_beside_a_progress_bar(
    tell: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("COLUMNS", "60")
    told = tell("run", "small.toml", "--verbose", "--seeds", "1")
    [line] = [row for row in told.err.splitlines() if "requests" in row]
    assert "seed 0 " in line and line.rstrip().endswith("failed")


# --- verbs that hand over -------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "adapter_minutes", [0.2, pytest.param(None, marks=pytest.mark.long)], ids=["short", "whole"]
)
def test_demo_shows_the_races_and_a_run(
    tell: Any, monkeypatch: pytest.MonkeyPatch, adapter_minutes: float | None
) -> None:
    def plan(name: str, *more: Any, **named: Any) -> Plan:
        return Plan(name, *more, **named, minutes=adapter_minutes if name == MAIN else None)

    monkeypatch.setattr(demo, "Plan", plan)
    monkeypatch.setattr(demo, "RUN", ("run", "--minutes", "0.2"))
    told = tell("demo", "--verbose")
    assert told.status == 0
    assert [line[:11] for line in told.err.splitlines()] == [f"step {n} of 4" for n in range(1, 5)]
    lines = told.out.splitlines()
    for race in ("sglang#24772", "sglang#26912", "sglang#22901", "sglang#25125", "sglang#21299"):
        rows = [cells for line in lines if (cells := re.split(r"\s{2,}", line))[0] == race]
        verdicts = {cells[1]: cells[2] for cells in rows}
        assert (
            next(iter(verdicts)).startswith("before-") and next(iter(verdicts.values())) == "breaks"
        )
        assert verdicts["reference"] == "holds"
    assert "runs exactly as expected" in told.out and "holds: no invariant broke" in told.out
    assert told.last == "kvpoll demo --seed 0"
