"""The part ``transfers``: how fast scattered pages of KV move between two processes.

The *writer* is prefill's side. The *owner* is decode's, and owns the memory that is written.

The subjects are kvpoll's transports ``shm`` and ``tcp``, the libraries Mooncake and NIXL over TCP,
and kvpoll's transports over those two libraries. All move the same pages, each in processes of its
own, and the owner verifies every byte. One contiguous memcpy of the same size is the upper bound.

Read ``workload`` (what is moved), ``subjects`` (how each one moves it), ``measure`` (one
measurement) and ``part`` (the rows).
"""
