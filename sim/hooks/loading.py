"""A user's hooks: loading them by ``--hooks FILE.py:NAME``, checking them, and adding them to a
profile.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Iterable, Sequence
from typing import Any, Final

from kvpoll.sim.hooks.steps import DecodeHooks, Hooks, PrefillHooks, RouterHooks, TransportHooks
from kvpoll.sim.inputs.user_files import place_of, reference_of, run_file
from kvpoll.spec.defects import Defect
from kvpoll.spec.protocol import Protocol
from kvpoll.spec.source import BadInput, nearest

PARTS: Final = (PrefillHooks, DecodeHooks, RouterHooks, TransportHooks)


class HookError(BadInput):
    """A hook is missing or wrong. No other seed would fare better, so it ends a campaign."""


def steps_of(part: type[Hooks]) -> list[str]:
    """The names of the steps of one of the ``PARTS``."""
    return [name for name in dir(part) if getattr(getattr(part, name), "is_step", False)]


def part_of(hooks: type[Hooks]) -> type[Hooks]:
    """Which of the ``PARTS`` a class extends."""
    return next(part for part in PARTS if issubclass(hooks, part))


def own_members(hooks: type[Hooks]) -> dict[str, Any]:
    """What a class and its user-written base classes define."""
    own = [
        each
        for each in reversed(hooks.__mro__)
        if each is not object and each.__module__ != Hooks.__module__
    ]
    return {name: member for each in own for name, member in vars(each).items()}


def overridden(hooks: type[Hooks]) -> list[str]:
    """The steps that a class overrides."""
    return [name for name in steps_of(part_of(hooks)) if name in own_members(hooks)]


def place_of_class(hooks: type[Hooks]) -> str:
    """The file and line of a class's first method, or just its name if it has none."""
    # its own before those that it inherits
    members = (*vars(hooks).values(), *own_members(hooks).values())
    return next((place_of(each) for each in members if inspect.isfunction(each)), hooks.__name__)


def file_of(hooks: type[Hooks]) -> str:
    """The file in which a checked class is written."""
    return place_of_class(hooks).rpartition(":")[0]


def reference_to(hooks: type[Hooks]) -> str:
    """The value of ``--hooks`` that loads this class."""
    return reference_of(file_of(hooks), hooks.__name__)


def load_hooks(reference: str) -> list[type[Hooks]]:
    """Run ``FILE.py`` and return its class ``:NAME``, or all that have public names. Raises
    BadInput.
    """
    names, name = run_file("--hooks", reference)
    found = {
        key: each
        for key, each in names.items()
        if isinstance(each, type)
        and issubclass(each, Hooks)
        and each.__module__ != Hooks.__module__
        and key == each.__name__
        and (key == name or (each.__module__ == names["__name__"] and key[0] != "_"))
    }
    if not found or (name and name not in found):
        hint = (
            nearest(name, found)
            if found
            else "; define one at the top level, as a subclass from kvpoll.sim.hooks"
        )
        raise BadInput(f"--hooks {reference}: no such class of hooks{hint}")
    return [checked(each) for each in ([found[name]] if name else found.values())]


def checked(hooks: type[Hooks]) -> type[Hooks]:
    """The class, if the simulator can use it. Raises HookError with the file and line of the first
    mistake.
    """
    if sum(issubclass(hooks, part) for part in PARTS) != 1:
        parts = ", ".join(part.__name__ for part in PARTS)
        raise HookError(
            f"{place_of_class(hooks)}: {hooks.__name__} must extend exactly one of {parts}"
        )
    part = part_of(hooks)
    for name, member in own_members(hooks).items():
        if problem := _problem(part, name, member):
            place = place_of(member) if inspect.isfunction(member) else place_of_class(hooks)
            raise HookError(f"{place}: {hooks.__name__}.{name} {problem}")
    if not overridden(hooks):
        steps = ", ".join(steps_of(part))
        raise HookError(
            f"{place_of_class(hooks)}: {hooks.__name__} overrides no step; the steps are {steps}"
        )
    return hooks


def _problem(part: type[Hooks], name: str, member: Any) -> str | None:
    if name.startswith("__") and name != "__init__":
        return None
    if isinstance(member, list | dict | set):
        return "would keep its content from one run to the next; create it in __init__"
    if name in steps_of(part) or name == "__init__":
        wanted = (
            ["self"]
            if name == "__init__"
            else list(inspect.signature(getattr(part, name)).parameters)
        )
        if inspect.isgeneratorfunction(member) or inspect.iscoroutinefunction(member):
            return "must be a plain method; delay a step with self.after"
        with contextlib.suppress(TypeError):
            if inspect.isfunction(member) and inspect.signature(member).bind(*wanted):
                return None
        return f"must be a method that takes ({', '.join(wanted)})"
    if hasattr(part, name) or name == "_next":
        return f"replaces a member of {part.__name__} that is not a step; choose another name"
    if inspect.isfunction(member) and not name.startswith("_"):
        return (
            f"is not a step{nearest(name, steps_of(part))}; "
            "start the name of a helper with an underscore"
        )
    return None


def with_hooks(protocol: Protocol, classes: Iterable[type[Hooks]]) -> Protocol:
    """The protocol with these classes known by name. Raises BadInput for a name that is taken."""
    known = dict(protocol.hooks)
    for each in classes:
        if place_of_class(known.setdefault(each.__name__, each)) != place_of_class(each):
            raise BadInput(
                f"{place_of_class(each)}: two classes of hooks are named {each.__name__!r}; "
                "rename one"
            )
    return dataclasses.replace(protocol, hooks=known)


def defects_with(
    hooks: Iterable[type[Hooks]], known: Sequence[Defect], chosen: Sequence[str]
) -> list[Defect]:
    """The defects that bring these classes into a profile, whose label has the ``chosen`` defects
    already.

    A class comes with the known defect that lists it. If there is none, it is a defect of its own
    name.
    """
    found = []
    for each in hooks:
        listing = [defect for defect in known if each.__name__ in defect.hooks]
        if not any(defect.name in chosen for defect in listing):
            found.append(listing[0] if listing else _defect_of(each))
    return found


def _defect_of(hooks: type[Hooks]) -> Defect:
    name, place = hooks.__name__, place_of_class(hooks)
    title = (hooks.__doc__ or name).strip().partition("\n")[0]
    entry = {"title": title, "hooks": [name]}
    return Defect(
        name, title, "", (), {}, {}, {}, {"title": place, "hooks": place}, entry, file_of(hooks)
    )
