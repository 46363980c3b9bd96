"""Real prefill and decode servers of an engine on this machine's CPU, for incidents, demonstrations and tests.

Read in this order: ``server`` (one server, a pair, a client), ``vllm`` and ``sglang`` (each engine's subclasses),
``model`` (the tiny model), ``cpu_stubs`` (stand-ins for SGLang's GPU packages). Everything listens only on loopback.
"""
