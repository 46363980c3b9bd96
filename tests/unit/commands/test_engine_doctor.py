"""``kvpoll doctor``: every transport is tried in a child, and what goes wrong there is
a finding.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import time

import pytest

from kvpoll.commands import verbs
from kvpoll.commands.screen import BAD_INPUT, HOLDS, VIOLATED
from kvpoll.harness import transport_check
from kvpoll.harness.transport_check import Finding, try_one
from kvpoll.spec.source import BadInput

LIMIT_S = 60.0


def lacks(name: str) -> None:
    raise BadInput(f"{name} is not installed; pip install {name}")


def crashes(name: str) -> None:
    os.kill(os.getpid(), signal.SIGSEGV)


def leaves(name: str) -> None:
    print("the last line", flush=True)
    os._exit(3)


def hangs(name: str) -> None:
    time.sleep(600)


def test_the_default_transports_are_really_used(capsys: pytest.CaptureFixture[str]) -> None:
    assert verbs.perform(["doctor", "--json", "shm", "tcp"]) == HOLDS
    told = json.loads(capsys.readouterr().out)
    assert told["healthy"] is True
    assert [(found["name"], found["usable"]) for found in told["findings"]] == [
        ("shm", True),
        ("tcp", True),
    ]


def test_what_is_missing_is_told_with_the_mend(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(transport_check, "use", lacks)
    assert verbs.perform(["doctor", "nixl"]) == VIOLATED
    lines = capsys.readouterr().out.splitlines()
    assert "nixl       no      nixl is not installed; pip install nixl" in lines
    assert lines[-1] == "kvpoll doctor nixl"
    assert verbs.perform(["doctor"]) == VIOLATED
    assert "failed: shm, tcp\n" in capsys.readouterr().out, (
        "an extra that was not named may be missing"
    )


def lacks_a_gid(name: str) -> None:
    print("E0101 00:00:00.0 1 rdma_context.cpp:1] No suitable GID found on mlx5_0", flush=True)
    raise BadInput("status -1")


def test_the_librarys_output_and_the_checks_of_the_host_give_the_cause(monkeypatch, capsys) -> None:
    monkeypatch.setattr(transport_check, "use", lacks_a_gid)
    monkeypatch.setenv("UCX_NET_DEVICES", "absent:1")
    assert verbs.perform(["doctor", "mooncake"]) == VIOLATED
    printed = capsys.readouterr().out
    assert (
        "MC_GID_INDEX" in printed
        and "no-device on this host: UCX_NET_DEVICES names absent:1" in printed
    )


LOCAL = "--hosts localhost localhost"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--mib 3", "need --hosts"),
        (f"shm {LOCAL}", "tcp, mooncake, nixl"),
        (f"{LOCAL} --mib 999999", "from 1 to"),
        (f"{LOCAL} --devices gpu0", "cuda:0"),
        (f'{LOCAL} --options {{"nic":1}}', "no option 'nic'"),
        (f"{LOCAL} --kv-transfer-config [", "is no JSON"),
        (f'{LOCAL} --kv-transfer-config {{"transport":"nixl"}}', "whole value"),
        (f"{LOCAL} --report .", "cannot be written"),
    ],
)
def test_a_qualification_with_bad_arguments_does_not_start(arguments, message, capsys) -> None:
    assert verbs.perform(["doctor", *arguments.split()]) == BAD_INPUT
    assert message in capsys.readouterr().err


def test_an_engine_that_crashes_is_a_finding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport_check, "use", crashes)
    assert try_one("nixl", LIMIT_S) == Finding(
        "nixl", False, "the test process was killed by SIGSEGV"
    )
    monkeypatch.setattr(transport_check, "use", leaves)
    assert (
        try_one("mooncake", LIMIT_S).note == "the test process exited with status 3: the last line"
    )


def test_an_engine_that_hangs_is_a_finding_and_leaves_no_process(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(transport_check, "use", hangs)
    assert try_one("nixl", 1.0) == Finding("nixl", False, "timed out after 1 s")
    assert multiprocessing.active_children() == []


def test_an_unknown_name_is_bad_input(capsys: pytest.CaptureFixture[str]) -> None:
    assert verbs.perform(["doctor", "mooncak"]) == BAD_INPUT
    assert (
        capsys.readouterr().err
        == "kvpoll: unknown transport 'mooncak' (did you mean 'mooncake'?)\n"
    )
