"""The harness on real endpoints that the soak, attack, two-host and RDMA tests share.

==========
==============================================================================================
``worker`` a child process whose object is called through a pipe, optionally in another network
namespace ``engine`` a minimal engine around one endpoint, which checks every byte of its pages
``ports``  free ports for servers that start later ==========
==============================================================================================

Processes are started, paused and killed by ``cluster.child``, like those of ``kvpoll run --real``.
The fuzzer and the conformance suites use ``worker`` too. Nothing here may import torch, simpy or
scipy: the RDMA guest lacks them.
"""
