"""Executes one run in virtual time: the clock, network, transport, servers, engines and faults of a
cluster.
"""
