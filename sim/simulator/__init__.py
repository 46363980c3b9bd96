"""Executes one run in virtual time.

Start with ``run``, which has the phases of a run. ``world`` is the clock and the ranks' host.
``cluster`` joins the ``engines``, ``bootstrap`` servers, ``network`` and ``transport``.
``injector`` applies faults, and ``ordered`` replays a counterexample of the explorer.
"""
