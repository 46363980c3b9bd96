"""Holds a background thread just before it uses a table that it shares with the scheduler.

Virtual threads switch only at locks, messages and library calls. Real ones can also switch between
a test for a key and its use, and the scheduler may clear that key meanwhile. The tables are watched
only in a case with the fault ``thread_hold``, so every other case runs the engine's own objects.

An access is named after the connector's functions that make it, as in "CALLER > FUNCTION reads
TABLE". Those are names in the tested code, never kvpoll's own, and nothing here interprets them.
A saved case stores such a name to find the same access again, so its spelling is part of that
format. It has no line number, so that the case survives an edit of the connector.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from kvpoll.fuzzing.virtual.kernel import running, sleep

OPERATIONS: Final = {
    "__getitem__": "reads",
    "get": "looks in",
    "__setitem__": "writes",
    "setdefault": "fills",
    "__delitem__": "deletes from",
    "pop": "pops from",
    "add": "adds to",
    "remove": "removes from",
    "discard": "discards from",
}
"""The methods of a dictionary or set that count as an access, and their verb in its name."""


@dataclass
class Hold:
    """A fault that waits for an access by a background thread of ``node``.

    * access: the name of that access, or None for any.
    * spared: how many matching accesses may still pass.
    * for_s: how long the thread is held.
    * begin: records that it has fired.
    """

    node: str
    access: str | None
    spared: int
    for_s: float
    begin: Callable[[], None]

    def matches(self, node: str, access: str) -> bool:
        """Return whether it waits for this access."""
        return self.node == node and self.access in (None, access)


class SharedTables:
    """Watches the dictionaries and sets of a connector.

    * owners: the objects whose attributes they are. A driver adds them.
    * accesses: the node and the name of each access so far.
    """

    def __init__(self) -> None:
        self.owners: list[object] = []
        self.accesses: list[tuple[str, str]] = []
        self._holds: list[Hold] = []

    def arm(self, hold: Hold) -> None:
        """Wait for the access of a hold."""
        self._holds.append(hold)
        self._watch_new_owners()

    def _watch_new_owners(self) -> None:
        """Replace the tables of each owner with watched copies, and forget the owner."""
        while self.owners:
            attributes = vars(self.owners.pop())
            for name in list(attributes):
                if _can_replace(attributes, name):
                    attributes[name] = self._watched(name, attributes[name])

    def _watched(self, name: str, table: Any) -> Any:
        """Return a copy of a table that reports each access."""
        plain_type = type(table)
        methods = {}
        for method, verb in OPERATIONS.items():
            if hasattr(plain_type, method):
                methods[method] = self._reporting(getattr(plain_type, method), f"{verb} {name}")

        # The constructor of a ``defaultdict`` takes its factory before its contents.
        factory = (table.default_factory,) if plain_type is defaultdict else ()

        def pickle_as_plain(watched: object) -> tuple[type, tuple[object, ...]]:
            """A connector may send a table to another process, which gets an ordinary one."""
            contents = plain_type(*factory, watched)
            return plain_type, (*factory, contents)

        methods["__reduce__"] = pickle_as_plain
        watched_type = type(plain_type.__name__, (plain_type,), methods)
        return watched_type(*factory, table)

    def _reporting(self, method: Callable[..., Any], operation: str) -> Callable[..., Any]:
        """Wrap a method of a table, so that it reports the calls of background threads."""

        def report_and_call(*arguments: Any) -> Any:
            task = running.task
            if task is not None and not task.is_main:
                function = sys._getframe(1).f_code.co_name
                caller = sys._getframe(2).f_code.co_name
                self._on_access(task.process.name, f"{caller} > {function} {operation}")
            return method(*arguments)

        return report_and_call

    def _on_access(self, node: str, access: str) -> None:
        """Record an access that is about to happen, and block its thread if a hold is due."""
        self.accesses.append((node, access))
        for hold in self._holds:
            if not hold.matches(node, access):
                continue
            hold.spared -= 1
            if hold.spared < 0:
                self._holds.remove(hold)
                hold.begin()
                sleep(hold.for_s)
                return


def _can_replace(attributes: dict[str, Any], name: str) -> bool:
    """Return whether an attribute is a table that nothing else refers to, and can be copied.

    A second reference would keep the original, and the connector would then have two tables.
    """
    kind = type(attributes[name])
    is_plain_table = kind in (set, defaultdict) or kind.__init__ is dict.__init__
    # Compare with a table that has one owner, since the count itself depends on the interpreter.
    unshared: dict[str, Any] = {name: {}}
    return is_plain_table and sys.getrefcount(attributes[name]) == sys.getrefcount(unshared[name])
