"""Simulates, as options, what engines, transports and routers do around the protocol.

They subclass the plain simulator, and a run uses them only if it has a ``[model]`` table, a fault
of ``faults.engine_kinds``, a decision of ``spec/engine.toml`` or hooks. The ranks and their tables
know nothing of them. They behave as the reference does; bugs come in through their hooks
(``sim/hooks``).

``sim.inputs.model`` has the scenario's switches. ``cluster`` puts the parts together, and ``stage``
holds what they share. Most modules extend the plain part of the same name. ``pull`` models vLLM's
protocol, in which decode reads. docs/mechanisms.md is the manual.
"""
