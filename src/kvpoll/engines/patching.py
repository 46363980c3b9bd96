"""The table of what an adapter changes in its engine. An undeclared patch cannot be applied.

Both engines can replace their Python frontend by one in Rust, where no patch acts. So each row
names its process, and a row of the frontend states what follows without it. The startup warning is
built from these rows.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from enum import Enum, auto
from fnmatch import fnmatchcase
from typing import NamedTuple


class Process(Enum):
    """Names the process of a server in which a patch acts.

    * EVERY: all of them.
    * LAUNCHER: the one that starts the schedulers, whatever the frontend.
    * FRONTEND: the one that serves the API, if it runs Python.
    * SCHEDULER: a scheduler. SGLang's also runs the model.
    * WORKER: one that runs the model.
    """

    EVERY = auto()
    LAUNCHER = auto()
    FRONTEND = auto()
    SCHEDULER = auto()
    WORKER = auto()


class Deployment(NamedTuple):
    """Describes a server, as far as that decides which gaps concern it.

    options: kvpoll's options.
    """

    is_decode: bool
    options: Mapping[str, object]


class Gap(NamedTuple):
    """Describes what a server loses behind a Rust frontend, in the words of its warning.

    applies: whether a server has this gap, and has not closed it with an option.
    """

    effect: str
    remedy: str
    applies: Callable[[Deployment], bool] = lambda deployment: True


class Covered(NamedTuple):
    """States what does a patch's work behind a Rust frontend, so that nothing is lost."""

    by: str


class Patch(NamedTuple):
    """Declares one patch.

    * targets: what is wrapped or replaced; "*" stands for any text.
    * when: the servers that get it.
    * why: what goes wrong without it.
    * upstream: the hook or fix in the engine that would replace it.
    * process: where it acts.
    * behind_rust: for a patch of the frontend, what follows where it cannot act.
    """

    targets: tuple[str, ...]
    when: str
    why: str
    upstream: str
    process: Process
    behind_rust: Gap | Covered | None = None


class Patches:
    """Applies the patches that one adapter has declared.

    Raises ValueError unless exactly the rows of the frontend have ``behind_rust``.

    other_gaps: what the engine's own hooks no longer do behind a Rust frontend.
    """

    def __init__(self, *rows: Patch, other_gaps: tuple[Gap, ...] = ()) -> None:
        for row in rows:
            if (row.process is Process.FRONTEND) != (row.behind_rust is not None):
                raise ValueError(
                    f"{row.targets[0]}: give a patch behind_rust if and only if it acts in the "
                    "frontend"
                )
        self.rows = rows
        self._targets = {target for row in rows for target in row.targets}
        of_rows = [row.behind_rust for row in rows if isinstance(row.behind_rust, Gap)]
        self.gaps = (*of_rows, *other_gaps)

    def rust_warning(self, deployment: Deployment) -> str:
        """Return the startup warning of a server behind a Rust frontend; "" if it has no gap."""
        gaps = [gap for gap in self.gaps if gap.applies(deployment)]
        if not gaps:
            return ""
        listed = " ".join(
            f"({number}) {gap.effect}; {gap.remedy}." for number, gap in enumerate(gaps, start=1)
        )
        return f"kvpoll lacks safeguards behind the Rust frontend: {listed}"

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
        if not callable(original):  # A wrapper in place of a value would mislead the engine.
            raise TypeError(f"{target} is no function")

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
    process=Process.WORKER,
)
"""A row of both adapters."""

HEALTH_GAP = Gap(
    effect="The API's health and readiness routes leave out the state of the transfers",
    remedy="set the option ready_port, and probe /live and /ready there",
    applies=lambda deployment: "ready_port" not in deployment.options,
)
"""A gap of both adapters."""
