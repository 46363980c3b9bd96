"""Records what every rank sends and receives, head by head, to compare any two deployments.

Servers import this. A piece is one head of one plane of one page, and pages count from the end of
the prompt.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from kvpoll.harness.servers.server import DELAY
from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.pools.page_list import page_list

send = PrefillTransfer.send
publish = DecodeTransfer.publish
commit = DecodeTransfer.commit


def heads(group: Any, page: Any) -> list[tuple[Any, Any]]:
    """Return the pieces of a page, with names that do not depend on the TP size.

    A segment has a piece for each of four ranks.
    """
    if not group.segments:
        data = page.reshape(*group.page_shape[:2], -1)
        by_head = data if group.order == "HND" else data.swapaxes(0, 1)
        return list(enumerate(by_head, group.first_head))
    own_quarters = 4 // group.tp_size
    first_quarter = group.tp_rank * own_quarters
    *segments, _padding = np.split(page, np.cumsum(group.segments))
    pieces = []
    for number, segment in enumerate(segments):
        for quarter, piece in enumerate(np.split(segment, own_quarters), first_quarter):
            pieces.append((f"{number}.{quarter}", piece))
    return pieces


def record(transfer: Any, side: str) -> None:
    """Write the digests of a transfer's pages beside the server's log."""
    pool = transfer.endpoint.settings.pool
    absent_layers = getattr(transfer, "absent_layers", ())
    digests = {}
    for first, group in pool.layout.groups:
        pages = [page - first for page in transfer.probed if first <= page < first + group.pages]
        planes = [plane for plane in group.planes if plane.layer not in absent_layers]
        for place, page in enumerate(reversed(pages)):
            for layer, part in planes:
                for head, piece in heads(group, np.array(pool.get(layer, part, page))):
                    digest = hashlib.sha1(piece.tobytes()).hexdigest()
                    digests[f"{layer}/{part}/{head}/{place}"] = digest
    room, _ = transfer.pair
    with Path(os.environ[DELAY]).with_name(f"{os.getpid()}.pieces").open("a") as file:
        file.write(json.dumps([room, side, digests]) + "\n")


def probed_send(self: Any, pages: Any, last: bool = False, **more: Any) -> bool:
    self.probed = (*getattr(self, "probed", ()), *page_list(pages))
    if last:
        record(self, "prefill")
    return send(self, pages, last, **more)


def probed_publish(self: Any, pages: Any, **more: Any) -> bool:
    self.probed = tuple(page_list(pages))
    return publish(self, pages, **more)


def probed_commit(self: Any) -> None:
    record(self, "decode")
    commit(self)


def install() -> None:
    """Record every transfer of this process from now on."""
    PrefillTransfer.send = probed_send
    DecodeTransfer.publish = probed_publish
    DecodeTransfer.commit = probed_commit


def _records(folder: Path) -> Iterator[list[Any]]:
    """Yield the room, the side and the digests of each recorded transfer."""
    for file in folder.glob("*.pieces"):
        yield from map(json.loads, file.read_text().splitlines())


def rooms_in(folder: Path) -> set[int]:
    """Return the rooms of which something was recorded."""
    return {room for room, _, _ in _records(folder)}


def recorded(folder: Path, room: int) -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """Return each piece's digests on the prefill ranks that had to send it, and on decode's."""
    by_side: dict[str, Any] = {"prefill": defaultdict(set), "decode": defaultdict(set)}
    for recorded_room, side, digests in _records(folder):
        if recorded_room == room:
            for piece, digest in digests.items():
                by_side[side][piece].add(digest)
    return dict(by_side["prefill"]), dict(by_side["decode"])
