"""Optional parts of the simulated world: what engines, transports and routers do around the protocol.

They subclass the plain simulator, and a run uses them only if it has a ``[model]`` table, a fault of
``spec/engine_faults.toml`` or a decision of ``spec/engine.toml``. The ranks and their tables know nothing of them.

model: the scenario's switches. cluster: puts the parts together. network, transport, router, prefill, decode: the
mechanisms of each. pull: vLLM's protocol, in which decode reads. docs/mechanisms.md describes them for users.
"""
