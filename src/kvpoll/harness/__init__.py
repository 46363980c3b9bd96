"""Runs scenarios on real processes, and injects their faults. Production loads nothing from here.

Each line is one use, with its files in reading order:

* ``kvpoll run --real``: ``real_run`` plays a scenario on a ``cluster``, whose engines run the
  simulator's schedulers on real endpoints. ``real_limits`` lists what such a run cannot do.
* ``kvpoll up``: ``supervised`` adds live checks to that run, and restarts what the user kills.
  ``cluster_metrics`` exports its Prometheus metrics.
* ``kvpoll run --engine``: ``engine_run`` starts two ``servers`` of vLLM or SGLang on the CPU.
  ``incident`` plays a scenario on them, and ``incident_result`` holds what it found.
* ``kvpoll doctor``: ``transport_check`` tests one transport, ``peer_check`` the path to a running
  prefill engine, ``qualification`` the path between two hosts, and ``pair_check`` two running
  servers through HTTP.

``workers`` (child processes that serve calls) and ``signals`` are shared by these and by the tests.

This file imports nothing, so that a rank process can load ``cluster`` without the simulator.
"""
