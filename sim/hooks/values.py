"""What the steps of hooks are given, beside the scheduler's ``Job`` and the
router's ``Request``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from kvpoll.sim.hooks.polls import KVPoll, as_poll
from kvpoll.sim.inputs import message_fields
from kvpoll.sim.schedulers.worker import Job
from kvpoll.spec.source import nearest
from kvpoll.spec.trace import Pair
from kvpoll.spec.vocabulary import POLL_NUMBERS, Incarnation

Pages = tuple[int, ...]
"""Page numbers of one rank's KV memory, in the order of the prompt."""


class Chunk(NamedTuple):
    """One request's share of a forward pass: ``tokens`` of its prompt from ``first`` on. ``last``
    ends it.
    """

    job: Job
    first: int
    tokens: int
    last: bool


class AuxRow(NamedTuple):
    """What prefill wrote into an aux row. ``first_token`` is the name of the rank that sampled it,
    or empty.
    """

    room: int
    attempt: int
    first_token: str


@dataclass(eq=False)
class Message:
    """A control message: its ``name``, its ``sender`` and ``receiver``, and the ``room`` that it is
    about (or 0).

    ``message["pages"]`` reads a field, and ``message.replace(pages=())`` returns a changed copy. A
    message whose ``is_malformed`` is set before it arrives cannot be parsed.
    """

    name: str
    sender: str
    receiver: str
    about: Incarnation = field(repr=False)
    deliver: Callable[..., None] = field(repr=False)
    arguments: tuple[Any, ...] = field(repr=False)
    is_malformed: bool = False

    @property
    def room(self) -> int:
        """The room that it is about, or 0."""
        return self.about.room

    def __getitem__(self, name: str) -> Any:
        value = message_fields.read(self.arguments, self._path(name))
        return as_poll(value) if name == "outcome" and value in POLL_NUMBERS else value

    def replace(self, **fields: Any) -> Message:
        """A copy with other values in these fields."""
        arguments = self.arguments
        for name, value in fields.items():
            if name in ("outcome", "poll") and value in tuple(KVPoll):
                value = as_poll(value).value if name == "outcome" else int(as_poll(value))
            arguments = message_fields.changed(arguments, self._path(name), value)
        return replace(self, arguments=arguments)

    def _path(self, name: str) -> message_fields.Path:
        known = message_fields.fields_in(self.name, self.arguments)
        if name not in known:
            raise LookupError(
                f"{self.name} has no field {name!r}{nearest(name, known) if known else ''}"
            )
        return known[name]


@dataclass(frozen=True)
class Write:
    """A write of source ``pages`` for the request ``pair`` to the process ``target_epoch`` of the
    rank ``target``.

    ``last`` carries the aux row. ``group`` is the number of its component with ``cache_groups``,
    else 0. ``tries`` counts how often it has been submitted.
    """

    pair: Pair
    target: str
    target_epoch: int
    pages: Pages
    last: bool
    first: int = field(repr=False)
    posted: Any = field(repr=False)
    group: int = 0
    tries: int = 0
