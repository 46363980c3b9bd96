"""A defect of one's own, without a copy of the spec: one file is the whole of a bug report."""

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
APART = MY_BUG.replace("ROUTER", "router")
WITHIN = "[defect.my-bug]" + MY_BUG.replace("ROUTER", "defect.my-bug.router")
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

Tell = Callable[..., tuple[int, list[str]]]


@pytest.fixture
def tell(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Tell:
    """Runs a command in an empty folder: exit status, and the lines that it printed."""
    monkeypatch.chdir(tmp_path)

    def told(*words: str) -> tuple[int, list[str]]:
        status = main(words)
        out, err = capsys.readouterr()
        return status, (out + err).splitlines()

    return told


@pytest.mark.parametrize(
    ("files", "more"),
    [
        ({"report.toml": REPORT.replace("PROFILE", PROFILE) + WITHIN}, ()),
        ({"report.toml": REPORT.replace("PROFILE", PROFILE), "my-bug.toml": APART}, ()),
        (
            {"report.toml": REPORT.replace("PROFILE", ""), "far/my-bug.toml": APART},
            ("--defect", "far/my-bug.toml"),
        ),
    ],
    ids=["within the scenario", "beside it", "given by its path"],
)
def test_a_defect_of_ones_own_is_played(
    tell: Tell, files: dict[str, str], more: tuple[str, ...]
) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    status, lines = tell("run", "report.toml", *more)
    assert (status, lines[1].split(",")[0]) == (1, "profile reference+my-bug") and any(
        "S9" in line for line in lines
    )
    assert tell(*shlex.split(lines[-1])[1:])[1][-1] == lines[-1], "the last line repeats it"
    assert tell("run", "report.toml", "--profile", "reference")[0] == 0, (
        "it is the defect that breaks S9"
    )


@pytest.mark.parametrize("verb", ["run", "explore"])
def test_a_defect_of_the_file_that_is_not_played_is_named(tell: Tell, verb: str) -> None:
    """Who forgot `profile` read that no invariant breaks."""
    Path("report.toml").write_text(REPORT.replace("PROFILE", "") + WITHIN)
    status, lines = tell(verb, "report.toml")
    assert status == 0 and lines[1].startswith(
        "profile reference (without my-bug, which the file defines), "
    )


def test_the_bug_of_the_tutorial_is_seen_in_the_scenario_that_it_names(tell: Tell) -> None:
    """Under the reference nothing broke: there no set-up fails so early."""
    house = Path(__file__).parents[3]
    _, block = re.findall(
        r"```toml\n(.*?)```", (house / "docs/library.md").read_text(encoding="utf-8"), re.DOTALL
    )
    profile, defect = block.split("\n", 1)
    scenario = (house / "sim" / "scenarios" / "sglang-24772.toml").read_text(encoding="utf-8")
    Path("my-bug.toml").write_text("\n".join([profile, scenario, defect]))
    status, lines = tell("run", "my-bug.toml")
    assert status == 1 and any(line.endswith("(S3)") for line in lines)


def test_what_is_shrunk_and_what_is_recorded_can_be_used_elsewhere(tell: Tell) -> None:
    Path("report.toml").write_text(REPORT.replace("PROFILE", PROFILE) + WITHIN)
    assert tell("shrink", "report.toml", "--out", "small.toml", "--budget", "2")[0] == 0
    assert "[defect.my-bug.router]" in Path("small.toml").read_text()
    assert tell("run", "report.toml", "--record", "trace.jsonl")[0] == 1
    Path("report.toml").unlink()
    assert tell("run", "small.toml", "--profile", "reference+my-bug")[0] == 1
    status, (line,) = tell("validate", "trace.jsonl")
    assert status == 2 and line.startswith("kvpoll: trace.jsonl:1: unknown defect 'my-bug'")
    Path("my-bug.toml").write_text(APART)
    status, lines = tell("validate", "trace.jsonl", "--defect", "my-bug.toml")
    assert status == 1 and "explained by reference+my-bug; S9 (truthful-result) broke" in lines[-4]


def test_a_defect_that_contradicts_another_is_named_with_it(tell: Tell) -> None:
    Path("report.toml").write_text(
        REPORT.replace("PROFILE", 'profile = "sglang-0.5.23+my-bug"') + WITHIN
    )
    status, (line,) = tell("run", "report.toml")
    assert status == 2 and line.startswith("kvpoll: report.toml:2: report.toml:")
    assert (
        "Waiting has no such row on LegFailed any more: contradicts defect 'router-waits-for-both-legs' ("
        in line
    )


@pytest.mark.parametrize(
    ("row", "told"),
    [
        ("receiver.Cleared = ['+ Success -> Retired: DeliverDecision']", "unknown action of a receiver 'DeliverDecision'"),
        ("receiver.Cleared = ['+ Success -> Retired: ArmDeadline(transfr)']", "unknown action of a receiver 'ArmDeadline(transfr)'"),
        ("sender.WriteFailed = ['+ Transferring -> Failed because transfer_eror']", "unknown cause of a sender 'transfer_eror'"),
        ("router.LegFailed = ['+ Waiting if was_last_write ignored']", "unknown guard of a router 'was_last_write'"),
        ("sender.RequestOpened = ['+ Absent if arrival_completes ignored']", "this row asks for what RequestOpened does not tell"),
        ("sender.WriteCompleted = ['+ Transferring: note_arrival']", "this row asks for what WriteCompleted does not tell"),
    ],
)  # fmt: skip
def test_what_no_code_carries_out_in_a_role_is_refused(tell: Tell, row: str, told: str) -> None:
    """Some of these ended in a traceback, others were accepted and did nothing."""
    Path("mine.toml").write_text(f'title = "x"\n{row}\n')
    status, (line,) = tell("run", "happy", "--defect", "mine.toml")
    assert status == 2 and line.startswith(f"kvpoll: mine.toml:2: {told} (")


def test_a_row_that_is_missed_when_it_is_played_is_told_with_its_defect(tell: Tell) -> None:
    """It was called a defect of kvpoll, which asked for a report of it."""
    text = REPORT.replace("PROFILE", PROFILE.strip())
    text += '[defect.my-bug]\ntitle = "x"\n[defect.my-bug.prefill_request]\nForwardFinished = ["+ Waiting illegal"]\n'
    Path("mine.toml").write_text(text)
    line = text.splitlines().index("[defect.my-bug.prefill_request]") + 1
    told = "ForwardFinished is illegal for a prefill_request in Waiting, and comes all the same; add a row for it"
    assert tell("run", "mine.toml") == (2, [f"kvpoll: mine.toml:{line}: {told}"])
