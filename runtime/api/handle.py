"""Lets an endpoint notice that the engine has dropped a transfer without releasing it."""

from __future__ import annotations

import weakref
from typing import Self


class Handled:
    """Lets the endpoint keep an object, while the engine gets only a handle to it.

    A handle is a second instance of the same class with the same ``__dict__``. So both have one
    state, and a call on the handle costs no indirection. The endpoint has no strong reference to
    it, and learns when the engine has none.
    """

    __slots__ = ("__dict__", "__weakref__", "_kept")

    # In a handle, this is the endpoint's instance. That instance's constructor sets it to None.
    _kept: Self | None
    _handle: weakref.ref[Self] | None = None
    _is_released = False

    def _for_engine(self) -> Self:
        """Return the handle that the engine has, or a new one if it has none."""
        handle = None if self._handle is None else self._handle()
        if handle is None:
            handle = object.__new__(type(self))
            handle._kept = self._kept or self
            handle.__dict__ = self.__dict__
            self._handle = weakref.ref(handle)
        return handle

    def _on_leak(self) -> None:
        """React to a handle that was dropped without release.

        This runs in any thread, also within the garbage collector.
        """

    def __del__(self) -> None:
        if self._is_released or self._kept is None or not self._handle:
            return
        # If the engine has been given a newer handle, it can still release the transfer.
        if self._handle() in (None, self):
            self._on_leak()
