"""The table of what an adapter changes in its engine. An undeclared patch cannot be applied."""

from __future__ import annotations

import functools
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import NamedTuple


class Patch(NamedTuple):
    """Declares one patch.

    * targets: what is wrapped or replaced; "*" stands for any text.
    * when: the servers that get it.
    * why: what goes wrong without it.
    * upstream: the hook or fix in the engine that would replace it.
    """

    targets: tuple[str, ...]
    when: str
    why: str
    upstream: str


class Patches:
    """Applies the patches that one adapter has declared."""

    def __init__(self, *rows: Patch) -> None:
        self.rows = rows
        self._targets = {target for row in rows for target in row.targets}

    def require(self, target: str) -> None:
        """Raise LookupError unless a row has this target."""
        if target in self._targets:
            return
        if not any(fnmatchcase(target, pattern) for pattern in self._targets):
            raise LookupError(
                f"{target} is patched, but is not in the adapter's table PATCHES; "
                "add it with its reason"
            )

    def replace(self, owner: object, target: str, value: object) -> None:
        """Set the attribute of a module, class or object that is the last part of ``target``."""
        self.require(target)
        setattr(owner, target.rpartition(".")[2], value)

    def around(self, owner: object, target: str, wrapper: Callable[..., object]) -> None:
        """Have a function or method run as ``wrapper(original, *arguments)``."""
        original = getattr(owner, target.rpartition(".")[2])

        @functools.wraps(original)
        def patched(*args: object, **kwargs: object) -> object:
            return wrapper(original, *args, **kwargs)

        self.replace(owner, target, patched)


LOAD_WEIGHTS = Patch(
    ("model.load_weights",),
    when="kvpoll",
    why="Samples each whole tensor. To learn which ones the model uses, the first of each kind is "
    "passed as a view of a Tensor subclass, which becomes a plain tensor when it is first read.",
    upstream=(
        "A callback with the checkpoint name and the tensor of each weight that the model takes"
    ),
)
"""A row of both adapters."""
