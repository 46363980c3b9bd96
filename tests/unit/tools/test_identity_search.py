"""The search for mixed-up requests passes on today's ranks, and notices when it has a reason not to."""

import shlex
import subprocess
import sys

import pytest
from tools.identity import old_ranks, runs, search
from tools.identity.cases import TRANSPORTS, scenario_of

from kvpoll.statemachine.prefill.sender import Sender
from kvpoll.statemachine.ranks.messages import Metadata


def searched(tmp_path, count, *more):
    return search.main([str(count), "--first-seed=0", "--jobs=1", f"--out={tmp_path}", *more])


def test_the_scenarios_cross_every_transport_with_every_shape():
    topologies = [scenario_of(seed)["topology"] for seed in range(500)]
    shapes = {
        (each["transport"], each["counts_attempts"], each["prefill"]["tp"], each["prefill"]["pp"], each["decode"]["tp"])
        for each in topologies
    }  # fmt: skip
    assert len(shapes) == len(TRANSPORTS) * 2**4


def test_the_first_seeds_are_safe(tmp_path, capsys):
    assert searched(tmp_path, 40) == 0
    assert "0 of 40 runs were unsafe" in capsys.readouterr().out


def test_a_kind_of_fault_that_never_fired_fails_the_search(tmp_path, capsys):
    assert searched(tmp_path, 1) == 1
    assert "never fired: " in capsys.readouterr().out


def test_a_crash_is_printed_with_a_command_that_runs(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(Sender, "receive", lambda self, message: 1 / 0)
    assert searched(tmp_path, 1) == 1
    command, problem, *_ = capsys.readouterr().out.splitlines()
    assert problem.startswith("  crash ZeroDivisionError")
    # The new process has the intact ranks.
    again = subprocess.run(
        [sys.executable, "-m", *shlex.split(command)], capture_output=True, text=True
    )
    assert "identity seed 0" in again.stdout, again.stderr


def test_a_stale_message_that_fails_a_request_is_found(monkeypatch):
    receive = Sender.receive

    def fail_the_room(self, message):
        room = self.rooms.get(message.addressed.room) if isinstance(message, Metadata) else None
        if room is not None and message.addressed.epoch != self.epoch:
            self.deliver("AbortRequested", room.incarnation, "epoch_conflict")
        receive(self, message)

    monkeypatch.setattr(Sender, "receive", fail_the_room)
    assert any("StaleMessageInert" in runs.judge(scenario_of(seed)).problems for seed in range(40))


def test_a_release_fails_the_search_until_each_of_its_faults_is_found(tmp_path, capfd):
    status = searched(tmp_path, 25, "--ranks=0.9.0")
    out, error = capfd.readouterr()
    if status == 2 and "use a clone with history" in error:
        pytest.skip(f"git lacks {old_ranks.RELEASE_COMMITS['0.9.0']}")
    assert status == 1
    assert "     1  decode commits a transfer that nobody wrote" in out
    assert "  none  decode commits a share of another prompt's KV" in out
