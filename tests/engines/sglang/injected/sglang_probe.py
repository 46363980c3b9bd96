"""Imported by SGLang's servers: records the bytes of every buffer at the pages that the scheduler
names.

It reads SGLang's own lists and knows nothing of kvpoll's layout, so a group that kvpoll overlooks
shows as a difference. A piece is one head of one page of one buffer, or for data that is not made
of heads the whole page.

While there is a file ``lose``, prefill leaves out the groups whose names start with its text.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
from collections import defaultdict
from pathlib import Path

import numpy as np
from sglang.srt.runtime_context import get_parallel

from kvpoll.engines.sglang.backend import Receiver, Sender
from kvpoll.harness.servers.server import DELAY
from kvpoll.runtime.hosting.host import Host
from kvpoll.runtime.hosting.writes import Writes
from kvpoll.statemachine.prefill.chunks import Chunks

HEAD_BYTES = 256
"""One head of one token in every tiny model that is not MLA."""

send, publish, tell, parts = (
    Sender.send,
    Receiver.send_metadata,
    Receiver._check_and_commit,
    Chunks.parts,
)
post = Writes.post


def lists_of(args, pages, states):
    """Each list of buffers as (name, addresses, page sizes, pages)."""
    own = len(args.kv_data_ptrs) - args.num_draft_entries
    yield "kv", args.kv_data_ptrs[:own], args.kv_item_lens[:own], pages
    yield "draft", args.kv_data_ptrs[own:], args.kv_item_lens[own:], pages
    for kind, addresses, sizes, numbers in zip(
        args.state_types, args.state_data_ptrs, args.state_item_lens, states or (), strict=True
    ):
        yield kind.value, addresses, sizes, np.ravel(numbers)


def record(transfer, side, pages, states):
    args, parallel, found = transfer.kv_mgr.kv_args, get_parallel(), {}
    is_mla = hasattr(args.kvpoll_pool, "kv_lora_rank")
    for name, addresses, sizes, numbers in lists_of(args, pages, states):
        for entry, (address, size) in enumerate(zip(addresses, sizes, strict=True)):
            # keys and then values, of equally many layers in each stage
            if parallel.pp_size > 1 and name != "draft":
                layers = len(addresses) // (1 if is_mla else 2)
                entry += (entry // layers * (parallel.pp_size - 1) + parallel.pp_rank) * layers
            for place, page in enumerate(numbers[::-1] if size else ()):
                data = np.frombuffer(ctypes.string_at(address + int(page) * size, size), np.uint8)
                rows = (
                    data.reshape(1, -1, HEAD_BYTES)
                    if name == "mamba"
                    else data.reshape(
                        args.page_size, -1, size // args.page_size if is_mla else HEAD_BYTES
                    )
                )
                first = 0 if is_mla else parallel.attn_tp_rank * rows.shape[1]
                for head in range(rows.shape[1]):
                    found[f"{name}/{entry}/{first + head}/{place}"] = hashlib.sha1(
                        rows[:, head].tobytes()
                    ).hexdigest()
    with Path(os.environ[DELAY]).with_name(f"{os.getpid()}.buffers").open("a") as file:
        file.write(json.dumps([transfer.room, side, found]) + "\n")


def probed_send(self, pages, states=None, *rest, **more):
    self.probed = [*getattr(self, "probed", ()), *pages]
    if len(self.probed) == self.prompt_pages and not get_parallel().attn_cp_rank:
        record(self, "prefill", self.probed, states)
    send(self, pages, states, *rest, **more)


def probed_publish(self, pages, row=-1, state_indices=None, *rest, **more):
    self.probed = pages, state_indices
    publish(self, pages, row, state_indices, *rest, **more)


def probed_tell(self):
    record(self, "decode", *self.probed)
    tell(self)


def lose(name):
    """Make prefill leave out the groups whose names start with ``name()``, unless that is empty."""

    def lossy_parts(self, entry, destination, pages):
        if lost := name():
            kept = [each for each in self.rank.config.all_groups if not each.name.startswith(lost)]
            pages = [
                page for page in pages if any(0 <= page - each.first < each.pages for each in kept)
            ]
        return parts(self, entry, destination, pages)

    Chunks.parts = lossy_parts


def post_late(self, writer, own, destination, chunk, first, pages, *rest):
    """While the file ``hold`` names a group, its writes wait, as they may in a network card.
    ``held`` then appears.
    """
    hold, groups = Path(os.environ[DELAY]).with_name("hold"), self.pool.layout.outline
    name = next(
        (each.name for each in groups if pages and 0 <= pages[0] - each.first < each.pages), None
    )
    if hold.exists() and hold.read_text() == name:
        hold.with_name("held").touch()
        self.host.after(0.02, post_late, self, writer, own, destination, chunk, first, pages, *rest)
    else:
        post(self, writer, own, destination, chunk, first, pages, *rest)


def install():
    Writes.post = post_late
    # as with a one-sided transport, decode cannot reject a late write
    Host.refuse = lambda *room: False
    Sender.send, Receiver.send_metadata, Receiver._check_and_commit = (
        probed_send,
        probed_publish,
        probed_tell,
    )
    lost = Path(os.environ[DELAY]).with_name("lose")
    lose(lambda: lost.read_text() if lost.exists() else "")


def pieces_of(folder: Path, room: int) -> dict[str, dict[str, set[str]]]:
    """On each side, the digests of each piece of a request."""
    found = {"prefill": defaultdict(set), "decode": defaultdict(set)}
    for line in (
        line for file in folder.glob("*.buffers") for line in file.read_text().splitlines()
    ):
        number, side, pieces = json.loads(line)
        for piece, digest in pieces.items() if number == room else ():
            found[side][piece].add(digest)
    return found


def compared(folder: Path, room: int) -> dict[str, bool]:
    """For each list that decode has published pages of and prefill has too: did every
    piece arrive?
    """
    found = pieces_of(folder, room)
    buffers, verdicts = {tuple(piece.split("/")[:2]) for piece in found["prefill"]}, {}
    for piece, digests in found["decode"].items():
        if (buffer := tuple(piece.split("/")[:2])) in buffers:
            verdicts[buffer[0]] = (
                verdicts.get(buffer[0], True) and digests == found["prefill"][piece]
            )
    return verdicts


if DELAY in os.environ:
    install()
