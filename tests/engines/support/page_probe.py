"""Records what every rank sends and receives, head by head, so that any two deployments can be
compared by bytes.

Servers import this. A piece is one head of one plane of one page, and pages count from the end of
the prompt.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np
from kvpoll.staging.servers.server import DELAY  # The last release has only this path.

from kvpoll.runtime.api.decode_transfer import DecodeTransfer
from kvpoll.runtime.api.prefill_transfer import PrefillTransfer
from kvpoll.runtime.pools.page_list import page_list

send, publish, commit = PrefillTransfer.send, DecodeTransfer.publish, DecodeTransfer.commit


def heads(group: Any, page: Any) -> list[tuple[Any, Any]]:
    """The pieces of a page, by names that do not depend on the TP size. A segment has a piece for
    each of four ranks.
    """
    if not group.segments:
        data = page.reshape(*group.page_shape[:2], -1)
        return [*enumerate(data if group.order == "HND" else data.swapaxes(0, 1), group.first_head)]
    count, segments = 4 // group.tp_size, np.split(page, np.cumsum(group.segments))[:-1]
    return [
        (f"{at}.{quarter}", each)
        for at, segment in enumerate(segments)
        for quarter, each in enumerate(np.split(segment, count), group.tp_rank * count)
    ]


def record(transfer: Any, side: str) -> None:
    """Write the digests of a transfer's pages beside the server's log."""
    settings, pieces = transfer.endpoint.settings, {}
    for first, group in settings.pool.layout.groups:
        pages = [page - first for page in transfer.probed if first <= page < first + group.pages]
        for place, page in enumerate(reversed(pages)):
            for layer, part in (
                each
                for each in group.planes
                if each.layer not in getattr(transfer, "absent_layers", ())
            ):
                for head, each in heads(group, np.array(settings.pool.get(layer, part, page))):
                    pieces[f"{layer}/{part}/{head}/{place}"] = hashlib.sha1(
                        each.tobytes()
                    ).hexdigest()
    with Path(os.environ[DELAY]).with_name(f"{os.getpid()}.pieces").open("a") as file:
        file.write(json.dumps([transfer.pair[0], side, pieces]) + "\n")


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
    PrefillTransfer.send = probed_send
    DecodeTransfer.publish, DecodeTransfer.commit = probed_publish, probed_commit


def rooms_in(folder: Path) -> set[int]:
    """The rooms of which something was recorded."""
    return {
        json.loads(line)[0]
        for file in folder.glob("*.pieces")
        for line in file.read_text().splitlines()
    }


def recorded(folder: Path, room: int) -> tuple[dict[str, set[str]], dict[str, set[str]]]:
    """The digests of each piece on the ranks of prefill that had to send it, and on the ranks of
    decode.
    """
    found: dict[str, Any] = {"prefill": defaultdict(set), "decode": defaultdict(set)}
    for line in (
        line for file in folder.glob("*.pieces") for line in file.read_text().splitlines()
    ):
        number, side, pieces = json.loads(line)
        for piece, digest in pieces.items() if number == room else ():
            found[side][piece].add(digest)
    return dict(found["prefill"]), dict(found["decode"])
