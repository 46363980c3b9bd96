"""kvpoll: the prefill/decode KV-transfer protocol, written once: specified, simulated under faults, and run.

Packages: ``kvpoll.spec`` (what must hold), ``kvpoll.statemachine`` (the protocol logic), ``kvpoll.sim`` (virtual time),
``kvpoll.runtime`` (what a serving engine embeds), ``kvpoll.staging`` (test clusters of real processes),
``kvpoll.judge`` (trace validation) and ``kvpoll.reports`` (figures). Importing one loads only what it depends on.
"""

import sys
from importlib.machinery import ModuleSpec
from typing import Any

from kvpoll.spec import RELEASE

__version__ = RELEASE


class _MovedModules:
    """The import hook for old module paths. It comes last, so it only sees imports that would otherwise fail."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if not name.startswith("kvpoll."):
            return None
        from kvpoll.moved import find_spec

        return find_spec(name)


sys.meta_path.append(_MovedModules)


def __getattr__(name: str) -> Any:
    from kvpoll.compat.names import find

    return find(name)
