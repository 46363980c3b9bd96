"""Models the engines that call the protocol: clients of ``Sender`` and ``Receiver`` with the same
calls as an endpoint.

``prefill`` and ``decode`` model SGLang's batching schedulers, with collectives and pipeline stages.
``direct`` is an engine without batching, whose calls may come in any legal order. The simulator,
the explorer and the clusters of real processes all run these. They share their decision code with
the real adapters: ``stages`` connects the verdicts of a pipeline, and ``blocks`` the pins of a
prefill-first decode engine.
"""
