"""Parses the trace of an instrumented SGLang, which has one JSON object per line.

The recorder (``kvpoll.testing.sglang_recorder``) replaces a manager's status table and wraps a few
of its methods, so SGLang 0.5.23 itself needs no change. Every line has ``seq`` (total order over
all threads), ``t`` (seconds of the machine's monotonic clock), ``thr`` (thread name), ``node``
(``P...`` a prefill rank, ``D...`` a decode rank) and ``ev``:

* ``status``: the table's entry of ``room`` went from ``frm`` to ``to``; null where there is none.
  These are the polls by name.
* ``recv``: a control message came in. ``frames`` are its first nine frames as text; one that is
  longer than 24 bytes is only measured (``<80B>``).
* any other: a method of the manager was called, with some of its arguments.

``read_line`` turns a line into `Put`, `Received` or `Called`. Only this module interprets the
frames of the three backends. A message that does not concern a room has kind ``other``.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import POLL_NAMES, POLL_NUMBERS

GUARDS: Final = ("NixlMsgGuard", "MoriMsgGuard")
"""The constant first frame of every message to a prefill rank under the nixl and mori backends."""

REQUIRED_FRAME: Final = {"NixlMsgGuard": 6, "MoriMsgGuard": 7, "": 7}
"""Guard -> frame (the guard not counted) of required_dst_info_num in a metadata message."""

REQUIRED_FIELDS: Final[dict[str, type | tuple[type, ...]]] = {
    "seq": int,
    "t": (int, float),
    "thr": str,
    "node": str,
    "ev": str,
}
ROOM_FIELDS: Final = ("room", "bootstrap_room")
"""The names that SGLang's methods have for a room number."""
DIGITS_MAX: Final = 24
"""The recorder writes only the length of a longer frame."""
RANK_MAX: Final = 4096


class Message(NamedTuple):
    """A decoded control message.

    * kind: "metadata" (decode publishes its pages), "abort", "status" (prefill's outcome),
      "abort_ack" or "other".
    * room: None for "other".
    * sender: "ip:port session", if the frames have it.
    * number: the number of required destinations (metadata), or the prefill rank (status,
      abort_ack).
    * outcome: the name of the poll (status).
    """

    kind: str
    room: int | None = None
    sender: str = ""
    number: int | None = None
    outcome: str | None = None


OTHER: Final = Message("other")


class Put(NamedTuple):
    """A room's entry in the status table has changed, or was stored again. None is no entry."""

    seq: int
    t: float
    thread: str
    node: str
    room: int
    before: str | None
    after: str | None


class Received(NamedTuple):
    """A control message was received."""

    seq: int
    t: float
    thread: str
    node: str
    message: Message


class Called(NamedTuple):
    """A method of the manager was called. ``room`` is None if the method concerns none."""

    seq: int
    t: float
    thread: str
    node: str
    method: str
    room: int | None
    arguments: Mapping[str, Any]


SglangEvent = Put | Received | Called


def read_line(line: str | bytes, where: str = "trace") -> SglangEvent:
    """The event of one line. Raises BadInput naming ``where`` when it is not one."""
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise BadInput(f"{where}: not a JSON object ({error}); the line may be cut off") from None
    if not isinstance(fields, dict):
        raise BadInput(f"{where}: a JSON object was expected")
    return from_fields(fields, where)


def from_fields(fields: dict[str, Any], where: str) -> SglangEvent:
    """The event that a decoded line holds. Raises BadInput."""
    for name, expected in REQUIRED_FIELDS.items():
        value = fields.get(name)
        if not isinstance(value, expected) or isinstance(value, bool):
            raise BadInput(f"{where}: an event of an SGLang trace needs {name!r}, got {value!r}")
    node = fields["node"]
    kind = fields["ev"]
    if node[:1] not in ("P", "D"):
        raise BadInput(f"{where}: node {node!r} is neither prefill (P...) nor decode (D...)")
    head = (fields["seq"], fields["t"], fields["thr"], node)
    if kind == "status":
        return Put(
            *head, _room(fields, where), _poll(fields, "frm", where), _poll(fields, "to", where)
        )
    if kind == "recv":
        frames = fields.get("frames")
        if not isinstance(frames, list) or not all(isinstance(frame, str) for frame in frames):
            raise BadInput(f"{where}: 'frames' must be a list of strings, got {frames!r}")
        return Received(*head, message_of(frames, node[0]))
    room = _room(fields, where) if any(name in fields for name in ROOM_FIELDS) else None
    _check_arguments(kind, fields, where)
    return Called(*head, kind, room, fields)


def _room(fields: Mapping[str, Any], where: str) -> int:
    room = next((fields[name] for name in ROOM_FIELDS if name in fields), None)
    if not isinstance(room, int) or isinstance(room, bool):
        raise BadInput(f"{where}: a room is a whole number, got {room!r}")
    return room


def _poll(fields: Mapping[str, Any], name: str, where: str) -> str | None:
    if name not in fields:
        raise BadInput(f"{where}: a status event needs {name!r}")
    poll = fields[name]
    if poll is None or (isinstance(poll, str) and poll in POLL_NUMBERS):
        return poll
    raise BadInput(f"{where}: {name!r} is {poll!r}; valid: null, {', '.join(POLL_NUMBERS)}")


def _check_arguments(method: str, fields: Mapping[str, Any], where: str) -> None:
    """Validate the arguments that the checker reads.

    The recorder omits those that the caller omitted.
    """
    if (
        method in ("conclude_transfer", "apply_prefill_status")
        and fields.get("status") not in POLL_NUMBERS
    ):
        raise BadInput(f"{where}: {method} needs a 'status', one of {', '.join(POLL_NUMBERS)}")
    rank = fields.get("prefill_rank", 0)
    if not isinstance(rank, int) or isinstance(rank, bool) or not 0 <= rank <= RANK_MAX:
        raise BadInput(
            f"{where}: 'prefill_rank' must be a whole number from 0 to {RANK_MAX}, got {rank!r}"
        )


def message_of(frames: Sequence[str], side: str) -> Message:
    """Decode a control message that a rank of ``side`` ("P" or "D") received."""
    guard = frames[0] if frames and frames[0] in GUARDS else ""
    rest = frames[1:] if guard else frames
    if not rest:
        return OTHER
    return _to_prefill(rest, guard) if side == "P" else _to_decode(rest)


def _to_prefill(frames: Sequence[str], guard: str) -> Message:
    if frames[0] == "ABORT":
        room = _number(frames, 1)
        return OTHER if room is None else Message("abort", room, ":".join(frames[2:4]))
    room = _number(frames, 0)
    required = _number(frames, REQUIRED_FRAME[guard])
    if room is None or required is None:
        return OTHER
    _, ip, port, session, *_ = frames
    return Message("metadata", room, f"{ip}:{port} {session}", required)


def _to_decode(frames: Sequence[str]) -> Message:
    if frames[0] == "ABORT_ACK":
        room = _number(frames, 1)
        return OTHER if room is None else Message("abort_ack", room, "", _number(frames, 2))
    if frames[0] == "KV_STATUS":
        frames = frames[1:]
    room = _number(frames, 0)
    poll = _number(frames, 1)
    rank = _number(frames, 2)
    if room is None or rank is None or rank > RANK_MAX or poll not in POLL_NAMES or len(frames) > 4:
        return OTHER
    return Message("status", room, "", rank, POLL_NAMES[poll])


def _number(frames: Sequence[str], place: int) -> int | None:
    """Return the whole number in a frame, or None if it is missing or holds anything else."""
    frame = frames[place] if place < len(frames) else ""
    is_number = frame.isascii() and frame.isdigit() and len(frame) <= DIGITS_MAX
    return int(frame) if is_number else None
