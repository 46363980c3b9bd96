"""What bytes a hand-over moves, page by page, and mistakes that a room number asks for. Servers
import this.

Tokens alone prove little: attention sums over pages in any order, so that only a partly filled last
page gives a wrong order away. Here prefill writes down in which order the engine has its pages, and
what each of them holds as it is sent; decode writes down what the pages hold that it goes on with.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from engines.support.asking import alone, answered

from kvpoll.harness.servers.server import DELAY, Pair, prompt
from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.pools.page_list import page_list

FILE = "pages.jsonl"
RIGHT, REVERSED, SWAPPED = range(3)
"""What prefill does with its pages: the rest of a room number divided by three."""

SEEN = {RIGHT: (True, True), REVERSED: (False, False), SWAPPED: (True, False)}
"""Whole pages that change places change no token, and only the bytes give them away."""

send, publish, commit = PrefillTransfer.send, DecodeTransfer.publish, DecodeTransfer.commit


def note(trace: Any, room: int, what: str, value: Any) -> None:
    """Write it down beside the trace of this process."""
    with Path(trace).with_name(FILE).open("a") as file:
        file.write(json.dumps([room, what, value]) + "\n")


def spoiled(room: int, pages: Any) -> list[int]:
    """The pages, as the room number asks."""
    found = list(map(int, pages))
    if room % 3 == REVERSED:
        return found[::-1]
    return [found[1], found[0], *found[2:]] if room % 3 == SWAPPED and len(found) > 2 else found


def digests(transfer: Any, pages: Sequence[int]) -> list[str]:
    """One for each page, with all of its planes."""
    pool = transfer.endpoint.pool
    planes = pool.layout.planes
    return [
        hashlib.sha256(b"".join(bytes(pool.get(*plane, page)) for plane in planes)).hexdigest()
        for page in pages
    ]


def noted_send(self: PrefillTransfer, pages: Any, *rest: Any, **more: Any) -> bool:
    found = tuple(page_list(pages))
    note(
        self.endpoint.settings.trace,
        self.pair[0],
        "held",
        dict(zip(found, digests(self, found), strict=True)),
    )
    return send(self, pages, *rest, **more)


def noted_publish(self: Any, pages: Any, **more: Any) -> bool:
    self.noted = tuple(page_list(pages))
    return publish(self, pages, **more)


def noted_commit(self: Any) -> None:
    note(self.endpoint.settings.trace, self.pair[0], "got", digests(self, self.noted))
    commit(self)


if DELAY in os.environ:  # in a server; the tests' own process has endpoints without a trace
    PrefillTransfer.send = noted_send  # type: ignore[method-assign]
    DecodeTransfer.publish = noted_publish  # type: ignore[method-assign]
    DecodeTransfer.commit = noted_commit  # type: ignore[method-assign]


def moved(folder: Path, room: int) -> tuple[list[str], list[str]]:
    """What the prompt's pages hold on prefill, in the engine's order, and what decode has got."""
    lines = [json.loads(line) for line in (folder / FILE).read_text().splitlines()]
    told = {
        what: [value for number, each, value in lines if (number, each) == (room, what)]
        for what in ("order", "held", "got")
    }
    held = {page: digest for pages in told["held"] for page, digest in pages.items()}
    got = told["got"][0]  # the engine may say it more than once
    return [held[str(page)] for pages in told["order"] for page in pages], got


def compare_pages(pair: Pair) -> dict[int, tuple[bool, bool]]:
    """Have a pair do it right, and make either mistake: are the tokens right, and is every page?"""
    found = {}
    for mistake in (RIGHT, REVERSED, SWAPPED):
        room = 3000 + mistake
        asked = prompt(100, room)
        has_tokens = answered(pair, asked, 16, room=room) == alone(pair, asked, 16)
        held, got = moved(pair.folder, room)
        assert sorted(held) == sorted(got) and len(got) > 3
        found[mistake] = has_tokens, held == got
    return found
