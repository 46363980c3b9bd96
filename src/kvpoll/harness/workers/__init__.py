"""Child processes that a test drives through method calls, and what they usually run.

Read in this order:

* ``worker``: a child process whose object is called through a pipe, optionally in another network
  namespace. It is started, paused and killed by ``cluster.child``.
* ``engine``: a minimal engine around one endpoint, which checks every byte of its pages.
* ``ports``: free ports for servers that start later.

The fuzzer, the conformance suites and the soak, attack, two-host and RDMA tests share these.
Nothing here may import torch, simpy or scipy, because the RDMA guest lacks them.
"""
