"""Hosts on one machine: network namespaces, joined by veth pairs and a bridge.

Each host has its own state folder, or the hosts would share their default credentials and the file
locks that reveal an exit. The whole network lives in one user namespace, so it needs no privilege
and reaches nothing outside.
"""

import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

import kvpoll
from kvpoll.harness.workers.worker import Place, Worker
from kvpoll.runtime.control.plane import CONNECT_LIMIT_MS, RECONNECT_MAX_MS
from support import processes
from support.host_engine import HostEngine

LIMIT_S = 60.0
HOLD = ("sh", "-c", "echo; exec cat")
"""A command that prints a line once it is in its namespace, and then keeps that alive."""


class Namespace:
    """A network namespace that lasts until ``close``."""

    def __init__(self, *command):
        self.holder = processes.Process([*command, *HOLD])
        self.holder.read_line()
        self.enter = ["nsenter", "--preserve-credentials", "-U", "-n", "-t", str(self.holder.pid)]

    def sh(self, script):
        """Run a shell script in this namespace. Raises if one of its commands fails."""
        subprocess.run([*self.enter, "sh", "-ec", script], check=True)

    def close(self):
        self.holder.close()


class Host(Namespace):
    """One host and its process, a ``HostEngine``, whose methods ``call`` runs."""

    engine = HostEngine
    """The class that ``start`` runs in the host's process. Subclasses replace it."""

    def __init__(self, network, number):
        super().__init__(*network.enter, "unshare", "-n")
        self.network = network
        self.port = f"port{number}"
        network.sh(
            f"ip link add {self.port} type veth peer name eth0 netns {self.holder.pid}; ip link set {self.port} master switch up"
        )
        self.sh(
            f"ip link set lo up; ip addr add 10.0.0.{number}/24 dev eth0; ip addr add fd00::{number}/64 dev eth0 nodad;"
            "ip link set eth0 up; ip route add default dev eth0; ip -6 route add default dev eth0;"
            # a cut breaks connections within seconds, as it does over RDMA
            "echo 2 > /proc/sys/net/ipv4/tcp_retries2"
        )
        own = {
            "XDG_STATE_HOME": str(network.folder / f"state{number}"),
            "PYTHONPATH": str(Path(kvpoll.__file__).parents[1]),
        }
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith("UCX_")
        }
        self.environment = inherited | own
        place = Place(self.holder.pid, self.environment, network.folder)
        self.worker = Worker(f"host {number}", place, LIMIT_S)

    def start(self, side, transport, **settings):
        """Start an engine with the deployment guide's settings, and these on top."""
        self.worker.start(self.engine, side, transport, settings, reports_crash=True)
        self.name, self.epoch = self.worker.receive()

    def call(self, method, *arguments):
        return self.worker.call(method, *arguments)

    def run(self, *arguments):
        """Run the command line on this host."""
        command = [*self.enter, *processes.kvpoll(*arguments)]
        return processes.run(
            command, status=None, limit_s=LIMIT_S, env=self.environment, cwd=self.network.folder
        )

    def kill(self):
        self.worker.kill()

    def pause(self):
        self.worker.pause()

    def resume(self):
        self.worker.resume()

    def cut(self):
        """Drop every packet to and from this host, silently."""
        self.network.sh(f"ip link set {self.port} nomaster")

    def reconnect(self):
        self.network.sh(f"ip link set {self.port} master switch")

    def await_connections(self):
        """Wait until a connection attempt from during a cut is over, and the next has started.

        That can take longer than the tests' short timeouts allow a peer to be silent; the default
        ones allow 30 s.
        """
        time.sleep((CONNECT_LIMIT_MS + RECONNECT_MAX_MS) / 1000)

    def received(self):
        """Return how many bytes this host's link has received."""
        lines = Path(f"/proc/{self.holder.pid}/net/dev").read_text().splitlines()
        return next(int(line.split()[1]) for line in lines if line.split()[0] == "eth0:")

    def limit(self, mbit):
        """Slow down what this host receives, so that a fault can hit the middle of a write."""
        self.network.sh(
            f"tc qdisc replace dev {self.port} root tbf rate {mbit}mbit burst 256k latency 100ms"
        )


class Network(Namespace):
    """The switch. Host n has the addresses 10.0.0.n and fd00::n."""

    host = Host
    """The class that ``add_host`` creates. Subclasses replace it."""

    def __init__(self):
        super().__init__("unshare", "-rn")
        self.sh("ip link add switch type bridge; ip link set switch up")
        self.hosts = []
        self.folder = Path(tempfile.mkdtemp(prefix="kvpoll-hosts-"))
        (self.folder / "secret").write_text(os.urandom(32).hex() + "\n")
        (self.folder / "token").write_text(os.urandom(32).hex() + "\n")

    def add_host(self):
        self.hosts.append(self.host(self, len(self.hosts) + 1))
        return self.hosts[-1]

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        for host in self.hosts:
            host.kill()
            host.close()
        self.close()
        shutil.rmtree(self.folder)
