"""Digests of a model's weights, from the samples and checksums of its tensors.

There is one digest for each part of the model. It has two pieces: the *form* covers names, shapes
and dtypes, and the rest covers the samples. Two parts of one form can be compared. Of two forms, as
with fused and separate experts, nothing is known. A second digest covers the part's checksums.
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
"""The parts of a model, in the order in which stamps list them.

A tensor belongs to the first part whose pattern is in its name.
"""

FORM_BYTES: Final = 3
VALUE_BYTES: Final = 4
PART_BYTES: Final = FORM_BYTES + VALUE_BYTES

UNKNOWN: Final = bytes(PART_BYTES)
"""The digest of a part in which some tensor could not be sampled."""

CHECKSUM_BYTES: Final = 3

NO_CHECKSUM: Final = bytes(CHECKSUM_BYTES)
"""Stands for the checksums of a part in which some tensor was not summed."""

NUMBER: Final = re.compile(r"(?<![^.])\d+(?![^.])")
"""Matches a component of a dotted name that is a number, such as that of a layer or an expert."""


class Sample(NamedTuple):
    """Describes one tensor.

    * size: its number of elements.
    * form: its shape and dtype.
    * values: a digest of some of its values, or b"" if they are unknown.
    * stored: the same for the bytes that a checkpoint has of it.
    * checksum: covers all of its values; b"" if it was not summed.
    """

    size: int
    form: str
    values: bytes
    stored: checkpoints.Sample = checkpoints.UNKNOWN_SAMPLE
    checksum: bytes = b""


UNKNOWN_SAMPLE: Final = Sample(size=0, form="", values=b"")


class Record:
    """Records what a model has loaded.

    * stored: its tensors, used or not, as a checkpoint stores them.
    * calls: counts the loads of tensors, and the writes that could not be sampled.
    * changes: counts those of them that made a difference.
    * open_loads: counts the loads that are under way, as in another thread.
    """

    def __init__(self) -> None:
        self.stored: dict[str, checkpoints.Sample] = {}
        self.calls = 0
        self.changes = 0
        self.open_loads = 0

    def overwritten(self) -> None:
        """Mark every tensor as unknown until it is loaded again."""
        self.stored = {name: sample._replace(digest=b"") for name, sample in self.stored.items()}
        self.calls += 1
        self.changes += 1


def digest(samples: Iterable[tuple[str, Sample]]) -> bytes:
    """Return the digest of one part.

    Names count without their prefix, which depends on the tool that has saved them.
    """
    tensors = [(_without_prefix(name), sample.form, sample.values) for name, sample in samples]
    tensors.sort()
    if not all(values for _, _, values in tensors):
        return UNKNOWN
    forms = [(name, form) for name, form, _ in tensors]
    return hashed(forms, FORM_BYTES) + hashed(tensors, VALUE_BYTES)


def of_checksums(checksums: Iterable[tuple[str, bytes]]) -> bytes:
    """Return one digest for the checksums of a part, each given with its tensor's name."""
    tensors = sorted((_without_prefix(name), checksum) for name, checksum in checksums)
    if not all(checksum for _, checksum in tensors):
        return NO_CHECKSUM
    return hashed(tensors, CHECKSUM_BYTES)


def checksum_of(samples: Iterable[tuple[str, Sample]]) -> bytes:
    """Return ``of_checksums`` for these samples. It adds to a ``digest`` that is known."""
    return of_checksums((name, sample.checksum) for name, sample in samples)


def combined(parts: list[bytes]) -> bytes:
    """Return one digest in the format of a part's for several parts, or b"" if any is unknown."""
    if not parts or UNKNOWN in parts:
        return b""
    return hashed(forms_of(parts), FORM_BYTES) + hashed(parts, VALUE_BYTES)


def split_parts(joined: bytes, size: int = PART_BYTES) -> list[bytes]:
    """Split the digests of all parts, as a stamp holds them."""
    return [joined[start : start + size] for start in range(0, len(joined), size)]


def forms_of(parts: list[bytes]) -> list[bytes]:
    """Return the form of each part's digest."""
    return [part[:FORM_BYTES] for part in parts]


def are_comparable(one: bytes, other: bytes) -> bool:
    """Return whether two digests of a part are known, and have the same form."""
    return bool(one) and UNKNOWN not in (one, other) and one[:FORM_BYTES] == other[:FORM_BYTES]


def hashed(value: object, nbytes: int) -> bytes:
    """Return a digest of plain data."""
    return hashlib.sha256(msgspec.msgpack.encode(value)).digest()[:nbytes]


def _without_prefix(name: str) -> str:
    """Return a name from its layer's number on, or else its last two components."""
    number = NUMBER.search(name)
    return name[number.start() :] if number else ".".join(name.split(".")[-2:])


@functools.cache
def part_of(name: str) -> str:
    """Return the part to which a tensor belongs."""
    return next(part for part, pattern in PARTS.items() if pattern.search(name))
