"""Tools for your own tests. docs/library.md has examples.

``assert_holds`` and ``invariant`` go with ``kvpoll.sim``. ``kvpoll.testing.strategies`` generates
scenarios with Hypothesis, and ``kvpoll.testing.plugin`` makes pytest collect scenario files.
``TransportConformance`` is the test suite for a byte transport, and ``BackendConformance`` the one
for a KV-transfer backend of SGLang. ``fuzz`` searches such a backend or a vLLM connector for
violations, ``replay`` runs a finding again, and ``compare`` checks a change to one (docs/fuzz.md).

Names are imported on first use, because each needs other optional packages.

To read the source, take each group in this order:

* Scenarios as tests: ``assertions``, ``seed_loops``, ``plugin``, ``strategies``.
* A transport: ``conformance`` (the checks), ``party`` (the writer or the owner in a check),
  ``serving`` (an endpoint on the transport).
* A backend: ``backend`` (the checks), ``backend_cluster`` (its processes), ``sglang_backends``
  (the suites of the built-in backends).
* ``sglang_recorder`` writes a trace of SGLang's own managers.
"""

import sys
from typing import TYPE_CHECKING, Any

from kvpoll.lazy import import_lazily

if TYPE_CHECKING:
    from kvpoll.fuzzing.api import compare, fuzz, replay
    from kvpoll.fuzzing.backend.declaration import BackendClasses
    from kvpoll.sim.inputs.own_invariants import invariant
    from kvpoll.sim.outcomes.doubts import PartialDefectWarning, UncheckedWarning
    from kvpoll.testing.assertions import InvariantViolated, assert_holds
    from kvpoll.testing.backend import BackendConformance
    from kvpoll.testing.conformance import TransportConformance

__all__ = [
    "BackendClasses",
    "BackendConformance",
    "InvariantViolated",
    "NotConforming",
    "PartialDefectWarning",
    "TransportConformance",
    "UncheckedWarning",
    "assert_holds",
    "compare",
    "fuzz",
    "invariant",
    "replay",
]

_HOMES = {
    "BackendClasses": "fuzzing.backend.declaration",
    "BackendConformance": "testing.backend",
    "InvariantViolated": "testing.assertions",
    "PartialDefectWarning": "sim.outcomes.doubts",
    "TransportConformance": "testing.conformance",
    "UncheckedWarning": "sim.outcomes.doubts",
    "assert_holds": "testing.assertions",
    "compare": "fuzzing.api",
    "fuzz": "fuzzing.api",
    "invariant": "sim.inputs.own_invariants",
    "replay": "fuzzing.api",
}

# A failed check shows what differed only if pytest learns of its module before the import.
if "pytest" in sys.modules:
    sys.modules["pytest"].register_assert_rewrite(
        *(f"{__name__}.{name}" for name in ("backend", "backend_cluster", "conformance", "party"))
    )

NotConforming = AssertionError
"""What a failed conformance check raises."""


if not TYPE_CHECKING:  # A type checker would accept every misspelled name.

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_lazily(f"kvpoll.{_HOMES[name]}"), name)
