"""Makes vLLM look to kvpoll like a build that has moved some internals. vLLM itself still finds
them.
"""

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
    """The start-up check no longer finds the members of these features, and the adapter raises if
    it reads one.
    """
    listed = [
        name
        for each in features
        for members in (each.members, *each.if_present.values())
        for name in members
    ]
    names = {each for name in listed for each in name.split("|")}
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
            monkeypatch.setattr(
                found, "__getattribute__", _hiding(found.__getattribute__, attribute), raising=False
            )


def _hiding(read: Any, hidden: str) -> Any:
    def read_others(self: Any, attribute: str) -> Any:
        if attribute == hidden:
            caller = sys._getframe(1)
            while caller.f_code is read_others.__code__:
                caller = caller.f_back
            if caller.f_globals["__name__"].startswith("kvpoll.engines.vllm"):
                raise AttributeError(attribute)
        return read(self, attribute)

    return read_others
