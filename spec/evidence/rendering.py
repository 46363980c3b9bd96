"""Defines the base class of all evidence, and renders its sentences."""

from __future__ import annotations

import re
import string
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Final

import msgspec

Pair = tuple[int, int]

READABLE_DIGITS: Final = 6
"""A longer room number was drawn at random, and tells the reader nothing."""

KINDS: Final[dict[str, type[Evidence]]] = {}
"""Holds every subclass of ``Evidence`` by its name."""

_STORED_PAIR: Final = re.compile(r"room (\d+) \(attempt (\d+)\)")


class Evidence(msgspec.Struct, frozen=True, tag=True, tag_field="kind"):
    """Holds the facts of one violation, or a part of them.

    TEXT: its exact sentence, for traces, ``--json`` and ``--verbose``.
    PLAIN: the sentence in the user's terms, if that differs.
    PULL: likewise under the pull protocol.

    These are format strings over the attributes. ``{transfer}`` is the word for a write or a read.
    The format ``request`` names a pair, ``room`` a room number, and ``stored`` marks text from a
    trace. The formats ``,`` and ``;`` join a tuple.
    """

    TEXT: ClassVar[str]
    PLAIN: ClassVar[str] = ""
    PULL: ClassVar[str] = ""
    SHARED: ClassVar = True
    """The explorer holds evidence by reference."""

    def __init_subclass__(cls) -> None:
        KINDS[cls.__name__] = cls

    @property
    def kind(self) -> str:
        """Return the name of its class."""
        return type(self).__name__

    @property
    def text(self) -> str:
        """Return its exact sentence."""
        return _Exact().render(self)

    def plain(self, names: Mapping[Pair, str] | None = None, *, pulls: bool = False) -> str:
        """Return the plain sentence. names: the ids of requests. pulls: the protocol is pull."""
        return _Plain(names or {}, pulls).render(self)

    @property
    def pairs(self) -> list[Pair]:
        """Return the requests that its sentence names."""
        renderer = _Exact()
        renderer.render(self)
        return renderer.named

    def as_json(self) -> Any:
        """Return its kind and fields as a JSON object."""
        return msgspec.json.decode(msgspec.json.encode(self))


class Remark(Evidence, frozen=True):
    """Free text: from a user's invariant, or from a violation that was read from a trace."""

    TEXT = "{remark:stored}"
    remark: str


def from_json(value: Any) -> Any:
    """Rebuild evidence from what ``Evidence.as_json`` has returned."""
    if isinstance(value, list):
        return tuple(map(from_json, value))
    if not isinstance(value, dict):
        return value
    fields = {name: from_json(field) for name, field in value.items() if name != "kind"}
    return KINDS[value["kind"]](**fields)


def format_pair(pair: Pair) -> str:
    """Name a request by its room and attempt."""
    return f"room {pair[0]} (attempt {pair[1]})"


class _Exact(string.Formatter):
    """Renders ``TEXT``. named: the requests that it has named so far."""

    SEPARATORS: ClassVar = {",": ", ", ";": "; "}
    transfer = "write"

    def __init__(self) -> None:
        self.named: list[Pair] = []

    def render(self, evidence: Evidence) -> str:
        return self.format(self.template_of(evidence), evidence)

    def template_of(self, evidence: Evidence) -> str:
        return evidence.TEXT

    def get_value(self, key: int | str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        [evidence] = args
        return self.transfer if key == "transfer" else getattr(evidence, str(key))

    def format_field(self, value: Any, format_spec: str) -> str:
        if isinstance(value, Evidence):
            return self.render(value)
        if format_spec == "request":
            return "nobody" if value is None else self.request(value)
        if format_spec == "room":
            return self.room(value)
        if format_spec == "stored":
            return _STORED_PAIR.sub(lambda pair: self.request((int(pair[1]), int(pair[2]))), value)
        if isinstance(value, tuple) and format_spec:
            return self.SEPARATORS[format_spec].join(self.format_field(part, "") for part in value)
        return format(value, format_spec)

    def request(self, pair: Pair) -> str:
        self.named.append(pair)
        room, attempt = pair
        return f"{self.room(room)} (attempt {attempt})"

    def room(self, number: int) -> str:
        return f"room {number}"


class _Plain(_Exact):
    """Renders ``PLAIN`` or ``PULL``, with each request's id in place of its room."""

    def __init__(self, names: Mapping[Pair, str], pulls: bool) -> None:
        super().__init__()
        self._names = names
        self._pulls = pulls
        if pulls:
            # Its reads are recorded as writes.
            self.transfer = "transfer"

    def template_of(self, evidence: Evidence) -> str:
        if self._pulls and evidence.PULL:
            return evidence.PULL
        return evidence.PLAIN or evidence.TEXT

    def request(self, pair: Pair) -> str:
        return self._names.get(pair) or super().request(pair)

    def room(self, number: int) -> str:
        digits = str(number)
        if len(digits) <= READABLE_DIGITS:
            return super().room(number)
        return f"room ...{digits[-READABLE_DIGITS:]}"
