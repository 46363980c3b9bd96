"""The ``kv_transfer_params`` that a router carries from prefill's response to decode's request.

Routers decode and encode this JSON again. Go and JavaScript keep numbers as 64-bit floats,
protobuf's ``Struct`` also prints them as floats, and Lua keeps 14 digits. So the room travels as
text (``room_id``). It is also given as a number (``room``), and prefill draws rooms that survive as
one.

Prefill also describes what it has computed:

* ``kv_tokens``: how many tokens of the prompt the KV covers;
* ``kv_media``: the inputs other than tokens, each as "offset:length:hash", also if there is no
  room. It is an empty list for the text prompts of a model that takes media;
* ``more_room_ids``: the rooms of further samples of the prompt;
* ``more_kv_checksums``: vLLM's checksums of their KV, if it computes any (``checksums``);
* ``early_token``: what prefill has generated, if it had shortened the prompt;
* ``kv_adapter``: what stands for the LoRA adapter in the prompt's digest;
* ``prompt_token_ids``, with the option ``tokenize_once``: a chat's prompt, which vLLM itself reads;
* ``kv_digest``, for what may be the first prompt of a list: the start of its digest, by which
  the list's other prompts learn on any DP rank that the room is not theirs.

A proxy may drop any key. So the absence of one must never be taken as a fact about prefill.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeGuard

from kvpoll.spec.source import BadInput
from kvpoll.spec.vocabulary import ROOM_MAX

Json = dict[str, object]
"""``kv_transfer_params`` as vLLM holds them. A client may have put anything into them."""

DRAWN_BELOW: Final = 10**14
"""Random rooms are below this, so that they keep all their digits in Lua."""

FLOAT_EXACT_MAX: Final = 2**53

DIGEST: Final = "kv_digest"

REPORT_LOAD: Final = "report_load"
LOADED: Final = "kv_loaded"
"""If decode's request has the first key, its response has the second: whether it has used prefill's
KV. A recomputed prompt gives the same answer, so ``kvpoll doctor --pair`` could not tell otherwise.
"""

ADDRESS_MAX: Final = 300
"""The longest HOST:PORT that is accepted, in characters."""


class Params(NamedTuple):
    """Describes what a request asks of the connector.

    * sends: ``do_remote_decode`` is set, so this server is the request's prefill.
    * loads: ``do_remote_prefill`` is set, so this server is its decode.
    * room: the room, or 0 if the request names none.
    * bootstrap: the address of prefill's bootstrap server.
    * tokens, more_rooms, early_token, adapter, digest: the keys that the module describes.
    """

    sends: bool = False
    loads: bool = False
    room: int = 0
    bootstrap: str = ""
    tokens: int = 0
    more_rooms: tuple[int, ...] = ()
    early_token: int | None = None
    adapter: str = ""
    digest: str = ""

    def covered(self, prompt_tokens: int, held_back: int) -> int:
        """Return how many tokens the KV covers.

        A prompt may be longer than prefill's, as when a proxy appends a token.
        """
        return min(prompt_tokens - held_back, self.tokens or prompt_tokens)


class MediaItem(NamedTuple):
    """Locates an input other than tokens, such as an image, in the prompt."""

    offset: int
    length: int
    hash: str

    @property
    def end(self) -> int:
        """The position behind it."""
        return self.offset + self.length


def draw_room() -> int:
    """Return a random room."""
    return 1 + secrets.randbelow(DRAWN_BELOW - 1)


def for_decode(room: int, bootstrap: str) -> Json:
    """Return the parameters of prefill's response."""
    where = {"room": room, "room_id": str(room), "bootstrap": bootstrap}
    return {"do_remote_prefill": True, "do_remote_decode": False, **where}


def of_prompt(tokens: int, items: Sequence[MediaItem], adapter: str = "") -> Json:
    """Return the parameters that describe what prefill has computed."""
    described = [f"{item.offset}:{item.length}:{item.hash}" for item in items]
    more = {"kv_media": described, "kv_adapter": adapter}
    return {"kv_tokens": tokens, **{key: value for key, value in more.items() if value}}


def short_digest(digest: bytes) -> str:
    """Return the value of ``kv_digest``. The transfer itself compares the whole digest."""
    return digest[:8].hex()


def of_samples(more_rooms: Sequence[int], early_token: int | None) -> Json:
    """Return the parameters that only some responses have."""
    found: Json = {}
    if more_rooms:
        found["more_room_ids"] = [str(room) for room in more_rooms]
    if early_token is not None:
        found["early_token"] = str(early_token)
    return found


def load_report(given: object, is_loaded: bool) -> Json | None:
    """Return the parameters of decode's response, if its request has asked for any."""
    return {LOADED: is_loaded} if isinstance(given, dict) and given.get(REPORT_LOAD) else None


def media(given: object) -> list[MediaItem] | None:
    """Return the items that prefill has computed; None if the parameters do not say.

    Raises BadInput.
    """
    if not isinstance(given, dict) or given.get("kv_media") is None:
        return None
    texts = _list(given, "kv_media")
    found = [
        re.fullmatch(r"([0-9]{1,9}):([0-9]{1,9}):(.*)", str(text), re.DOTALL) for text in texts
    ]
    if not all(found):
        raise BadInput(f"kv_media is {str(texts)[:40]!r}; pass it on as prefill has returned it")
    return [
        MediaItem(offset=int(match[1]), length=int(match[2]), hash=match[3])
        for match in found
        if match
    ]


def read(given: object, role: str) -> Params:
    """Validate a client's parameters for a server of this ``kv_role``. Raises BadInput."""
    given = given or {}
    if not isinstance(given, dict):
        raise BadInput(f"they are {str(given)[:40]!r}, not a JSON object")
    sends = bool(given.get("do_remote_decode"))
    loads = bool(given.get("do_remote_prefill"))
    if loads and role == "kv_producer":
        raise BadInput("do_remote_prefill is for a decode server")
    if sends and (loads or role == "kv_consumer"):
        raise BadInput("do_remote_decode is for a prefill server")
    room = _room(given.get("room_id") or given.get("room"))
    bootstrap = given.get("bootstrap")
    if bootstrap is not None and (type(bootstrap) is not str or len(bootstrap) > ADDRESS_MAX):
        raise BadInput(f"bootstrap is {str(bootstrap)[:40]!r}, not HOST:PORT")
    if loads and not (room and bootstrap):
        raise BadInput(
            "room or bootstrap is missing; pass on everything that kvpoll's prefill has returned"
        )
    more_rooms = tuple(_room(text) for text in _list(given, "more_room_ids") if text is not None)
    tokens = _count(given, "kv_tokens")
    early_token = _count(given, "early_token")
    adapter = given.get("kv_adapter") or ""
    if type(adapter) is not str:
        raise BadInput(
            f"kv_adapter is {str(adapter)[:40]!r}, not text; pass it on as prefill has returned it"
        )
    return Params(
        sends=sends,
        loads=loads,
        room=room,
        bootstrap=bootstrap or "",
        tokens=tokens or 0,
        more_rooms=more_rooms,
        early_token=early_token,
        adapter=adapter,
        digest=str(given.get(DIGEST) or ""),
    )


def _room(given: object) -> int:
    if given is None:
        return 0
    if not _is_whole(given) or not 0 < int(given) <= ROOM_MAX:
        raise BadInput(f"room is {str(given)[:40]!r}, not a whole number from 1 to 2^64 - 1")
    return int(given)


def _count(given: Json, key: str) -> int | None:
    found = given.get(key)
    if found is None:
        return None
    if not _is_whole(found) or int(found) < 0:
        raise BadInput(
            f"{key} is {str(found)[:40]!r}, not a whole number; "
            "pass it on as prefill has returned it"
        )
    return int(found)


def _list(given: Json, key: str) -> list[object]:
    found = given.get(key) or []
    if not isinstance(found, list):
        raise BadInput(
            f"{key} is {str(found)[:40]!r}, not a list; pass it on as prefill has returned it"
        )
    return found


def _is_whole(given: object) -> TypeGuard[int | float | str]:
    """Return whether a JSON value is a whole number that no router can have rounded."""
    is_digits = type(given) is str and len(given) <= 20 and given.isascii() and given.isdigit()
    is_exact = type(given) is float and given.is_integer() and given < FLOAT_EXACT_MAX
    return type(given) is int or is_digits or is_exact
