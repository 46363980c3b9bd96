"""Ports for the servers of a staged cluster."""

from kvpoll.staging.cluster.launcher import free_port


def test_servers_that_start_together_get_different_ports():
    assert len({free_port() for _ in range(900)}) == 900
