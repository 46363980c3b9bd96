"""Makes vLLM look to kvpoll like a build with moved internals. vLLM itself still finds them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable
from pkgutil import resolve_name
from typing import Any

import pytest

from kvpoll.engines import internals
from kvpoll.engines.internals import Feature


def move(features: Iterable[Feature], monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide these features' members from the startup check, and make the adapter's reads raise."""
    names = set()
    for feature in features:
        for members in (feature.members, *feature.if_present.values()):
            for alternatives in members:
                names.update(alternatives.split("|"))
    find = internals._find

    def find_others(name: str) -> Any:
        if name in names:
            raise AttributeError(name)
        return find(name)

    monkeypatch.setattr(internals, "_find", find_others)
    for name in names:
        module, _, path = name.partition(":")
        owner, _, attribute = path.rpartition(".")
        try:
            found = resolve_name(f"{module}:{owner}")
        except (ImportError, AttributeError):  # of another release
            continue
        if inspect.isclass(found):
            read_others = _hiding(found.__getattribute__, attribute)
            monkeypatch.setattr(found, "__getattribute__", read_others, raising=False)


def _hiding(read: Any, hidden: str) -> Any:
    """Wrap a ``__getattribute__``, so that only the adapter cannot read one attribute."""

    def read_others(self: Any, attribute: str) -> Any:
        if attribute == hidden:
            caller = sys._getframe(1)
            # A class has one such wrapper for each hidden attribute.
            while caller.f_code is read_others.__code__:
                caller = caller.f_back
            if caller.f_globals["__name__"].startswith("kvpoll.engines.vllm"):
                raise AttributeError(attribute)
        return read(self, attribute)

    return read_others
