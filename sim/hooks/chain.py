"""Puts hooks in front of the simulator's own steps, and turns their mistakes into errors with a
file and a line.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import traceback
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any, Final

from kvpoll.sim.hooks.decisions import HOOKS_OF
from kvpoll.sim.hooks.loading import HookError, overridden, own_members, place_of_class
from kvpoll.sim.hooks.polls import KVPoll, as_poll
from kvpoll.sim.hooks.steps import Hooks
from kvpoll.sim.inputs.model import Model
from kvpoll.sim.inputs.user_files import place_of
from kvpoll.sim.simulator.world import Enough, World
from kvpoll.spec.source import BadInput, nearest
from kvpoll.spec.trace import engine_of
from kvpoll.statemachine.ranks.host import Request

POLLS: Final = tuple(KVPoll)

RESULTS: Final[dict[str, tuple[str, Callable[[Any], bool]]]] = {
    "poll": (f"one of {', '.join(POLLS)}", lambda result: result in POLLS),
    "allocate": (
        "a tuple of pages or None",
        lambda result: result is None or isinstance(result, tuple),
    ),
    **dict.fromkeys(
        ("load_prefix", "check_row", "is_available", "is_ready"),
        ("True or False", lambda result: isinstance(result, bool)),
    ),
}
"""The steps that return something: what it must be, and the check."""

CALLS_AT_ONCE_MAX: Final = 100_000
"""More delayed calls than this at one simulated time are an endless loop."""


class Chains:
    """The hooks of one run. own: the user's. Each leaves the mark ``hook:NAME`` when one of its
    steps is called.

    retry: the router's, which the cluster sets. uncalled: the user's steps that have not run,
    "Class.step" each.
    """

    retry: Callable[[Request, bool], None]

    def __init__(self, world: World, model: Model) -> None:
        """Raises HookError if the profile needs hooks that the user has not named."""
        profile, known = world.profile, world.protocol.hooks
        for defect in profile.defects:
            for name in (name for name in defect.hooks if name not in known):
                problem = (
                    f"defect {defect.name!r} needs the Python class "
                    f"{name}{nearest(name, known) if known else ''}"
                )
                fix = (
                    "if you trust that code, pass --hooks FILE.py (hooks=[...] in Python, "
                    "kvpoll_hooks in pytest)"
                )
                raise HookError(f"{defect.places['hooks']}: {problem}; {fix}")
        self.own: list[type[Hooks]] = [known[name] for name in profile.hooks]
        self.uncalled = {
            f"{each.__name__}.{name}" for each in self.own for name in overridden(each)
        }
        self._decided = {
            name: HOOKS_OF[answer]
            for name in profile.engine_changes
            if (answer := f"{name}={profile[name]}") in HOOKS_OF
        }
        decided = [each for classes in self._decided.values() for each in classes]
        self._unreached = {each: set(overridden(each)) for each in decided}
        self.classes = [*decided, *self.own]
        self._world = world
        self._common = {"topology": world.topology, "model": model, "shared": {}}
        self._latest: Callable[..., Any] | None = None
        self._calls_at: tuple[float, int] = (0.0, 0)

    @property
    def unreached(self) -> list[str]:
        """The decisions that have not acted: each of their classes has a step that never ran."""
        return [
            name
            for name, classes in self._decided.items()
            if all(self._unreached[each] for each in classes)
        ]

    def has(self, part: type[Hooks]) -> bool:
        """Are there hooks of this kind?"""
        return any(issubclass(each, part) for each in self.classes)

    def build(self, part: type[Hooks], node: str, epoch: int, usual: Mapping[str, Any]) -> Any:
        """The steps of one process, as attributes: the ``usual`` ones, behind the hooks that
        override them.
        """
        world, steps = self._world, dict(usual)
        classes = [each for each in self.classes if issubclass(each, part)]
        if classes:
            steps |= self._common | {
                "node": node,
                "now": lambda: world.now,
                "random": world.random(f"{part.__name__}/{node}/{epoch}"),
                "after": functools.partial(self._after, node, epoch),
                "mark": functools.partial(world.mark, node),
                "retry": self.retry,
            }
        for each in classes:
            hooks = each.__new__(each)
            hooks._next = SimpleNamespace(**steps)
            each.__init__(hooks)
            for name in overridden(each):
                method = getattr(each, name)
                if each in self.own:
                    steps[name] = functools.partial(self._call, method, name, node, hooks)
                else:
                    steps[name] = functools.partial(self._call_decided, method, name, hooks)
        return SimpleNamespace(**steps)

    def _call_decided(
        self, method: Callable[..., Any], name: str, hooks: Hooks, *arguments: Any
    ) -> Any:
        self._unreached[type(hooks)].discard(name)
        return method(hooks, *arguments)

    def _call(
        self, method: Callable[..., Any], name: str, node: str, hooks: Hooks, *arguments: Any
    ) -> Any:
        """Call a step of a user's hooks, and check what it returns."""
        self._latest, owner = method, type(hooks).__name__
        self.uncalled.discard(f"{owner}.{name}")
        if f"hook:{owner}" not in self._world.marks:
            self._world.mark(node, f"hook:{owner}")
        result = method(hooks, *arguments)
        if name in RESULTS and not RESULTS[name][1](result):
            raise HookError(
                f"{place_of(method)}: {owner}.{name} must return {RESULTS[name][0]}, got {result!r}"
            )
        return as_poll(result) if name == "poll" else result

    def _after(
        self,
        node: str,
        epoch: int,
        delay_s: float,
        function: Callable[..., object],
        *arguments: Any,
    ) -> None:
        if not delay_s >= 0:
            raise ValueError(f"delay_s must not be negative, got {delay_s!r}")
        if not callable(function):
            raise TypeError(f"after() takes a function and then its arguments, got {function!r}")
        now, (then, count) = self._world.now, self._calls_at
        self._calls_at = now, count + 1 if now == then else 1
        if self._calls_at[1] > CALLS_AT_ONCE_MAX:
            raise RecursionError(
                "after() is called endlessly while no time passes; give it a delay"
            )
        caller = traceback.extract_stack(limit=3)[0]
        self._world.after(delay_s, self._run_delayed, node, epoch, caller, function, arguments)

    def _run_delayed(
        self,
        node: str,
        epoch: int,
        caller: traceback.FrameSummary,
        function: Callable[..., object],
        arguments: Any,
    ) -> None:
        world, engine = self._world, engine_of(node)
        if node == "R" or (world.alive[engine] and world.epochs[engine] == epoch):
            with self.blaming(caller):
                function(*arguments)

    @contextlib.contextmanager
    def blaming(self, caller: traceback.FrameSummary | None = None) -> Iterator[None]:
        """Raises an exception from inside as a HookError at the user's line, if a hook of theirs
        can have caused it.

        caller: the line that asked for the delayed call which runs inside.
        """
        try:
            yield
        except (BadInput, Enough):
            raise
        except (Exception, SystemExit) as error:
            frames = [*filter(None, [caller]), *traceback.extract_tb(error.__traceback__)]
            if (place := self._place_among(frames)) is None:
                raise
            what, when = (
                " ".join(str(error).split()),
                f"at {self._world.now:.3f} s of seed {self._world.seed}",
            )
            raise HookError(f"{place}: {type(error).__name__}: {what} ({when})") from error

    def _place_among(self, frames: list[traceback.FrameSummary]) -> str | None:
        methods = [member for each in self.own for member in own_members(each).values()]
        files = {
            place_of(member).rpartition(":")[0] for member in methods if inspect.isfunction(member)
        }
        if frame := next((each for each in reversed(frames) if each.filename in files), None):
            return f"{frame.filename}:{frame.lineno}: in {frame.name}"
        if self._latest is not None:
            return (
                f"{place_of(self._latest)}: "
                f"the simulator failed after the hook {self._latest.__qualname__}"
            )
        return None

    def require_none(self, part: type[Hooks], why: str) -> None:
        """Raises HookError if the user has hooks of a kind that this run cannot apply."""
        for each in self.own:
            if issubclass(each, part):
                raise HookError(f"{place_of_class(each)}: {each.__name__} cannot be applied: {why}")
