"""The fuzzer: it runs generated cases on an engine's real code, and checks what happens against the invariants.

Read in this order:

* ``case``: a topology, a set-up and a list of steps. ``generator`` draws cases for ``deployments``.
* ``cluster``: what a driver implements. ``engine_cluster`` is the base of the drivers in ``vllm`` and ``sglang``, which
  run on ``virtual`` processes over stand-in ``libraries``. ``tags`` is their model, and ``memory`` checks it.
  ``tables`` finds leaked entries.
* ``player``: performs a case with a ``router`` and an ``injector``, and checks the events. ``runner`` starts clusters.
* ``search``: hands cases to each ``worker``, groups violations by their ``causes``, and has them shrunk (``shrinker``).
  ``finding``: a result, and its file.
* ``backend_driver`` and ``backend_rank``: an SGLang backend without schedulers, in real ``processes`` with their
  ``clock`` and ``messages``.
* ``api``: ``fuzz`` and ``replay``. ``targets`` chooses their driver.
"""
