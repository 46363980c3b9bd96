"""Snapshots of a process: it is frozen into a hashable value between two steps, compared, and
thawed again.

A ``Frozen`` follows every attribute of every object, so nothing that a rank remembers can be left
out by mistake. A class names in ``FORGETTABLE`` its caches and statistics, which are reset on
thawing. What all processes share (tables, profile, topology, the host) is named once by its type,
and held by reference.

Two frozen processes are equal if they behave the same: dictionaries with integer keys (rooms) and
sets are sorted, and objects are numbered in the order in which they are visited. Dictionaries with
string keys keep their order, because they may be queues.

The walk exists twice: here, and in ``_freezer.c``, which is many times faster. Both look up how to
freeze a type in ``_How``.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from importlib import import_module
from operator import itemgetter
from types import MethodType
from typing import Any, Final, Protocol

Text = tuple[Any, ...]
"""A frozen value: (the function that rebuilds it, its contents ...). Anything but a plain tuple is
stored as it is.
"""

try:
    compiled: Any = import_module("kvpoll.sim.explorer._freezer")
except ImportError:
    compiled = None


class Freezer(Protocol):
    """Converts object graphs to hashable values ("texts") and back. Only texts of one freezer can
    be compared.
    """

    def freeze(self, thing: Any, orderless: type[Any], /) -> Any:
        """Freeze an object graph. orderless: the key type of the dictionaries whose order does not
        matter.
        """

    def thaw(self, text: Any, /) -> Any:
        """Build a new object graph from a text."""

    def scrap(self) -> None:
        """Free the object graph that was thawed last. It must not be used again."""


class PythonFreezer:
    """The freezer of an installation without a compiler."""

    def freeze(self, thing: Any, orderless: type[Any]) -> Any:
        """Return the frozen root, and the frozen attributes of each object that it reaches."""
        walk = _Freezing(orderless)
        return walk.text(thing), tuple(walk.objects)

    def thaw(self, text: Any) -> Any:
        """Create the objects first, because they refer to each other."""
        root, objects = text
        return _fill([each[0].__new__(each[0]) for each in objects], root, objects)

    def scrap(self) -> None:
        """No-op: the garbage collector frees thawed objects."""


def new_freezer() -> Freezer:
    """The fastest freezer that is installed. It keeps every constant that it has met alive."""
    return PythonFreezer() if compiled is None else compiled.Freezer(_describe)


class Frozen:
    """An immutable snapshot of an object graph. It can be thawed any number of times."""

    __slots__ = ("_hash", "_text")

    def __init__(self, thing: Any, orderless: type[Any] = int) -> None:
        """orderless: as in ``Freezer.freeze``."""
        self._text = _LASTING.freeze(thing, orderless)
        self._hash = hash(self._text)

    def thaw(self) -> Any:
        """A new, mutable copy of the frozen object."""
        return _LASTING.thaw(self._text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Frozen) and self._text == other._text

    def __hash__(self) -> int:
        return self._hash


class _Freezing:
    """The state of one traversal: the objects visited so far, and their frozen forms."""

    __slots__ = ("known", "met", "objects", "orderless")

    def __init__(self, orderless: type[Any] | tuple[()]) -> None:
        self.orderless = orderless
        self.known: dict[int, Text] = {}
        self.met: list[Any] = []
        self.objects: list[Any] = []

    def text(self, value: Any) -> Any:
        """Freeze one value."""
        how = _HOW[type(value)]
        return value if how is None else how(value, self)

    def texts(self, values: Iterable[Any]) -> Text:
        """Freeze several values, without a call for those that are stored as they are."""
        texts = [*values]
        for place, how, empty in _CHANGED[tuple(map(type, texts))]:
            texts[place] = how(value, self) if (value := texts[place]) or empty is None else empty
        return tuple(texts)


def _again(texts: Text, objects: list[Any]) -> list[Any]:
    """Thaw several frozen values."""
    values = [*texts]
    for place in _WRITTEN[tuple(map(type, values))]:
        values[place] = values[place][0](values[place], objects)
    return values


# -- freezing and thawing each kind of value


def _make_empty(text: Text, objects: list[Any]) -> Any:
    return text[1]()


def _sequence(value: Any, walk: _Freezing) -> Text:
    is_plain = not _CHANGED[tuple(map(type, value))]
    return (_make_sequence, type(value), tuple(value) if is_plain else walk.texts(value))


def _make_sequence(text: Text, objects: list[Any]) -> Any:
    return text[1](_again(text[2], objects))


def _set(value: Any, walk: _Freezing) -> Text:
    """Freeze a set. Its elements are immutable, so they are stored as they are."""
    return (_make_set, type(value), tuple(sorted(value, key=repr) if len(value) > 1 else value))


def _make_set(text: Text, objects: list[Any]) -> Any:
    return text[1](text[2])


def _mapping(value: Any, walk: _Freezing) -> Text:
    if len(value) == 1:  # the common case
        ((key, each),) = value.items()
        how_key, how = _HOW[type(key)], _HOW[type(each)]
        key = key if how_key is None else how_key(key, walk)
        return (_make_single, type(value), key, each if how is None else how(each, walk))
    return (_make_mapping, type(value), *_pairs(value, walk))


def _make_single(text: Text, objects: list[Any]) -> Any:
    _, kind, key, each = text
    key = key[0](key, objects) if type(key) is tuple else key
    pair = {key: each[0](each, objects) if type(each) is tuple else each}
    return pair if kind is dict else kind(pair)


def _make_mapping(text: Text, objects: list[Any]) -> Any:
    pairs = _again_pairs(text[2:], objects)
    return pairs if text[1] is dict else text[1](pairs)


def _pairs(value: Any, walk: _Freezing) -> tuple[Text, Text]:
    """Freeze a mapping's keys and values. If its order does not matter, sort it in place, as it
    will be when thawed.
    """
    keys: Any = walk.texts(value)
    if len(value) > 1 and _is_orderless(next(iter(value)), walk):
        pairs = sorted(zip(map(repr, keys), keys, value.items(), strict=True), key=itemgetter(0))
        if (ordered := tuple([key for _, key, _ in pairs])) != keys:
            value.clear()
            for *_, (key, each) in pairs:
                value[key] = each
            keys = ordered
    return keys, walk.texts(value.values())


def _again_pairs(pairs: Sequence[Text], objects: list[Any]) -> dict[Any, Any]:
    return dict(zip(_again(pairs[0], objects), _again(pairs[1], objects), strict=True))


def _is_orderless(key: Any, walk: _Freezing) -> bool:
    while isinstance(key, tuple):
        key = key[0]
    return isinstance(key, walk.orderless)


def _named_mapping(value: Any, walk: _Freezing) -> Text:
    """Freeze one of kvpoll's dict subclasses, with its instance attributes."""
    return (_make_named_mapping, type(value), *_pairs(value, walk), tuple(vars(value).items()))


def _make_named_mapping(text: Text, objects: list[Any]) -> Any:
    _, kind, *pairs, attributes = text
    mapping = kind.__new__(kind)
    vars(mapping).update(attributes)
    mapping.update(_again_pairs(pairs, objects))
    return mapping


def _defaults(value: Any, walk: _Freezing) -> Text:
    """Freeze a defaultdict. An empty entry that only a lookup has created counts as absent."""
    for key in [
        key
        for key, each in value.items()
        if not each and isinstance(each, dict | set | list | deque)
    ]:
        del value[key]
    return (_make_defaults, value.default_factory, *_pairs(value, walk))


def _make_defaults(text: Text, objects: list[Any]) -> Any:
    return defaultdict(text[1], _again_pairs(text[2:], objects))


def _method(value: Any, walk: _Freezing) -> Text:
    return (_make_method, walk.text(value.__self__), value.__name__)


def _make_method(text: Text, objects: list[Any]) -> Any:
    owner, name = _again(text[1:], objects)
    return getattr(owner, name)


def _partial(value: Any, walk: _Freezing) -> Text:
    return (_make_partial, *walk.texts((value.func, *value.args)))


def _make_partial(text: Text, objects: list[Any]) -> Any:
    function, *arguments = _again(text[1:], objects)
    return partial(function, *arguments)


def _numbered(text: Text, objects: list[Any]) -> Any:
    return objects[text[1]]


class _Objects:
    """Freezes the instances of one class: each is replaced by a number, and its attributes are
    stored in the walk.
    """

    def __init__(self, kind: type[Any]) -> None:
        self.kind = kind
        self.slots = tuple(name for each in kind.__mro__ for name in getattr(each, "__slots__", ()))
        self.forgettable: Iterable[str] = getattr(kind, "FORGETTABLE", ())
        self.normalize = getattr(kind, "normalize", None)
        self.names: tuple[str, ...] = ()

    def __call__(self, value: Any, walk: _Freezing) -> Text:
        known, objects = walk.known, walk.objects
        number = known.get(id(value))
        if number is not None:
            return number
        place = len(objects)
        number = known[id(value)] = (_numbered, place)
        walk.met.append(value)
        objects.append(None)
        if self.normalize is not None:
            self.normalize(value)
        fields = (
            value.__dict__
            if not self.slots
            else {name: getattr(value, name) for name in self.slots}
        )
        if self.forgettable:
            fields = fields | {
                name: type(fields[name])() for name in self.forgettable if name in fields
            }
        texts = [*fields.values()]  # as ``walk.texts``, without the call
        for index, how, empty in _CHANGED[tuple(map(type, texts))]:
            each = texts[index]
            if empty is None:
                texts[index] = known.get(id(each)) or how(each, walk)
            else:
                texts[index] = how(each, walk) if each else empty
        names = tuple(fields)
        # one tuple for all objects of a class: less memory, and quicker to compare
        if names == self.names:
            names = self.names
        self.names = names
        objects[place] = (self.kind, names, tuple(texts))
        return number


class _How(dict[type[Any], Callable[[Any, _Freezing], Text] | None]):
    """Type -> the function that freezes its values.

    None means that they are stored as they are, like every type from outside kvpoll that is not a
    container.
    """

    def __missing__(self, kind: type[Any]) -> Callable[[Any, _Freezing], Text] | None:
        is_record = issubclass(kind, tuple) and hasattr(kind, "_fields")
        is_ours = kind.__module__.startswith("kvpoll.")
        how: Callable[[Any, _Freezing], Text] | None = None
        if issubclass(kind, dict):
            how = _named_mapping if is_ours else _mapping
        elif issubclass(kind, tuple | list | deque) and not is_record:
            how = _sequence
        elif is_ours and not is_record and not _is_constant(kind):
            how = _Objects(kind)
        self[kind] = how
        return how


def _is_constant(kind: type[Any]) -> bool:
    """Whether a class is a frozen dataclass, or declares with ``SHARED`` that all processes share
    its instances.
    """
    parameters = getattr(kind, "__dataclass_params__", None)
    return bool(parameters and parameters.frozen) or bool(getattr(kind, "SHARED", False))


_HOW: Final = _How(
    {set: _set, frozenset: _set, defaultdict: _defaults, MethodType: _method, partial: _partial}
)


_KINDS: Final = (
    None,
    tuple,
    _sequence,
    _set,
    _mapping,
    _named_mapping,
    _defaults,
    _method,
    _partial,
    _Objects,
)
"""The ways to freeze a type, as ``_freezer.c`` numbers them. ``tuple`` stands for named tuples."""


def _describe(kind: type[Any]) -> tuple[Any, ...]:
    """For ``_freezer.c``: how a type is frozen, its slots, its forgettable attributes, and its
    ``normalize``.
    """
    how = _HOW[kind]
    if isinstance(how, _Objects):
        return _KINDS.index(_Objects), how.slots, tuple(how.forgettable), how.normalize
    return (_KINDS.index(tuple if how is None and issubclass(kind, tuple) else how),)


_LASTING: Final = new_freezer()


class _Changed(dict[tuple[type[Any], ...], list[Any]]):
    """Tuple of types -> (index, freezing function, frozen form when empty) of each value that needs
    freezing.

    The empty form is precomputed because most containers are empty.
    """

    def __missing__(self, kinds: tuple[type[Any], ...]) -> list[Any]:
        hows = [(place, kind, _HOW[kind]) for place, kind in enumerate(kinds)]
        plain = (_sequence, _set, _mapping)
        self[kinds] = [
            (place, how, (_make_empty, kind) if how in plain else None)
            for place, kind, how in hows
            if how
        ]
        return self[kinds]


class _Written(dict[tuple[type[Any], ...], list[int]]):
    """Tuple of the types of frozen values -> the indexes of those that need thawing."""

    def __missing__(self, kinds: tuple[type[Any], ...]) -> list[int]:
        self[kinds] = [place for place, kind in enumerate(kinds) if kind is tuple]
        return self[kinds]


_CHANGED: Final = _Changed()
_WRITTEN: Final = _Written()


def share(kinds: Iterable[type[Any]]) -> None:
    """Instances of these classes are held by reference from now on."""
    _HOW.update(dict.fromkeys(kinds))
    _CHANGED.clear()


def _fill(objects: list[Any], root: Any, texts: Iterable[Text]) -> Any:
    """Set the attributes of already created objects from their frozen forms, and return the thawed
    root.
    """
    for thing, (_, names, held) in zip(objects, texts, strict=True):
        # as ``_again``, without a call for what is empty or only refers to an object
        values = [*held]
        for place in _WRITTEN[tuple(map(type, held))]:
            text = held[place]
            make = text[0]
            values[place] = (
                text[1]()
                if make is _make_empty
                else objects[text[1]]
                if make is _numbered
                else make(text, objects)
            )
        if hasattr(thing, "__dict__"):
            thing.__dict__ = dict(zip(names, values, strict=True))
        else:
            for name, value in zip(names, values, strict=True):
                setattr(thing, name, value)
    return _again((root,), objects)[0]
