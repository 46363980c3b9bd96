"""Runs many cases in parallel, and turns their violations into findings.

* ``search`` hands ``tasks`` to the processes of ``worker``, as ``budget`` allows.
* ``sweep_plan`` has the cases that run first, and ``plan`` the random ones that follow.
* ``triage`` decides which violations are new, and ``grouping`` which of those share a cause.
* ``report`` is the result, which ``updates`` copies to the caller while the search runs.

In this package a *job* is a worker, as in ``--jobs``. The ``Job`` of ``playing`` is a request.
"""
