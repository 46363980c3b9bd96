"""A user's own defect needs no copy of the spec: one file is a whole bug report."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from kvpoll.cli import main

MY_BUG = """
title = "the router takes a failed leg for an answer"
breaks = ["S9"]
[ROUTER]
LegFailed = [
  "- Waiting -> Answered because detail: AnswerClient(failed), CancelLeg(other_leg)",
  "+ Waiting -> Answered because detail: AnswerClient(ok), CancelLeg(other_leg)",
]
"""
DEFECT_FILE = MY_BUG.replace("ROUTER", "router")
INLINE_DEFECT = "[defect.my-bug]" + MY_BUG.replace("ROUTER", "defect.my-bug.router")
PROFILE = 'profile = "reference+my-bug"\n'
REPORT = """title = "mine"
PROFILE
[workload]
kind = "requests"
requests = [{ at_s = 1.0, input_tokens = 4000, output_tokens = 16 }]
[timing]
hostile_s = 20
[[fault]]
kind = "write_fail"
target = "P0"
for_s = 5
share = 1.0
"""

Command = Callable[..., tuple[int, list[str]]]


@pytest.fixture
def kvpoll(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Command:
    """Run a subcommand in an empty folder, and return its exit status and its lines."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> tuple[int, list[str]]:
        status = main(arguments)
        out, err = capsys.readouterr()
        return status, (out + err).splitlines()

    return run


@pytest.mark.parametrize(
    ("files", "options"),
    [
        ({"report.toml": REPORT.replace("PROFILE", PROFILE) + INLINE_DEFECT}, ()),
        ({"report.toml": REPORT.replace("PROFILE", PROFILE), "my-bug.toml": DEFECT_FILE}, ()),
        (
            {"report.toml": REPORT.replace("PROFILE", ""), "far/my-bug.toml": DEFECT_FILE},
            ("--defect", "far/my-bug.toml"),
        ),
    ],
    ids=["within the scenario", "beside it", "given by its path"],
)
def test_a_users_own_defect_is_applied(
    kvpoll: Command, files: dict[str, str], options: tuple[str, ...]
) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    status, lines = kvpoll("run", "report.toml", *options)
    assert status == 1
    assert lines[1].split(",")[0] == "profile reference+my-bug"
    assert any("S9" in line for line in lines)
    printed_command = lines[-1]
    _program, *arguments = shlex.split(printed_command)
    _, repeated = kvpoll(*arguments)
    assert repeated[-1] == printed_command

    status, _ = kvpoll("run", "report.toml", "--profile", "reference")
    assert status == 0, "it is the defect that breaks S9"


@pytest.mark.parametrize("subcommand", ["run", "explore"])
def test_an_inline_defect_that_the_profile_omits_is_named(kvpoll: Command, subcommand: str) -> None:
    """Otherwise a user who forgets `profile` reads only that no invariant breaks."""
    Path("report.toml").write_text(REPORT.replace("PROFILE", "") + INLINE_DEFECT)
    status, lines = kvpoll(subcommand, "report.toml")
    assert status == 0
    assert lines[1].startswith("profile reference (without my-bug, which the file defines), ")


def test_the_bug_of_the_tutorial_is_seen_in_the_scenario_that_it_names(kvpoll: Command) -> None:
    root = Path(__file__).parents[3]
    tutorial = (root / "docs/library.md").read_text(encoding="utf-8")
    *_, block = re.findall(r"```toml\n(.*?)```", tutorial, re.DOTALL)
    profile, defect = block.split("\n", 1)
    scenario = (root / "sim" / "scenarios" / "sglang-24772.toml").read_text(encoding="utf-8")
    Path("my-bug.toml").write_text("\n".join([profile, scenario, defect]))
    status, lines = kvpoll("run", "my-bug.toml")
    assert status == 1
    assert any(line.endswith("(S3)") for line in lines)


def test_a_shrunk_scenario_contains_its_defect(kvpoll: Command) -> None:
    Path("report.toml").write_text(REPORT.replace("PROFILE", PROFILE) + INLINE_DEFECT)
    status, _ = kvpoll("shrink", "report.toml", "--out", "small.toml", "--budget", "2")
    assert status == 0
    assert "[defect.my-bug.router]" in Path("small.toml").read_text()

    Path("report.toml").unlink()
    status, _ = kvpoll("run", "small.toml", "--profile", "reference+my-bug")
    assert status == 1


def test_a_recorded_trace_is_validated_once_its_defect_is_given(kvpoll: Command) -> None:
    Path("report.toml").write_text(REPORT.replace("PROFILE", PROFILE) + INLINE_DEFECT)
    status, _ = kvpoll("run", "report.toml", "--record", "trace.jsonl")
    assert status == 1

    Path("report.toml").unlink()
    status, (line,) = kvpoll("validate", "trace.jsonl")
    assert status == 2
    assert line.startswith("kvpoll: trace.jsonl:1: unknown defect 'my-bug'")

    Path("my-bug.toml").write_text(DEFECT_FILE)
    status, lines = kvpoll("validate", "trace.jsonl", "--defect", "my-bug.toml")
    assert status == 1
    assert "explained by reference+my-bug; S9 (truthful-result) broke" in lines[-4]


def test_a_defect_that_contradicts_another_is_named_with_it(kvpoll: Command) -> None:
    Path("report.toml").write_text(
        REPORT.replace("PROFILE", 'profile = "sglang-0.5.23+my-bug"') + INLINE_DEFECT
    )
    status, (line,) = kvpoll("run", "report.toml")
    assert status == 2
    assert line.startswith("kvpoll: report.toml:2: report.toml:")
    assert (
        "Waiting has no such row on LegFailed any more: contradicts defect 'router-waits-for-both-legs' ("
        in line
    )


@pytest.mark.parametrize(
    ("row", "error"),
    [
        ("receiver.Cleared = ['+ Success -> Retired: DeliverDecision']", "unknown action of a receiver 'DeliverDecision'"),
        ("receiver.Cleared = ['+ Success -> Retired: ArmDeadline(transfr)']", "unknown action of a receiver 'ArmDeadline(transfr)'"),
        ("sender.WriteFailed = ['+ Transferring -> Failed because transfer_eror']", "unknown cause of a sender 'transfer_eror'"),
        ("router.LegFailed = ['+ Waiting if was_last_write ignored']", "unknown guard of a router 'was_last_write'"),
        ("sender.RequestOpened = ['+ Absent if arrival_completes ignored']", "this row asks for what RequestOpened does not tell"),
        ("sender.WriteCompleted = ['+ Transferring: note_arrival']", "this row asks for what WriteCompleted does not tell"),
    ],
)  # fmt: skip
def test_a_row_that_its_role_cannot_execute_is_refused(
    kvpoll: Command, row: str, error: str
) -> None:
    """Otherwise such a row ends in a traceback, or is accepted and does nothing."""
    Path("mine.toml").write_text(f'title = "x"\n{row}\n')
    status, (line,) = kvpoll("run", "happy", "--defect", "mine.toml")
    assert status == 2
    assert line.startswith(f"kvpoll: mine.toml:2: {error} (")


def test_a_row_that_is_missing_at_run_time_is_blamed_on_the_users_defect(kvpoll: Command) -> None:
    """The error must not ask the user to report a bug in kvpoll."""
    text = REPORT.replace("PROFILE", PROFILE.strip())
    text += '[defect.my-bug]\ntitle = "x"\n[defect.my-bug.prefill_request]\nForwardFinished = ["+ Waiting illegal"]\n'
    Path("mine.toml").write_text(text)
    line = text.splitlines().index("[defect.my-bug.prefill_request]") + 1
    error = "ForwardFinished is illegal for a prefill_request in Waiting, and comes all the same; add a row for it"
    assert kvpoll("run", "mine.toml") == (2, [f"kvpoll: mine.toml:{line}: {error}"])
