"""However a cluster ends, it leaves no process, no listening socket, and no file."""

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
from integration.real_cluster import Cluster
from support import processes
from support.tcp_sockets import listening_ports
from support.waiting import until

from kvpoll.spec.source import BadInput


class CallerError(Exception):
    """An exception of the code that uses a cluster."""


@pytest.fixture(autouse=True)
def no_temporary_file_is_left(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("scratch")
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", None)
    yield
    # The socket of Python's fork server stays as long as this process does.
    assert [path for path in folder.iterdir() if not path.name.startswith("pymp-")] == []


class Footprint:
    """The processes and ports of a running cluster.

    It asserts that they exist, so that their absence later means something.
    """

    def __init__(self, pids: set[int], ports: set[int]) -> None:
        self.pids = pids
        self.ports = ports
        assert pids <= set(processes.descendants(os.getpid()))
        assert ports <= listening_ports()
        assert self._mappings_of_dev_shm() == [], "such a file would outlive a killed process"

    def _mappings_of_dev_shm(self) -> list[str]:
        maps = "".join(Path(f"/proc/{pid}/maps").read_text() for pid in self.pids)
        return [line for line in maps.splitlines() if "/dev/shm/" in line]

    def assert_processes_end(self) -> None:
        def running() -> list[int]:
            return [pid for pid in self.pids if not processes.has_ended(pid)]

        until(lambda: not running(), lambda: f"the end of the processes {running()}")

    def assert_ports_close(self) -> None:
        def still_open() -> set[int]:
            return self.ports & listening_ports()

        until(lambda: not still_open(), lambda: f"the closing of the ports {still_open()}")


def test_an_exception_leaves_nothing_of_a_busy_cluster(tmp_path: Path) -> None:
    """Decode is paused, prefill is dead, and requests are in flight."""
    with pytest.raises(CallerError), Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        footprint = Footprint(cluster.pids(), cluster.ports())
        cluster.submit_and_pause_at("D0", "WaitingForInput")
        cluster.submit(tokens=2048, output=500)
        cluster.kill("P0")
        raise CallerError

    cluster.launcher.close()  # A second close must be harmless.
    footprint.assert_processes_end()
    footprint.assert_ports_close()


LAUNCHER_SCRIPT = """
import json, sys
from pathlib import Path
from integration.real_cluster import Cluster

cluster = Cluster(Path(sys.argv[1]))
cluster.wait_until_registered()
cluster.serve()
print(json.dumps({"pids": list(cluster.pids()), "ports": list(cluster.ports())}), flush=True)
cluster.submit_and_pause_at("D0", "WaitingForInput")
print("paused", flush=True)
cluster.run_for(1e6)
"""


@pytest.mark.slow
def test_a_killed_launcher_leaves_nothing(tmp_path: Path) -> None:
    """It cannot clean up after SIGKILL, so the kernel must end its processes, even a paused one."""
    command = processes.python("-c", LAUNCHER_SCRIPT, tmp_path)
    variables = {"PYTHONPATH": os.pathsep.join(sys.path)}
    with processes.Process(command, variables=variables) as launcher:
        reported = json.loads(launcher.read_line())
        assert launcher.read_line() == "paused"
        footprint = Footprint(set(reported["pids"]), set(reported["ports"]))

        launcher.kill()

        footprint.assert_processes_end()
        footprint.assert_ports_close()


@pytest.mark.slow
def test_the_cluster_can_restart_after_its_fork_server_was_killed(tmp_path: Path) -> None:
    """All processes end with the fork server, and the launcher reports that instead of waiting."""
    names = ("B0", "P0", "D0")
    with Cluster(tmp_path) as cluster:
        cluster.wait_until_registered()
        footprint = Footprint(cluster.pids(), cluster.ports())
        (fork_server,) = {processes.parent_of(pid) for pid in footprint.pids}

        os.kill(fork_server, signal.SIGKILL)

        cluster.until(lambda: len(cluster.launcher.unexpected) == len(names), "all exits")
        request = cluster.submit()
        assert cluster.wait_for_answer(request).cause == "connection_refused"
        footprint.assert_processes_end()

        for name in names:
            cluster.start(name)
        cluster.wait_until_registered()
        cluster.serve()


def test_a_server_whose_port_is_taken_ends_the_start_with_one_line(tmp_path: Path) -> None:
    """Another program can take a port between its choice and the server's start."""
    with socket.create_server(("127.0.0.1", 0)) as other_program:
        _, port = other_program.getsockname()
        with pytest.raises(BadInput, match=str(port)) as raised:
            Cluster(tmp_path, server_port=port)
    assert "\n" not in str(raised.value)
    assert multiprocessing.active_children() == []
