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
from typing import Any, Final, NamedTuple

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

FORM_BYTES, PART_BYTES = 3, 7
UNKNOWN: Final = bytes(PART_BYTES)

NUMBER: Final = re.compile(r"(?<![^.])\d+(?![^.])")


class Sample(NamedTuple):
    """form: shape and dtype. values: a digest of some; b"" if they are unknown. stored: for a peer
    of release 0.3.0.
    """

    size: int
    form: str
    values: bytes
    stored: checkpoints.Sample = checkpoints.Sample(0, b"")


class Record:
    """What a model has loaded. stored: its tensors as release 0.3.0 describes them, used or not.

    calls: counts the calls with tensors, and the unseen writes. changes: counts those that made a
    difference.
    """

    def __init__(self) -> None:
        self.stored: dict[str, checkpoints.Sample] = {}
        self.calls = self.changes = 0

    def overwritten(self) -> None:
        """Any tensor may have changed. Each is unknown until it is loaded again."""
        self.stored = {name: each._replace(digest=b"") for name, each in self.stored.items()}
        self.calls, self.changes = self.calls + 1, self.changes + 1


def digest(samples: Iterable[tuple[str, Sample]]) -> bytes:
    """The digest of one part. Names count without their prefix, which depends on the tool that has
    saved them.
    """
    found = sorted((_without_prefix(name), each.form, each.values) for name, each in samples)
    if not all(values for _, _, values in found):
        return UNKNOWN
    return hashed([each[:2] for each in found], FORM_BYTES) + hashed(found, PART_BYTES - FORM_BYTES)


def hashed(value: Any, nbytes: int) -> bytes:
    """A digest of plain data."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).digest()[:nbytes]


def _without_prefix(name: str) -> str:
    number = NUMBER.search(name)
    return name[number.start() :] if number else ".".join(name.split(".")[-2:])


@functools.cache
def part_of(name: str) -> str:
    """The part to which a tensor belongs."""
    return next(part for part, pattern in PARTS.items() if pattern.search(name))
