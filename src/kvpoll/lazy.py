"""Imports for a module-level ``__getattr__``. This module imports nothing of kvpoll, so every
package may use it.
"""

from __future__ import annotations

from importlib import import_module
from types import ModuleType


def import_lazily(name: str) -> ModuleType:
    """Import a module. An AttributeError while it loads is raised as an ImportError that shows it.

    Python takes an AttributeError from ``__getattr__`` to mean that the name does not exist. It
    would report "cannot import name" and drop the real cause.
    """
    try:
        return import_module(name)
    except AttributeError as error:
        raise ImportError(
            f"{name} cannot be imported: AttributeError: {error}", name=name
        ) from error
