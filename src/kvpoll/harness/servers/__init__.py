"""Real prefill and decode servers of an engine, on this machine's CPU and on loopback only.

Read in this order:

* ``server``: one server, a group, and a pair with its client.
* ``vllm`` and ``sglang``: each engine's subclasses. ``model``: the tiny model that they serve.
* ``failure``: why a server did not start. ``process_tree``: how all its processes are killed.
* ``bootstrap``: the faults of the bootstrap server inside SGLang's prefill.
* ``sglang_rank``: a rank without a server, for the fuzzer and the backend conformance suite.
* What an engine lacks on a CPU: ``plain_cpu`` for both, ``vllm_on_cpu`` for vLLM, and
  ``cpu_stubs``, ``cpu_kernels``, ``cpu_attention`` and ``cpu_drafts`` for SGLang.
"""
