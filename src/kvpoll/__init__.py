"""kvpoll: the prefill/decode KV-transfer protocol, written once: specified, simulated under faults,
and run.

Packages: ``kvpoll.spec`` (what must hold), ``kvpoll.statemachine`` (the protocol logic),
``kvpoll.sim`` (virtual time), ``kvpoll.runtime`` (what a serving engine embeds), ``kvpoll.harness``
(test clusters of real processes), ``kvpoll.fuzzing`` (searches an engine's code for bugs),
``kvpoll.judge`` (trace validation), ``kvpoll.proof`` (the proof of the tables) and
``kvpoll.reports`` (figures). Importing one loads only what it depends on.
"""

import sys
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Any

from kvpoll.spec import RELEASE

if TYPE_CHECKING:  # the first release's names
    from kvpoll.compat.names import load as load
    from kvpoll.sim import Outcome as Outcome
    from kvpoll.sim import Run as Run
    from kvpoll.sim import Scenario as Scenario
    from kvpoll.sim import load_scenario as load_scenario
    from kvpoll.spec.invariants import INVARIANTS as INVARIANTS
    from kvpoll.spec.invariants import Watch as Watch
    from kvpoll.spec.protocol import Profile as Profile
    from kvpoll.spec.protocol import Protocol as Protocol
    from kvpoll.spec.source import BadInput as BadInput
    from kvpoll.spec.trace import read_trace as read_trace
    from kvpoll.spec.vocabulary import POLL_NUMBERS as POLL_NUMBERS
    from kvpoll.spec.vocabulary import Action as Action
    from kvpoll.spec.vocabulary import Fact as Fact
    from kvpoll.spec.vocabulary import Incarnation as Incarnation
    from kvpoll.statemachine import ABSENT as ABSENT
    from kvpoll.statemachine import IllegalFact as IllegalFact
    from kvpoll.statemachine import Machines as Machines

__version__ = RELEASE


class _MovedModules:
    """The import hook for old module paths. It comes last, so it only sees imports that would
    otherwise fail.
    """

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("kvpoll."):
            return None
        from kvpoll.moved import find_spec

        return find_spec(name)


sys.meta_path.append(_MovedModules)


if not TYPE_CHECKING:  # a type checker would accept every misspelled name

    def __getattr__(name: str) -> Any:
        from kvpoll.compat.names import find

        return find(name)
