"""Plays one case on a cluster.

* ``cluster``: what a driver declares and implements. ``engine_cluster`` adds virtual processes for
  an engine's real scheduler, and ``own_engine`` is the driver for a user's own engine.
* ``player``: performs the steps. ``router`` sends the requests, ``injector`` causes the faults, and
  ``pace`` decides how fast the clock moves. ``hit_probe`` tests the caches afterwards.
* ``runner``: starts each deployment once, and forks it for each case.
* ``refusals``: tells a case that cannot run from one that fails.
"""
