"""Makes cases. Nothing here runs one, or knows a particular bug.

* ``deployments``: the topologies and options that a driver and the user's flags allow.
* ``sweep``: every small case, in order. It combines deployments with the steps of ``traffic`` and
  ``disturbances``, and uses ``pairs`` to combine options.
* ``generator``: random cases from a seed. ``steps`` and ``cache_steps`` arrange the single steps
  that ``values`` draws, and ``interleavings`` repeats the most promising case.
* ``mutation``: variations of a case, for a search with a corpus.
* ``shrinker``: the smallest form of a case that fails.
"""
