"""Ports for the servers of a staged cluster."""

from kvpoll.harness.workers.ports import free_port
from kvpoll.testing.backend_cluster import Cluster


def test_servers_that_start_together_get_different_ports():
    assert len({free_port() for _ in range(900)}) == 900


def test_the_kernel_cannot_give_the_backend_suites_port_to_another_socket(tmp_path):
    """Linux assigns ports from 32768 by default, and the suite's bootstrap server starts late and
    restarts.
    """
    assert Cluster(None, tmp_path)._port < 32_768
