"""Makes a message type safe to decode in several threads."""

from __future__ import annotations

from typing import TypeVar

import msgspec

S = TypeVar("S", bound=msgspec.Struct)


def decodable(form: type[S]) -> type[S]:
    """Class decorator: have msgspec prepare a type during its import. A subclass needs it too.

    Otherwise msgspec does that for the first message. Its release 0.22 caches the type before it
    has filled in the fields, so a second thread that decodes the type meanwhile gets SIGSEGV.
    """
    msgspec.msgpack.Decoder(form)
    return form
