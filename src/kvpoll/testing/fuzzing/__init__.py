"""The fuzzer: it runs generated cases on real processes, and checks what happens against the invariants.

Read in this order:

* ``case``: a topology and a list of steps. ``generator`` draws cases with Hypothesis.
* ``cluster``: what a driver implements. ``backend_driver`` and ``backend_rank`` do so for a backend's four classes.
* ``player``: performs a case on a cluster as router and fault injector, and checks the events.
* ``search``: generates, groups and shrinks (``shrinker``). ``finding``: a result, and its file.
* ``processes``, ``clock``, ``messages`` and ``namespace``: the operating system's part.
* ``api``: ``fuzz`` and ``replay``.
"""
