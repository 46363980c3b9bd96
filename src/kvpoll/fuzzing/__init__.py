"""The fuzzer: runs generated cases on an engine's real code, and checks the invariants.

Read in this order:

* ``case``: a topology, a set-up and a list of steps. ``generation`` lists the small cases, draws
  random ones, and shrinks those that fail.
* ``playing``: performs a case on a cluster. ``checks`` observes the tested code meanwhile.
  ``refusal`` is the error of a case that cannot run.
* ``vllm`` and ``sglang``: the drivers of the engines. They run on ``virtual`` processes over
  stand-in ``libraries``.
* ``backend``: the driver of an SGLang backend without schedulers, in the real processes of
  ``system``.
* ``searching``: runs many cases. ``guidance``: their branch coverage, and the corpus.
* ``comparing``: plays the same cases on two source trees.
* ``findings``: the results, their causes and their files.
* ``api``: ``fuzz``, ``replay``, ``compare`` and the declarations. ``targets`` chooses a driver,
  ``named`` loads one from a command line, and ``given`` has the user's flags.
"""
