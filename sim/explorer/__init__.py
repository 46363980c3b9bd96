"""Searches every state that a small cluster can reach, and checks the invariants in all of them.

Read ``system.py`` first: it defines cells and moves, the terms in which the two halves meet.
``explore.py`` is the entry point.

The model runs the shipped ranks and schedulers, and has no protocol logic of its own:

* ``process``, ``frozen``: one process with its pending work, and its snapshots.
* ``host``, ``acts``: one step of one process, and the events that cause one.
* ``schedule``, ``waits``, ``aims``: the moves that stand for a scenario's faults.
* ``gaps``: what has no move, and the invariants that are therefore not checked.
* ``builder``, ``moves``, ``writes``, ``offers``, ``faults``, ``budget``: a cluster's moves.
* ``clock``, ``pull`` and their hosts: the two kinds of cluster that have a clock.
* ``reductions``: what is left out because no invariant can observe it.

The search sees only cells and moves:

* ``search``, ``tables``, ``visited``: breadth first, which finds the shortest counterexamples.
* ``depth_first``, ``native``: depth first and in C, which is faster if there is none.
* ``judges``, ``properties``, ``liveness``: the invariants, in states and on cycles.
* ``counterexample``: a path as a scenario for the simulator.
"""
