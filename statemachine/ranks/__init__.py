"""Holds what the ``Sender`` in ``prefill/`` and the ``Receiver`` in ``decode/`` share.

An engine calls a rank (admit, publish, send, abort, commit, release, decline, drain) and receives
events through ``client.Client``. The rank asks its ``host.Host`` for time, messages, HTTP and
writes. Endpoints, the simulated schedulers and the explorer all use these two classes, so the code
that is verified is the code that serves.

Read in this order: client, host, rank, peers. The other modules are parts of these.
"""
