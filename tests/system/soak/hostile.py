"""Bytes that nobody should send: real frames and requests, cut, doubled and overwritten by a seed.

They come from a stranger, who says what would do most harm, were he heard, or from a member, who
knows the secret, the token and the cookie, but whose bytes are damaged. What he says would be
refused if it were whole, so that damage does not make it true: he speaks of rooms that nobody has,
as a rank of another engine, of long ago.
"""

from __future__ import annotations

import contextlib
import json
import random
import socket
from typing import Any, Final

import numpy as np

from kvpoll.runtime.bootstrap.rows import RankInfo
from kvpoll.runtime.control import messages
from kvpoll.runtime.transports.tcp import wire as tcp
from kvpoll.runtime.transports.writing.descriptors import SECRET_BYTES, Hello
from kvpoll.spec.vocabulary import Incarnation

CONNECTIONS: Final = 4
"""That are open at once: fewer than any port has places for who waits to be accepted."""

RANK: Final = RankInfo(
    rank_ip="127.0.0.1", rank_port=9, page_size=4, kv_cache_dtype="float16"
).as_json()


def whole(
    node: str, epoch: int, decode_epoch: int = 0, cookie: bytes = b"", token: str | None = None
) -> dict[str, list[bytes]]:
    """What is damaged then, for each kind of port: "control", "transport", "bootstrap", "metrics".

    node, epoch: of the rank whose control plane is spoken to. decode_epoch, cookie: of the rank
    whose transport is. token: of the bootstrap server; a stranger has none.
    """
    is_member = token is not None
    room, speaker, life = (1 << 60, "M", 1) if is_member else (1, "D", 2**62)
    letters = _letters(
        Incarnation(room, 0, epoch),
        messages.Envelope(speaker, life, "tcp://127.0.0.1:9", 1, node, epoch),
    )
    if not is_member:  # as one without a key, and as one with a wrong key
        wrong_key = b"\x04\xc8\x05HELLO\x01\x00" + bytes(72) + random.Random(0).randbytes(120)
        letters = [*map(_spoken, letters), _greeting(b"CURVE") + wrong_key]
    return {
        "control": letters,
        "transport": _writes(Incarnation(room, 0, decode_epoch), cookie or bytes(SECRET_BYTES)),
        "bootstrap": _requests(epoch, token),
        "metrics": [_http("GET", "/metrics")],
    }


def _letters(own: Incarnation, envelope: messages.Envelope) -> list[bytes]:
    told: list[messages.Message] = [
        messages.Metadata(
            own, 0, 1, own, messages.pack_pages(range(8)), 0, b"descriptor", b"layout"
        ),
        messages.Abort(own, 0, own, "gone"),
        messages.Goodbye("closed"),
        messages.Ping(1),
        messages.Missed(3),
    ]
    return [messages.encode(envelope, [message]) for message in told] + [
        messages.encode(envelope, told)
    ]


def _spoken(letter: bytes) -> bytes:
    ready = b"\x05READY\x0bSocket-Type\x00\x00\x00\x04PUSH"
    begun = _greeting(b"NULL") + b"\x04" + bytes([len(ready)]) + ready
    return begun + b"\x02" + len(letter).to_bytes(8, "big") + letter


def _greeting(mechanism: bytes) -> bytes:
    """With what each connection of ZeroMQ begins."""
    return b"\xff" + bytes(8) + b"\x7f\x03\x00" + mechanism.ljust(20, b"\0") + bytes(32)


def _writes(own: Incarnation, cookie: bytes) -> list[bytes]:
    """A hello, and one with a write to pages of this room."""
    hello = tcp.pack(Hello("M", 1, cookie))
    frame = tcp.Frame(1, own, np.array([0, 4096]).tobytes(), np.array([300, 100]).tobytes())
    return [hello, hello + tcp.pack(frame) + bytes(400)]


def _requests(epoch: int, token: str | None) -> list[bytes]:
    life, info = epoch + 1, RANK
    if token is not None:
        life, info = 1, RANK | {"attn_tp_size": 2, "attn_tp_rank": 1}
    place = f"prefill_dp_rank=0&prefill_cp_rank=0&target_tp_rank=0&target_pp_rank=0&process_epoch={life}"
    return [
        _http("PUT", "/route", info | {"process_epoch": life}, token),
        _http("DELETE", f"/route?{place}", None, token),
        _http(
            "POST",
            "/register_dp_rank",
            {"bootstrap_room": 1 << 60, "dp_rank": 0, "attempt": 0},
            token,
        ),
        _http("POST", "/query_dp_ranks", {"bootstrap_rooms": [1, 2], "attempts": [0, 0]}),
        _http("GET", f"/route?{place}"),
    ]


def _http(method: str, path: str, body: Any = None, token: str | None = None) -> bytes:
    data = b"" if body is None else json.dumps(body).encode()
    lines = (
        f"{method} {path} HTTP/1.1",
        "Host: kvpoll",
        f"Authorization: Bearer {token}",
        f"Content-Length: {len(data)}",
    )
    return "\r\n".join([*lines, "Content-Type: application/json", "", ""]).encode() + data


def damaged(rng: random.Random, data: bytes) -> bytes:
    """One to three places are overwritten, cut out, doubled, filled with noise, or the end is
    missing.
    """
    changed = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        at, count = rng.randrange(len(changed) + 1), rng.choice((1, 1, 1, 4, 30))
        kind = rng.choice(("noise", "extreme", "cut", "double", "end"))
        if kind == "noise":
            changed[at : at + count] = rng.randbytes(count)
        elif kind == "extreme":
            changed[at : at + count] = rng.choice((b"\x00", b"\xff", b"\x7f", b"9")) * count
        elif kind == "cut":
            del changed[at : at + count]
        elif kind == "double":
            changed[at:at] = changed[at : at + count]
        else:
            del changed[at:]
    return bytes(changed)


def deliver(port: int, sent: list[bytes], limit_s: float) -> None:
    """Each on a connection of its own, until the other side has ended it: then it has dealt with
    it. Raises TimeoutError.
    """
    for first in range(0, len(sent), CONNECTIONS):
        with contextlib.ExitStack() as stack:
            made = []
            for data in sent[first : first + CONNECTIONS]:
                made.append(
                    stack.enter_context(socket.create_connection(("127.0.0.1", port), limit_s))
                )
                with contextlib.suppress(OSError):  # it has heard enough
                    made[-1].sendall(data)
                    made[-1].shutdown(socket.SHUT_WR)
            for each in made:
                with contextlib.suppress(ConnectionError):
                    while each.recv(1 << 16):
                        pass
