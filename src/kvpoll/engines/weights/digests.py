"""Digests of a model's weights, from samples of its tensors.

There is one digest for each part of the model. It has two halves: the *form* covers names, shapes
and dtypes, and the rest covers the values. Two parts of one form can be compared. Of two forms, as
with fused and separate experts, nothing is known.
"""

from __future__ import annotations

import functools
import hashlib
import re
from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from kvpoll.engines.weights import checkpoints

PARTS: Final = {
    "output head": re.compile(r"lm_head|^output\.|embed_out"),
    "embeddings": re.compile(r"embed|wte"),
    "norms": re.compile(r"norm|\bln_"),
    "attention": re.compile(r"attn|attention|mixer"),
    "experts": re.compile(r"\.experts\."),
    "other layers": re.compile(""),
}
"""A tensor belongs to the first part whose pattern is in its name. Stamps list the parts in this
order.
"""

FORM_BYTES = 3
PART_BYTES = 7
UNKNOWN: Final = bytes(PART_BYTES)

NUMBER: Final = re.compile(r"(?<![^.])\d+(?![^.])")
"""Matches a component of a dotted name that is a number, such as that of a layer or an expert."""


class Sample(NamedTuple):
    """Describes one tensor by a few of its values.

    * size: its number of elements.
    * form: its shape and dtype.
    * values: a digest of some of its values, or b"" if they are unknown.
    * stored: the sample that a peer of release 0.3.0 expects.
    """

    size: int
    form: str
    values: bytes
    stored: checkpoints.Sample = checkpoints.Sample(0, b"")


class Record:
    """Records what a model has loaded.

    * stored: its tensors, used or not, as release 0.3.0 describes them.
    * calls: counts the loads of tensors, and the writes that could not be sampled.
    * changes: counts those of them that made a difference.
    """

    def __init__(self) -> None:
        self.stored: dict[str, checkpoints.Sample] = {}
        self.calls = 0
        self.changes = 0

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        self.stored = {name: sample._replace(digest=b"") for name, sample in self.stored.items()}
        self.calls += 1
        self.changes += 1


def digest(samples: Iterable[tuple[str, Sample]]) -> bytes:
    """Return the digest of one part.

    Names count without their prefix, which depends on the tool that has saved them.
    """
    found = sorted((_without_prefix(name), sample.form, sample.values) for name, sample in samples)
    if not all(values for _, _, values in found):
        return UNKNOWN
    forms = [(name, form) for name, form, _ in found]
    return hashed(forms, FORM_BYTES) + hashed(found, PART_BYTES - FORM_BYTES)


def hashed(value: object, nbytes: int) -> bytes:
    """Return a digest of plain data."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).digest()[:nbytes]


def _without_prefix(name: str) -> str:
    number = NUMBER.search(name)
    return name[number.start() :] if number else ".".join(name.split(".")[-2:])


@functools.cache
def part_of(name: str) -> str:
    """Return the part to which a tensor belongs."""
    return next(part for part, pattern in PARTS.items() if pattern.search(name))
