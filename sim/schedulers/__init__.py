"""Simulated engines: clients of ``Sender`` and ``Receiver`` that use the same calls as an endpoint.

``prefill`` and ``decode`` model SGLang's batching schedulers, with collectives and pipeline stages. ``direct`` is an
engine without batching, whose calls may come in any legal order. The simulator, the explorer and the clusters of real
processes all run these. What the adapters decide, they decide with the same code: ``stages`` connects the verdicts of
a pipeline, and ``blocks`` the pins of a prefill-first decode engine.
"""
