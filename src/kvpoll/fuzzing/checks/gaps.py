"""What the fuzzer's stand-ins lack.

A case that fails after it has needed such a thing is no finding. The tested code may wrap our error
in one of its own, or only log it. Just its text survives that, so ``_LACKS`` marks the text.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Final, NoReturn

from kvpoll.fuzzing.refusal import Refusal

_LACKS: Final = "the fuzzer has no stand-in for "

called: Final[list[str]] = []
"""The errors of the missing functions that this cluster has called.

The tested code may have swallowed them.
"""


def missing(name: str) -> Callable[..., NoReturn]:
    """The stand-in for a function that the fuzzer lacks."""

    def call(*_: Any, **more: Any) -> NoReturn:
        called.append(_LACKS + name)
        raise NotImplementedError(called[-1])

    return call


class StandIn:
    """Stands for an instance of the engine's class ``real``.

    A name that the real class lacks too is the caller's bug, and no gap.
    """

    real: ClassVar[type]

    def __getattr__(self, name: str) -> Any:
        real = self.real
        if name.startswith("__") or not _has_attribute(real, name):
            raise AttributeError(f"{real.__name__!r} object has no attribute {name!r}")
        if callable(getattr(real, name, None)):
            return missing(f"{real.__name__}.{name}")
        raise AttributeError(f"{_LACKS}{real.__name__}.{name}")


def _has_attribute(real: type, name: str) -> bool:
    """Return whether an instance would have an attribute, without making one."""
    constructor = getattr(real.__init__, "__code__", None)  # type: ignore[misc]
    named_in_constructor = constructor.co_names if constructor else ()
    return hasattr(real, name) or name in named_in_constructor or name in real.__annotations__


def refuse(errors: Iterable[str]) -> None:
    """Raise Refusal if a missing function was called, or if one of these errors names a gap."""
    for text in (*called, *errors):
        if found := re.search(rf"{_LACKS}[\w.]+", text):
            remedy = "that is no bug of the tested code, so please report it to kvpoll"
            raise Refusal(f"{found[0]}; {remedy}", is_gap=True)
