"""Declares a KV-transfer backend of SGLang, for the fuzzer and for the conformance suite."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

if TYPE_CHECKING:
    from kvpoll.fuzzing.case import Topology


class BackendClasses(NamedTuple):
    """A backend's four subclasses of those in ``sglang.srt.disaggregation.base.conn``."""

    manager: Any
    sender: Any
    receiver: Any
    bootstrap_server: Any


class Backend:
    """How to set up a backend. Users derive from ``BackendConformance``, which documents it."""

    mixed_tp: ClassVar[bool] = True
    libraries: ClassVar[Mapping[str, object]] = {}

    def classes(self) -> BackendClasses:
        """Import the backend here, and return its classes."""
        raise TypeError(
            f"{type(self).__name__} must define classes(), which returns BackendClasses"
        )

    def make_manager(self, kv_args: Any, mode: Any, server_args: Any) -> Any:
        """Create the manager, in the rank's process.

        Override it to set up what the backend needs first.
        """
        return self.classes().manager(kv_args, mode, server_args, False)

    def opened(self, transfer: Any, prompt: bytes) -> None:
        """A sender or receiver has been created.

        Override it if the backend's hooks would hand it the prompt.
        """

    def begin_step(self, manager: Any) -> None:
        """A scheduler step of the fuzzer begins.

        Override it if the backend has a hook in the scheduler's loop.
        """

    def accepts(self, topology: Topology, options: frozenset[str]) -> bool:
        """Whether the backend supports a deployment under SGLang's schedulers.

        The fuzzer leaves the others out.
        """
        return True
