"""Stands in for the packages that SGLang imports and a CPU lacks. Importing this installs them.

Every name in them is an empty class, so that it may be inherited from, compared with and annotated
with. SGLang's own code is as it was installed.
"""

from __future__ import annotations

import importlib.util
import re
import sys
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.metadata import distributions
from types import ModuleType
from typing import Any, Final

NAMES: Final = ("torchvision", "sgl_kernel")

CALLED: Final = ("_do_native_uint8_resize_on_cpu",)
"""Functions that SGLang calls while it is imported."""


class Anything(type):
    """A class with every public attribute, each another such class."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        found = Anything(name, (), {})
        setattr(cls, name, found)  # The same one when it is asked for again.
        return found


class Stub(ModuleType):
    """A module, or a package, in which everything can be found."""

    __path__: list[str] = []  # noqa: RUF012
    __version__ = "0.0.0"

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        found = (lambda *_: False) if name in CALLED else Anything(name, (), {})
        setattr(self, name, found)
        return found


class Finder(MetaPathFinder, Loader):
    """Finds the stubs."""

    def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
        if fullname.partition(".")[0] not in MISSING:
            return None
        return ModuleSpec(fullname, self, is_package=True)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return Stub(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """Nothing to run."""


def implement(package: str, **functions: Any) -> None:
    """Make these names of a stub call a function, also where they have been imported already."""
    for name, function in functions.items():
        stub = getattr(importlib.import_module(package), name)
        stub.__new__ = lambda _, *arguments, function=function, **more: function(*arguments, **more)


def _allow_model_types_again() -> None:
    """Let older SGLang releases register model types that transformers has gained since."""
    configs = importlib.import_module("transformers").AutoConfig
    configs.register = partial(configs.register, exist_ok=True)


def _is_old_sglang() -> bool:
    releases = (package.version for package in distributions(name="sglang"))
    return re.match(r"0\.5\.1\d\b", next(releases, "")) is not None


MISSING: Final = [name for name in NAMES if importlib.util.find_spec(name) is None]
sys.meta_path.append(Finder())
if _is_old_sglang():
    _allow_model_types_again()
