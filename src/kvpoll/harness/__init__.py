"""Test clusters of real processes, and the faults injected into them. Nothing here is loaded in
production.

=================== ================================================================================
``cluster``         a launcher, and engines that run the simulator's schedulers on real endpoints
``workers``         worker processes and a byte-checking engine, for soak, attack and two-host tests
``real_run``        one scenario on such a cluster (``kvpoll run --real``)
``supervised``      the same run with live checks, restarting what is killed by hand (``kvpoll up``)
``servers``         a prefill and a decode server of vLLM or SGLang on this machine's CPU
``incident``        the requests and faults of one scenario on those servers
``engine_run``      checks, starts and validates such a run (``kvpoll run --engine``)
``peer_check``      tests the path to a running prefill engine (``kvpoll doctor --peer``)
``cluster_metrics`` Prometheus metrics of a cluster (``kvpoll up --metrics``)
``transport_check`` tests one transport in a child process (``kvpoll doctor``)
``signals``         temporary signal handlers
=================== ================================================================================

This file imports nothing: rank processes and engines load parts of ``cluster`` without the
simulator.
"""
