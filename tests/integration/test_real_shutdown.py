"""However a cluster ends, nothing of it is left: no process, no listening socket, no file in
/dev/shm or /tmp.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from integration.real_cluster import Play, listening, process_state
from support import processes
from support.waiting import until

from kvpoll.spec.source import BadInput


class Left(Exception):
    """What a user's own code raises in the middle."""


@pytest.fixture(autouse=True)
def scratch(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """Temporary files of the test and its processes go to a folder of their own, which is empty in
    the end but for the socket of Python's fork server, which stays while this process lives.
    """
    folder = tmp_path_factory.mktemp("scratch")
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", None)
    yield
    assert [path for path in folder.iterdir() if not path.name.startswith("pymp-")] == []


def shared_files(pids: set[int]) -> set[Path]:
    """Files of /dev/shm that these processes have mapped."""
    lines = [line for pid in pids for line in Path(f"/proc/{pid}/maps").read_text().splitlines()]
    return {Path(line[line.index("/dev/shm/") :]) for line in lines if "/dev/shm/" in line}


class Footprint:
    """The processes and ports of a running cluster, which must all be gone in the end."""

    def __init__(self, play: Play) -> None:
        launcher = play.launcher
        members = launcher.members.values()
        self.pids = {member.pid for member in members if member.pid}
        endpoints = [member.endpoint for member in members if member.endpoint] + [
            launcher.plane.endpoint
        ]
        self.ports = {int(endpoint.rpartition(":")[2]) for endpoint in endpoints}
        self.ports |= {server.port for server in launcher.servers}
        assert self.pids <= set(processes.descendants(os.getpid()))
        assert self.ports <= listening()
        assert shared_files(self.pids) == set(), "a name in /dev/shm outlives a killed process"

    def assert_ended(self) -> None:
        """No process runs, within a generous time: the kernel needs a moment to take them apart."""
        until(
            lambda: all(map(processes.has_ended, self.pids)),
            lambda: {pid: process_state(pid) for pid in self.pids},
        )

    def assert_gone(self) -> None:
        """No process runs, and no port of theirs is open."""
        self.assert_ended()
        until(lambda: not self.ports & listening(), lambda: self.ports & listening())


def test_an_exception_in_the_middle_leaves_nothing(tmp_path: Path) -> None:
    """One rank stands still, one engine is dead, requests are under way; then the user's code
    raises. Closing a cluster that is closed does nothing.
    """
    footprints = []
    with pytest.raises(Left), Play(tmp_path) as play:
        play.registered()
        footprints.append(Footprint(play))
        play.bring("D0", "WaitingForInput")
        play.submit(2048, output=500)
        play.kill("P0")
        raise Left
    play.launcher.close()
    footprints[0].assert_gone()


DOOMED = """
import json, sys, time
from pathlib import Path
from integration.real_cluster import Play
play = Play(Path(sys.argv[1]))
play.registered()
play.served()
launcher = play.launcher
members = launcher.members.values()
endpoints = [member.endpoint for member in members] + [launcher.plane.endpoint]
print(json.dumps({
    "pids": [member.pid for member in members],
    "ports": [int(each.rpartition(":")[2]) for each in endpoints] + [each.port for each in launcher.servers],
}), flush=True)
play.bring("D0", "WaitingForInput")
print("halted", flush=True)
play.past(1e6)
"""


@pytest.mark.slow
def test_the_launcher_itself_is_killed(tmp_path: Path) -> None:
    """SIGKILL leaves it no moment to clean up: the kernel ends its processes, even one that stands
    still.
    """
    variables = {"PYTHONPATH": os.pathsep.join(sys.path)}
    with processes.Process(processes.python("-c", DOOMED, tmp_path), variables=variables) as doomed:
        said = json.loads(doomed.read_line())
        assert doomed.read_line() == "halted"
        footprint = Footprint.__new__(Footprint)
        footprint.pids, footprint.ports = set(said["pids"]), set(said["ports"])
        assert footprint.pids <= set(processes.descendants(os.getpid()))
        assert footprint.ports <= listening()
        assert shared_files(footprint.pids) == set()
        doomed.kill()
        footprint.assert_gone()


@pytest.mark.slow
def test_the_process_that_forks_the_ranks_is_killed(tmp_path: Path) -> None:
    """Its children go with it, and the launcher says so instead of waiting; the next life is forked
    by a new one.
    """
    with Play(tmp_path) as play:
        play.registered()
        footprint = Footprint(play)
        (forking,) = {
            int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
            for pid in footprint.pids
        }
        os.kill(forking, signal.SIGKILL)
        play.until(lambda: len(play.launcher.unexpected) == 3, "the launcher noticing")
        assert play.answered(play.submit()).cause == "connection_refused"
        footprint.assert_ended()
        for name in ("B0", "P0", "D0"):
            play.restart(name)
        play.registered()
        play.served()


def test_a_server_whose_port_is_taken_ends_the_start_with_one_line(tmp_path: Path) -> None:
    """The port was free when it was chosen and is taken when the server comes: BadInput, and no
    process stays.
    """
    with socket.socket() as squatter:
        squatter.bind(("127.0.0.1", 0))
        squatter.listen()
        port = squatter.getsockname()[1]
        with pytest.raises(BadInput, match=str(port)) as raised:
            Play(tmp_path, server_port=port)
        assert "\n" not in str(raised.value)
    assert multiprocessing.active_children() == []
