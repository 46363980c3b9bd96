"""The ``kv_transfer_params`` that a router carries from prefill's response to decode's request.

Routers decode and encode this JSON again. Go and JavaScript keep numbers as 64-bit floats, protobuf's ``Struct`` also
prints them as floats, and Lua keeps 14 digits. So the room travels as text (``room_id``). It is also given as a number
(``room``), which is all that a decode of 0.1.0 reads, and prefill draws rooms that survive as one.
"""

from __future__ import annotations

import re
import secrets
from typing import Any, Final, NamedTuple

from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import ROOM_MAX

DRAWN_BELOW: Final = 10**14
FLOAT_EXACT_MAX: Final = 2**53

ADDRESS_MAX: Final = 300
"""Characters of HOST:PORT."""


class Params(NamedTuple):
    """What a request asks of the connector. room: 0 if it names none."""

    sends: bool = False
    loads: bool = False
    room: int = 0
    bootstrap: str = ""


def draw_room() -> int:
    """A random room."""
    return 1 + secrets.randbelow(DRAWN_BELOW - 1)


def for_decode(room: int, bootstrap: str) -> dict[str, Any]:
    """The parameters of prefill's response."""
    where = {"room": room, "room_id": str(room), "bootstrap": bootstrap}
    return {"do_remote_prefill": True, "do_remote_decode": False, **where}


def read(given: Any, role: str) -> Params:
    """A request's parameters on a server of this ``kv_role``. Raises BadInput, since clients can write anything."""
    if not isinstance(given := given or {}, dict):
        raise BadInput(f"they are {str(given)[:40]!r}, not a JSON object")
    sends, loads = bool(given.get("do_remote_decode")), bool(given.get("do_remote_prefill"))
    if loads and role == "kv_producer":
        raise BadInput("do_remote_prefill is for a decode server")
    if sends and (loads or role == "kv_consumer"):
        raise BadInput("do_remote_decode is for a prefill server")
    room, bootstrap = _room(given.get("room_id") or given.get("room")), given.get("bootstrap")
    if bootstrap is not None and (type(bootstrap) is not str or len(bootstrap) > ADDRESS_MAX):
        raise BadInput(f"bootstrap is {str(bootstrap)[:40]!r}, not HOST:PORT")
    if loads and not (room and bootstrap):
        raise BadInput("room or bootstrap is missing; pass on everything that kvpoll's prefill has returned")
    return Params(sends, loads, room, bootstrap or "")


def _room(given: Any) -> int:
    if given is None:
        return 0
    is_digits = type(given) is str and re.fullmatch(r"[0-9]{1,20}", given)
    is_exact = type(given) is float and given.is_integer() and given < FLOAT_EXACT_MAX
    if not (type(given) is int or is_digits or is_exact) or not 0 < int(given) <= ROOM_MAX:
        raise BadInput(f"room is {str(given)[:40]!r}, not a whole number from 1 to 2^64 - 1")
    return int(given)
