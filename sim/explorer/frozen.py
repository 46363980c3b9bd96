"""Snapshots of a process, which is frozen into a hashable value between steps, and thawed again.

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

Form = tuple[Any, ...]
"""A frozen value: the function that rebuilds it, followed by its contents.

Only a plain tuple is such a form. Any other value within one stands for itself.
"""

try:
    compiled: Any = import_module("kvpoll.sim.explorer._freezer")
except ImportError:
    compiled = None


class Freezer(Protocol):
    """Converts object graphs to hashable values and back.

    Only the values of one freezer can be compared with each other.
    """

    def freeze(self, thing: Any, orderless: type[Any], /) -> Any:
        """Freeze an object graph. This also sorts and normalizes it in place.

        orderless: the key type of the dictionaries whose order does not matter.
        """

    def thaw(self, form: Any, /) -> Any:
        """Build a new object graph from a frozen one."""

    def scrap(self) -> None:
        """Free the object graph that was thawed last. It must not be used again."""


class PythonFreezer:
    """The freezer of an installation without a compiler."""

    def freeze(self, thing: Any, orderless: type[Any]) -> Any:
        """Return the frozen root, and the frozen attributes of each object that it reaches."""
        walk = _Freezing(orderless)
        return walk.form(thing), tuple(walk.objects)

    def thaw(self, form: Any) -> Any:
        """Create the objects first, because they refer to each other."""
        root, objects = form
        return _fill([kind.__new__(kind) for kind, _, _ in objects], root, objects)

    def scrap(self) -> None:
        """No-op: the garbage collector frees thawed objects."""


def new_freezer() -> Freezer:
    """The fastest freezer that is installed. It keeps every constant that it has met alive."""
    return PythonFreezer() if compiled is None else compiled.Freezer(_describe)


class Frozen:
    """An immutable snapshot of an object graph. It can be thawed any number of times."""

    __slots__ = ("_form", "_hash")

    def __init__(self, thing: Any, orderless: type[Any] = int) -> None:
        """orderless: as in ``Freezer.freeze``."""
        self._form = _LASTING.freeze(thing, orderless)
        self._hash = hash(self._form)

    def thaw(self) -> Any:
        """A new, mutable copy of the frozen object."""
        return _LASTING.thaw(self._form)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Frozen) and self._form == other._form

    def __hash__(self) -> int:
        return self._hash


class _Freezing:
    """One traversal of an object graph.

    * known: the reference to each visited object, by its id.
    * met: those objects. Holding them keeps their ids from being reused.
    * objects: (class, attribute names, frozen attributes) of each.
    """

    __slots__ = ("known", "met", "objects", "orderless")

    def __init__(self, orderless: type[Any] | tuple[()]) -> None:
        self.orderless = orderless
        self.known: dict[int, Form] = {}
        self.met: list[Any] = []
        self.objects: list[Any] = []

    def form(self, value: Any) -> Any:
        """Freeze one value."""
        how = _HOW[type(value)]
        return value if how is None else how(value, self)

    def forms(self, values: Iterable[Any]) -> Form:
        """Freeze several values, without a call for those that are stored as they are."""
        forms = [*values]
        for position, how, empty in _TO_FREEZE[tuple(map(type, forms))]:
            value = forms[position]
            is_empty = empty is not None and not value
            forms[position] = empty if is_empty else how(value, self)
        return tuple(forms)


def _thaw_all(forms: Form, objects: list[Any]) -> list[Any]:
    """Thaw several frozen values."""
    values = [*forms]
    for position in _TO_THAW[tuple(map(type, values))]:
        form = values[position]
        make = form[0]
        values[position] = make(form, objects)
    return values


# -- freezing and thawing each kind of value


def _make_empty(form: Form, objects: list[Any]) -> Any:
    _, kind = form
    return kind()


def _freeze_sequence(value: Any, walk: _Freezing) -> Form:
    is_plain = not _TO_FREEZE[tuple(map(type, value))]
    return (_make_sequence, type(value), tuple(value) if is_plain else walk.forms(value))


def _make_sequence(form: Form, objects: list[Any]) -> Any:
    _, kind, items = form
    return kind(_thaw_all(items, objects))


def _freeze_set(value: Any, walk: _Freezing) -> Form:
    """Freeze a set. Its elements are immutable, so they are stored as they are."""
    return (_make_set, type(value), tuple(sorted(value, key=repr) if len(value) > 1 else value))


def _make_set(form: Form, objects: list[Any]) -> Any:
    _, kind, items = form
    return kind(items)


def _freeze_mapping(value: Any, walk: _Freezing) -> Form:
    if len(value) == 1:  # Most mappings have one entry, and need no sorting.
        ((key, each),) = value.items()
        how_key = _HOW[type(key)]
        how = _HOW[type(each)]
        key = key if how_key is None else how_key(key, walk)
        return (_make_single, type(value), key, each if how is None else how(each, walk))
    return (_make_mapping, type(value), *_freeze_pairs(value, walk))


def _make_single(form: Form, objects: list[Any]) -> Any:
    _, kind, key, each = form
    key = key[0](key, objects) if type(key) is tuple else key
    pair = {key: each[0](each, objects) if type(each) is tuple else each}
    return pair if kind is dict else kind(pair)


def _make_mapping(form: Form, objects: list[Any]) -> Any:
    _, kind, *keys_and_values = form
    pairs = _thaw_pairs(keys_and_values, objects)
    return pairs if kind is dict else kind(pairs)


def _freeze_pairs(value: Any, walk: _Freezing) -> tuple[Form, Form]:
    """Freeze a mapping's keys and values. If its order does not matter, sort it in place, as it
    will be when thawed.
    """
    keys: Any = walk.forms(value)
    if len(value) > 1 and _is_orderless(next(iter(value)), walk):
        pairs = sorted(zip(map(repr, keys), keys, value.items(), strict=True), key=itemgetter(0))
        if (ordered := tuple([key for _, key, _ in pairs])) != keys:
            value.clear()
            for *_, (key, each) in pairs:
                value[key] = each
            keys = ordered
    return keys, walk.forms(value.values())


def _thaw_pairs(pairs: Sequence[Form], objects: list[Any]) -> dict[Any, Any]:
    return dict(zip(_thaw_all(pairs[0], objects), _thaw_all(pairs[1], objects), strict=True))


def _is_orderless(key: Any, walk: _Freezing) -> bool:
    while isinstance(key, tuple):
        key = key[0]
    return isinstance(key, walk.orderless)


def _freeze_named_mapping(value: Any, walk: _Freezing) -> Form:
    """Freeze one of kvpoll's dict subclasses, with its instance attributes."""
    return (
        _make_named_mapping,
        type(value),
        *_freeze_pairs(value, walk),
        tuple(vars(value).items()),
    )


def _make_named_mapping(form: Form, objects: list[Any]) -> Any:
    _, kind, *pairs, attributes = form
    mapping = kind.__new__(kind)
    vars(mapping).update(attributes)
    mapping.update(_thaw_pairs(pairs, objects))
    return mapping


def _freeze_defaults(value: Any, walk: _Freezing) -> Form:
    """Freeze a defaultdict. An empty entry that only a lookup has created counts as absent."""
    containers = (dict, set, list, deque)
    empty_keys = [key for key, each in value.items() if not each and isinstance(each, containers)]
    for key in empty_keys:
        del value[key]
    return (_make_defaults, value.default_factory, *_freeze_pairs(value, walk))


def _make_defaults(form: Form, objects: list[Any]) -> Any:
    _, factory, *keys_and_values = form
    return defaultdict(factory, _thaw_pairs(keys_and_values, objects))


def _freeze_method(value: Any, walk: _Freezing) -> Form:
    return (_make_method, walk.form(value.__self__), value.__name__)


def _make_method(form: Form, objects: list[Any]) -> Any:
    owner, name = _thaw_all(form[1:], objects)
    return getattr(owner, name)


def _freeze_partial(value: Any, walk: _Freezing) -> Form:
    return (_make_partial, *walk.forms((value.func, *value.args)))


def _make_partial(form: Form, objects: list[Any]) -> Any:
    function, *arguments = _thaw_all(form[1:], objects)
    return partial(function, *arguments)


def _numbered(form: Form, objects: list[Any]) -> Any:
    _, number = form
    return objects[number]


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

    def __call__(self, value: Any, walk: _Freezing) -> Form:
        known = walk.known
        objects = walk.objects
        reference = known.get(id(value))
        if reference is not None:
            return reference
        # The object gets its number first, since its attributes may lead back to it.
        position = len(objects)
        reference = (_numbered, position)
        known[id(value)] = reference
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
        # This is ``walk.forms``, without a call for an object that has been visited.
        forms = [*fields.values()]
        for index, how, empty in _TO_FREEZE[tuple(map(type, forms))]:
            each = forms[index]
            if empty is None:
                forms[index] = known.get(id(each)) or how(each, walk)
            else:
                forms[index] = how(each, walk) if each else empty
        names = tuple(fields)
        # Sharing one tuple among the objects of a class saves memory, and speeds up comparisons.
        if names == self.names:
            names = self.names
        self.names = names
        objects[position] = (self.kind, names, tuple(forms))
        return reference


class _How(dict[type[Any], Callable[[Any, _Freezing], Form] | None]):
    """Type -> the function that freezes its values.

    None means that they are stored as they are, like every type from outside kvpoll that is not a
    container.
    """

    def __missing__(self, kind: type[Any]) -> Callable[[Any, _Freezing], Form] | None:
        is_record = issubclass(kind, tuple) and hasattr(kind, "_fields")
        is_ours = kind.__module__.startswith("kvpoll.")
        how: Callable[[Any, _Freezing], Form] | None = None
        if issubclass(kind, dict):
            how = _freeze_named_mapping if is_ours else _freeze_mapping
        elif issubclass(kind, tuple | list | deque) and not is_record:
            how = _freeze_sequence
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
    {
        set: _freeze_set,
        frozenset: _freeze_set,
        defaultdict: _freeze_defaults,
        MethodType: _freeze_method,
        partial: _freeze_partial,
    }
)


_KINDS: Final = (
    None,
    tuple,
    _freeze_sequence,
    _freeze_set,
    _freeze_mapping,
    _freeze_named_mapping,
    _freeze_defaults,
    _freeze_method,
    _freeze_partial,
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
    is_record = how is None and issubclass(kind, tuple)
    return (_KINDS.index(tuple if is_record else how),)


_LASTING: Final = new_freezer()
"""The freezer of all ``Frozen`` objects. Each search has one of its own for its processes."""


class _ToFreeze(dict[tuple[type[Any], ...], list[Any]]):
    """For a tuple of types, the positions whose values need freezing.

    Each comes with its freezing function and, since most containers are empty, with its frozen form
    in that case.
    """

    def __missing__(self, kinds: tuple[type[Any], ...]) -> list[Any]:
        hows = [(position, kind, _HOW[kind]) for position, kind in enumerate(kinds)]
        plain = (_freeze_sequence, _freeze_set, _freeze_mapping)
        self[kinds] = [
            (position, how, (_make_empty, kind) if how in plain else None)
            for position, kind, how in hows
            if how
        ]
        return self[kinds]


class _ToThaw(dict[tuple[type[Any], ...], list[int]]):
    """Tuple of the types of frozen values -> the indexes of those that need thawing."""

    def __missing__(self, kinds: tuple[type[Any], ...]) -> list[int]:
        self[kinds] = [position for position, kind in enumerate(kinds) if kind is tuple]
        return self[kinds]


_TO_FREEZE: Final = _ToFreeze()
_TO_THAW: Final = _ToThaw()


def share(kinds: Iterable[type[Any]]) -> None:
    """Instances of these classes are held by reference from now on."""
    _HOW.update(dict.fromkeys(kinds))
    _TO_FREEZE.clear()


def _fill(objects: list[Any], root: Any, forms: Iterable[Form]) -> Any:
    """Set the attributes of objects that already exist, and return the thawed root."""
    for thing, (_, names, held) in zip(objects, forms, strict=True):
        # This is ``_thaw_all``, without a call for an empty container or a reference.
        values = [*held]
        for position in _TO_THAW[tuple(map(type, held))]:
            form = held[position]
            make = form[0]
            if make is _make_empty:
                values[position] = form[1]()
            elif make is _numbered:
                values[position] = objects[form[1]]
            else:
                values[position] = make(form, objects)
        if hasattr(thing, "__dict__"):
            thing.__dict__ = dict(zip(names, values, strict=True))
        else:
            for name, value in zip(names, values, strict=True):
                setattr(thing, name, value)
    return _thaw_all((root,), objects)[0]
