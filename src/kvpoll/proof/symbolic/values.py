"""Imitates Python's integers and strings with values that are not known.

Arithmetic builds a term, and a comparison asks the path for a real ``bool``. Any operation that is
not written here raises Undecided. Python's defaults would be wrong in silence: every object is
true, and unequal to every other. Only ``type()`` and ``is`` cannot be intercepted, so a test
compares symbolic steps with concrete ones.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any, ClassVar, Final, NoReturn

import z3

from kvpoll.proof.symbolic.paths import Path
from kvpoll.proof.symbolic.solver import EMPTY, Term, Undecided, set_named, size

_OPERATORS: Final = "add sub mul truediv floordiv mod divmod pow lshift rshift and or xor"
_OTHER_METHODS: Final = (
    "eq ne lt le gt ge bool hash index int float round trunc floor ceil abs neg pos invert "
    "str repr format len iter contains getitem"
)


class Unknown:
    """Stands for any value of the type ``imitated``, and supports no operation."""

    imitated: ClassVar[type] = int
    declare: ClassVar[Callable[[str], Any]]

    def __init__(self, path: Path, term: Term) -> None:
        self.path = path
        self.term = term

    @classmethod
    def term_of(cls, value: Any) -> Term:
        """Return the term of a value of this kind, known or not. Raises Undecided for any other."""
        if type(value) is cls:
            return value.term
        if type(value) is cls.imitated:
            return cls._constant(value)
        raise Undecided(f"a {type(value).__name__} is used as a {cls.__name__}")

    @staticmethod
    def _constant(value: Any) -> Term:
        raise NotImplementedError

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """Make ``isinstance`` answer as it does for the real value."""
        return self.imitated

    def __getattr__(self, name: str) -> NoReturn:
        self._refuse(name)

    def _refuse(self, operation: str) -> NoReturn:
        raise Undecided(f"a symbolic {type(self).__name__} does not support {operation}")


def _refuse_special_methods() -> None:
    """Python looks these up on the class, where ``__getattr__`` does not see it."""

    def refusal(method: str) -> Callable[..., None]:
        return lambda value, *_: value._refuse(method)

    reflected = [f"r{name}" for name in _OPERATORS.split()]
    for name in (*_OPERATORS.split(), *reflected, *_OTHER_METHODS.split()):
        setattr(Unknown, f"__{name}__", refusal(f"__{name}__"))


_refuse_special_methods()


def _comparison(compare: Callable[[Any, Any], Any]) -> Callable[[Any, object], bool]:
    def method(left: Unknown, right: object) -> bool:
        return left.path.branch((compare, left.term, left.term_of(right)))

    return method


def _ordering(compare: Callable[[Any, Any], Any]) -> Callable[[Any, object], bool]:
    """Build a comparison that also takes a float, which a profile's limits are."""

    def method(left: Unknown, right: object) -> bool:
        term = (z3.Q, *right.as_integer_ratio()) if type(right) is float else left.term_of(right)
        return left.path.branch((compare, left.term, term))

    return method


class _Integer(Unknown):
    __eq__ = _comparison(operator.eq)
    __hash__ = Unknown.__hash__

    def __ne__(self, other: object) -> bool:
        is_equal = self == other
        return not is_equal

    def __bool__(self) -> bool:
        return self != 0


class Count(_Integer):
    """Stands for an integer that is used as a number: a count, a rank's index or an epoch."""

    declare = z3.Int

    __lt__ = _ordering(operator.lt)
    __le__ = _ordering(operator.le)
    __gt__ = _ordering(operator.gt)
    __ge__ = _ordering(operator.ge)

    @staticmethod
    def _constant(value: int) -> Term:
        return (z3.IntVal, value)

    def __add__(self, other: object) -> Count:
        return Count(self.path, (operator.add, self.term, self.term_of(other)))

    def __sub__(self, other: object) -> Count:
        return Count(self.path, (operator.sub, self.term, self.term_of(other)))

    def __mod__(self, other: object) -> Count:
        # Z3 and Python agree only for a positive divisor.
        if not isinstance(other, int) or other <= 0:
            self._refuse("a divisor that is not positive")
        return Count(self.path, (operator.mod, self.term, self.term_of(other)))

    def __rlshift__(self, shifted: object) -> Mask:
        if shifted != 1 or self < 0:
            self._refuse("a shift other than 1 << index")
        return Mask(self.path, (z3.SetAdd, EMPTY, self.term))


class Mask(_Integer):
    """Stands for a non-negative integer that is used as a set, with bit i for rank i."""

    declare = set_named

    @staticmethod
    def _constant(value: int) -> Term:
        if value < 0:
            raise Undecided(f"the negative number {value} is used as a Mask")
        term = EMPTY
        for index in range(value.bit_length()):
            if value & 1 << index:
                term = (z3.SetAdd, term, Count.term_of(index))
        return term

    def __or__(self, other: object) -> Mask:
        return Mask(self.path, (z3.SetUnion, self.term, self.term_of(other)))

    def __and__(self, other: object) -> Mask:
        if type(other) is InvertedMask:
            return Mask(self.path, (z3.SetDifference, self.term, other.term))
        return Mask(self.path, (z3.SetIntersect, self.term, self.term_of(other)))

    __ror__ = __or__
    __rand__ = __and__

    def __invert__(self) -> InvertedMask:
        return InvertedMask(self.path, self.term)

    def bit_count(self) -> Count:
        """Return the number of ranks."""
        return Count(self.path, (size, self.term))


class InvertedMask(Unknown):
    """Stands for ``~mask``. That set is infinite and has no size, so it may only follow ``&``."""


class Text(Unknown):
    """Stands for a failure cause, which may be stored and passed on, but not examined."""

    imitated = str
    declare = z3.String

    @classmethod
    def term_of(cls, value: Any) -> Term:
        """Return the same term for every text, since no condition can tell them apart."""
        if not isinstance(value, str):
            raise Undecided(f"a {type(value).__name__} is used as a Text")
        return (z3.StringVal, "")

    def __str__(self) -> str:
        return _StoredText()


class _StoredText(str):
    """Results from ``str(text)``, which has to be a real string. It too cannot be examined."""

    def _refuse(self, *_: object) -> NoReturn:
        raise Undecided("the text of a failure cause is examined")

    __eq__ = __ne__ = __hash__ = __len__ = __iter__ = __contains__ = __getitem__ = _refuse
    __ge__ = __gt__ = __le__ = __lt__ = __add__ = __format__ = __repr__ = __str__ = _refuse

    def __getattribute__(self, name: str) -> type:
        # ``isinstance`` asks for the class.
        if name != "__class__":
            _StoredText._refuse(self)
        return str
