"""Models the engines that call ``Sender`` and ``Receiver``, with the same calls as an endpoint.

A *worker* is one rank's share of an engine, and a *job* is a request there. A *turn* is one
iteration of the scheduler loop. A *leg* is the router's request to one side. ``own`` is a request's
incarnation on this rank, and ``pair`` is its (room, attempt). An *order* is a scenario's list of
steps in a fixed sequence, which replays a counterexample (``sim/simulator/ordered.py``).

``prefill`` and ``decode`` model SGLang's batching schedulers, with collectives and pipeline stages.
``direct`` is an engine without batching, whose calls may come in any legal order. The simulator,
the explorer and the clusters of real processes all run these. They share their decision code with
the real adapters: ``stages`` connects the verdicts of a pipeline, and ``blocks`` the pins of a
prefill-first decode engine.
"""
