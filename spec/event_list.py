"""Describes the trace events, for ``kvpoll list events`` and the manual."""

from __future__ import annotations

import inspect

from kvpoll.spec.trace import EVENTS, Event

HEAD = """\
## Trace events

<!-- Generated from spec/trace.py by `make docs`; edit that file and run it again. -->

[Triggers](scenarios.md#triggers) and [your own invariants](library.md) select these events of
`kvpoll.spec.trace`. `kvpoll list events` prints them too.

Every event has `t`, the seconds since the start, and `node`, the process on which it happened. A
`Pair` is (room, attempt), and an `Incarnation` is (room, attempt, epoch). A trigger can match only
text, numbers and booleans.

| Event | Further fields | Meaning |
|---|---|---|
"""


def summary_of(event: type[Event]) -> str:
    """Return the first paragraph of an event's description, as one line."""
    return _one_line(str(event.__doc__).partition("\n\n")[0])


def _one_line(docstring: str) -> str:
    return " ".join(docstring.replace("``", "`").split())


def section() -> str:
    """Return the last section of docs/traces.md."""
    rows = []
    for name, event in EVENTS.items():
        types = inspect.get_annotations(event)
        fields = "<br>".join(f"`{field}: {form}`" for field, form in types.items())
        fields = fields.replace(" | ", " or ")
        rows.append(f"| `{name}` | {fields} | {_one_line(str(event.__doc__))} |\n")
    return HEAD + "".join(rows)
