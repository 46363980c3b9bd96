"""Holds a background thread just before it uses a table that it shares with the scheduler.

Virtual threads switch only at locks, messages and library calls. Real ones can also switch between
a test for a key and its use, and the scheduler may clear that key meanwhile. The tables are watched
only in a case with the fault ``thread_hold``, so every other case runs the engine's own objects.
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
    * begin: records that it has fired.
    """

    node: str
    access: str | None
    spared: int
    for_s: float
    begin: Callable[[], None]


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
        while self.owners:
            attributes = vars(self.owners.pop())
            for name in list(attributes):
                if _can_replace(attributes, name):
                    attributes[name] = self._watched(name, attributes[name])

    def _watched(self, name: str, table: Any) -> Any:
        """Return a copy of a table that reports each access."""
        plain = type(table)
        methods = {
            method: self._reporting(getattr(plain, method), f"{verb} {name}")
            for method, verb in OPERATIONS.items()
            if hasattr(plain, method)
        }
        factory = (table.default_factory,) if plain is defaultdict else ()
        # A connector may send a table to another process, which gets an ordinary one.
        methods["__reduce__"] = lambda copy: (plain, (*factory, plain(*factory, copy)))
        return type(plain.__name__, (plain,), methods)(*factory, table)

    def _reporting(self, method: Callable[..., Any], operation: str) -> Callable[..., Any]:
        def report_and_call(*arguments: Any) -> Any:
            task = running.task
            if task is not None and not task.is_main:
                # The name has no line number, so a saved case survives an edit of the connector.
                function = sys._getframe(1).f_code.co_name
                caller = sys._getframe(2).f_code.co_name
                self._before(task.process.name, f"{caller} > {function} {operation}")
            return method(*arguments)

        return report_and_call

    def _before(self, node: str, access: str) -> None:
        self.accesses.append((node, access))
        for hold in self._holds:
            if hold.node != node or hold.access not in (None, access):
                continue
            hold.spared -= 1
            if hold.spared < 0:
                self._holds.remove(hold)
                hold.begin()
                sleep(hold.for_s)
                return


def _can_replace(attributes: dict[str, Any], name: str) -> bool:
    """Return whether an attribute is a table that nothing else refers to, and can be copied."""
    kind = type(attributes[name])
    is_plain_table = kind in (set, defaultdict) or kind.__init__ is dict.__init__
    # Compare with a table that has one owner, since the count itself depends on the interpreter.
    unshared: dict[str, Any] = {name: {}}
    return is_plain_table and sys.getrefcount(attributes[name]) == sys.getrefcount(unshared[name])
