"""What a monitor has seen when an invariant breaks, as data.

Each kind of evidence is a class with typed fields, and its sentences are declared beside them. Code
decides by the class and the fields, so a sentence can be reworded freely.

* ``rendering``: the base class, and the one place that makes text of it.
* ``safety``: the kinds of S1 to S12.
* ``liveness``: those of L1 to L12.
* ``upkeep``: those of the invariants on leaks, metrics and health.

A trace stores only the sentence. Validating it finds the evidence again, from the other events.
"""
