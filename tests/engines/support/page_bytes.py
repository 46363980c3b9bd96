"""Records the bytes of a transfer page by page, and makes mistakes that a room number selects.

Servers import this. Tokens alone prove little: attention sums over pages in any order, so only a
partly filled last page reveals a wrong order. So prefill records the engine's order of its pages,
and what each holds as it is sent. Decode records what its pages hold when it commits them.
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
"""What prefill does with its pages. A room's number modulo 3 selects one."""

SEEN = {RIGHT: (True, True), REVERSED: (False, False), SWAPPED: (True, False)}
"""What ``compare_pages`` must return. Swapping whole pages changes the bytes, but no token."""

send = PrefillTransfer.send
publish = DecodeTransfer.publish
commit = DecodeTransfer.commit


def note(trace: Any, room: int, what: str, value: Any) -> None:
    """Append a record to the file beside this process's trace."""
    with Path(trace).with_name(FILE).open("a") as file:
        file.write(json.dumps([room, what, value]) + "\n")


def spoiled(room: int, pages: Any) -> list[int]:
    """Return the pages with the mistake that the room's number selects."""
    order = list(map(int, pages))
    mistake = room % 3
    if mistake == REVERSED:
        return order[::-1]
    if mistake == SWAPPED and len(order) > 2:
        first, second, *rest = order
        return [second, first, *rest]
    return order


def digests(transfer: Any, pages: Sequence[int]) -> list[str]:
    """Return a digest of each page, over all of its planes."""
    pool = transfer.endpoint.pool
    planes = pool.layout.planes
    return [
        hashlib.sha256(b"".join(bytes(pool.get(*plane, page)) for plane in planes)).hexdigest()
        for page in pages
    ]


def noted_send(self: PrefillTransfer, pages: Any, *rest: Any, **more: Any) -> bool:
    sent_pages = tuple(page_list(pages))
    digest_by_page = dict(zip(sent_pages, digests(self, sent_pages), strict=True))
    room, _ = self.pair
    note(self.endpoint.settings.trace, room, "held", digest_by_page)
    return send(self, pages, *rest, **more)


def noted_publish(self: Any, pages: Any, **more: Any) -> bool:
    self.noted = tuple(page_list(pages))
    return publish(self, pages, **more)


def noted_commit(self: Any) -> None:
    room, _ = self.pair
    note(self.endpoint.settings.trace, room, "got", digests(self, self.noted))
    commit(self)


if DELAY in os.environ:  # in a server; the tests' own process has endpoints without a trace
    PrefillTransfer.send = noted_send  # type: ignore[method-assign]
    DecodeTransfer.publish = noted_publish  # type: ignore[method-assign]
    DecodeTransfer.commit = noted_commit  # type: ignore[method-assign]


def moved(folder: Path, room: int) -> tuple[list[str], list[str]]:
    """Return the digests of a prompt's pages on prefill, in the engine's order, and on decode."""
    notes: dict[str, list[Any]] = {"order": [], "held": [], "got": []}
    for line in (folder / FILE).read_text().splitlines():
        noted_room, what, value = json.loads(line)
        if noted_room == room and what in notes:
            notes[what].append(value)
    digest_by_page = {}
    for chunk in notes["held"]:
        digest_by_page.update(chunk)
    on_prefill = [digest_by_page[str(page)] for chunk in notes["order"] for page in chunk]
    on_decode = notes["got"][0]  # The engine may commit more than once.
    return on_prefill, on_decode


def compare_pages(pair: Pair) -> dict[int, tuple[bool, bool]]:
    """Serve a request without a mistake, and one with each.

    Returns for each whether the tokens are right, and whether every page is.
    """
    results = {}
    for mistake in (RIGHT, REVERSED, SWAPPED):
        room = 3000 + mistake
        asked = prompt(100, room)
        are_tokens_right = answered(pair, asked, 16, room=room) == alone(pair, asked, 16)
        held, got = moved(pair.folder, room)
        assert sorted(held) == sorted(got)
        assert len(got) > 3
        results[mistake] = are_tokens_right, held == got
    return results
