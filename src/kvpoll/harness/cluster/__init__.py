"""A cluster of real processes on this machine, whose engines run the simulator's schedulers.

Read in this order:

* ``config``: the plan of a cluster. ``channel``: the messages between launcher and processes.
* ``launcher``: starts, kills and routes to the processes. ``child``: one such process.
* ``process``: the main functions of an engine and of a bootstrap server (``server``).
* ``engine_rank``: one rank of an engine. Its scheduler drives a real endpoint (``endpoints``)
  through an adapter (``endpoint_rank``), on pages whose bytes name their owner (``pattern``).
* ``injection``: the faults that act inside a process.
* ``lag``: notices when the machine is too slow for a run to mean anything.
"""
