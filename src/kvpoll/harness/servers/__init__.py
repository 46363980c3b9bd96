"""Real prefill and decode servers of an engine on this machine's CPU, for incidents, demonstrations
and tests.

Read in this order: ``server`` (one server, a group, a pair with its client), ``vllm`` and
``sglang`` (each engine's subclasses), ``failure`` (why a server did not start), ``model`` (the tiny
model), ``cpu_stubs`` (stand-ins for SGLang's GPU packages), ``plain_cpu`` (the same kernels on
every CPU). Everything listens only on loopback.
"""
