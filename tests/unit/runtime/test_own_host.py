"""What one user's processes share on one host: only they can read it, and no clock turns an epoch
back.
"""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from support import processes
from support.endpoint_stage import LAYOUT

from kvpoll.runtime import DecodeEndpoint, Settings
from kvpoll.runtime.system import own_host
from kvpoll.runtime.system.addresses import is_loopback
from kvpoll.runtime.system.own_host import begin_life, has_ended, next_epoch, own_secret, own_token
from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import Incarnation


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Nothing is shared yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "kvpoll"


def test_the_secret_is_made_once_and_is_the_user_s_alone(home: Path) -> None:
    secret = own_secret()
    assert len(secret) == 32 and own_secret() == secret
    assert (
        home.stat().st_mode & 0o777 == 0o700 and (home / "secret").stat().st_mode & 0o777 == 0o600
    )
    assert own_token() == own_token() and secret.hex() not in own_token()
    (home / "secret").chmod(0o644)
    with pytest.raises(BadInput, match="others can read"):
        own_secret()


ASKS_FIVE_TIMES = """
from kvpoll.runtime.system.own_host import next_epoch, own_secret
print("ready", flush=True)
input()
for _ in range(5):
    print(own_secret().hex(), next_epoch())
"""


def test_processes_that_start_together_agree_and_each_has_an_epoch_of_its_own(home: Path) -> None:
    with ExitStack() as stack:
        command = processes.python("-c", ASKS_FIVE_TIMES)
        started = [stack.enter_context(processes.Process(command, forked=True)) for _ in range(4)]
        assert [process.read_line() for process in started] == ["ready"] * 4
        for process in started:
            process.write_line()
        found = [word for process in started for word in process.finish().stdout.split()]
    assert len(set(found[::2])) == 1 and len(set(found[1::2])) == 20


def test_an_epoch_is_larger_than_the_last_one_though_the_clock_was_set_back(
    home: Path, monkeypatch: Any
) -> None:
    """Peers dropped all that a restarted rank said, as said by its former life."""
    first, now_ns = next_epoch(), time.time_ns()
    monkeypatch.setattr(time, "time_ns", lambda: now_ns - 60 * 10**9)
    second, third = next_epoch(), next_epoch()
    assert first < second < third < 2**53


def test_a_life_is_over_when_its_process_has_ended_whatever_its_children_do(home: Path) -> None:
    """Nobody saw that over NIXL and Mooncake: decode kept what a killed prefill had been told of
    until it was restarted.
    """
    told = "begin_life('P', 7); begin_life('P', 8)(); os.fork() and time.sleep(600); print(flush=True); time.sleep(600)"
    code = f"import os, time; from kvpoll.runtime.system.own_host import begin_life; {told}"
    with processes.Process(processes.python("-c", code)) as process:
        process.read_line()
        assert not has_ended("P", 7) and has_ended("P", 8)
        process.send_signal(signal.SIGSTOP)
        assert not has_ended("P", 7), "it may wake up"
        process.kill()
        assert has_ended("P", 7)
        assert not has_ended("P", 9) and not has_ended("Q", 7), "they may live elsewhere"


def test_a_user_without_a_home_has_the_temporary_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a container that runs under any number: no endpoint started."""
    for name in ("XDG_STATE_HOME", "HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert own_host.own_secret() == (tmp_path / f"kvpoll-{os.geteuid()}" / "secret").read_bytes()


def test_files_of_lives_are_kept_within_bounds(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_host, "LIVES_MAX", 3)
    end_oldest = begin_life("lives on", 0)
    for epoch in range(9):
        begin_life("bounded", epoch)()
    end_oldest()
    assert has_ended("lives on", 0), "its file went first, and nobody could see its end"
    assert [has_ended("bounded", epoch) for epoch in range(9)] == [False] * 5 + [True] * 4


@pytest.mark.parametrize(
    ("host", "inside"),
    [("127.0.0.9", True), ("[::1]", True), ("localhost", True), ("0.0.0.0", False)],
)
def test_who_can_reach_an_address(host: str, inside: bool) -> None:
    assert is_loopback(host) == inside


def test_an_endpoint_listens_everywhere_with_a_secret_and_an_address_to_tell() -> None:
    with pytest.raises(BadInput, match="there is no secret; make one"):
        DecodeEndpoint(Settings(LAYOUT, host="0.0.0.0", advertise="127.0.0.9"))
    where = {
        "host": "0.0.0.0",
        "advertise": "127.0.0.9",
        "secret": b"of the cluster",
        "allowed_prefills": ["127.0.0.9"],
        "transport": "tcp",
    }
    with DecodeEndpoint(Settings(LAYOUT, **where)) as endpoint:
        assert endpoint.host.plane.endpoint.startswith("tcp://127.0.0.9:")
        assert b'"127.0.0.9"' in endpoint.transport.invite("P0", Incarnation(1, 0, 1))
