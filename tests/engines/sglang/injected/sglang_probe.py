"""Records, in SGLang's servers, the bytes of every buffer at the pages that the scheduler names.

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

send = Sender.send
publish = Receiver.send_metadata
commit = Receiver._check_and_commit
parts = Chunks.parts
post = Writes.post


def lists_of(args, pages, states):
    """Yield each of SGLang's lists of buffers as (name, addresses, page sizes, pages)."""
    target_count = len(args.kv_data_ptrs) - args.num_draft_entries
    yield "kv", args.kv_data_ptrs[:target_count], args.kv_item_lens[:target_count], pages
    yield "draft", args.kv_data_ptrs[target_count:], args.kv_item_lens[target_count:], pages
    for kind, addresses, sizes, state_pages in zip(
        args.state_types, args.state_data_ptrs, args.state_item_lens, states or (), strict=True
    ):
        yield kind.value, addresses, sizes, np.ravel(state_pages)


def record(transfer, side, pages, states):
    """Write the digest of each piece of a transfer beside the server's log."""
    args = transfer.kv_mgr.kv_args
    parallel = get_parallel()
    is_mla = hasattr(args.kvpoll_pool, "kv_lora_rank")
    digests = {}
    for name, addresses, sizes, list_pages in lists_of(args, pages, states):
        for entry, (address, size) in enumerate(zip(addresses, sizes, strict=True)):
            if not size:
                continue
            if parallel.pp_size > 1 and name != "draft":
                entry = _entry_in_whole_model(entry, len(addresses), is_mla, parallel)
            for place, page in enumerate(list_pages[::-1]):
                data = np.frombuffer(ctypes.string_at(address + int(page) * size, size), np.uint8)
                if name == "mamba":
                    rows = data.reshape(1, -1, HEAD_BYTES)
                else:
                    head_bytes = size // args.page_size if is_mla else HEAD_BYTES
                    rows = data.reshape(args.page_size, -1, head_bytes)
                _, head_count, _ = rows.shape
                first_head = 0 if is_mla else parallel.attn_tp_rank * head_count
                for head in range(head_count):
                    piece = f"{name}/{entry}/{first_head + head}/{place}"
                    digests[piece] = hashlib.sha1(rows[:, head].tobytes()).hexdigest()
    with Path(os.environ[DELAY]).with_name(f"{os.getpid()}.buffers").open("a") as file:
        file.write(json.dumps([transfer.room, side, digests]) + "\n")


def _entry_in_whole_model(entry, entry_count, is_mla, parallel):
    """Return the index that a pipeline stage's buffer would have in a server with one stage.

    A list has all keys and then all values, and each stage has equally many layers.
    """
    stage_layers = entry_count if is_mla else entry_count // 2
    half, layer = divmod(entry, stage_layers)
    return (half * parallel.pp_size + parallel.pp_rank) * stage_layers + layer


def probed_send(self, pages, states=None, *rest, **more):
    self.probed = [*getattr(self, "probed", ()), *pages]
    if len(self.probed) == self.prompt_pages and not get_parallel().attn_cp_rank:
        record(self, "prefill", self.probed, states)
    send(self, pages, states, *rest, **more)


def probed_publish(self, pages, row=-1, state_indices=None, *rest, **more):
    self.probed = pages, state_indices
    publish(self, pages, row, state_indices, *rest, **more)


def probed_commit(self):
    record(self, "decode", *self.probed)
    commit(self)


def _contains(group, page):
    return 0 <= page - group.first < group.pages


def lose(name):
    """Make prefill leave out the groups whose names start with ``name()``, unless that is empty."""

    def lossy_parts(self, entry, destination, pages):
        lost = name()
        if lost:
            kept = [
                group for group in self.rank.config.all_groups if not group.name.startswith(lost)
            ]
            pages = [page for page in pages if any(_contains(group, page) for group in kept)]
        return parts(self, entry, destination, pages)

    Chunks.parts = lossy_parts


def post_late(self, writer, own, destination, chunk, first, pages, *rest):
    """Post a write, unless the file ``hold`` names its group. Then create ``held``, and retry.

    A write can wait like this in a network card.
    """
    hold = Path(os.environ[DELAY]).with_name("hold")
    groups = self.pool.layout.outline
    name = None
    if pages:
        name = next((group.name for group in groups if _contains(group, pages[0])), None)
    if hold.exists() and hold.read_text() == name:
        hold.with_name("held").touch()
        self.host.after(0.02, post_late, self, writer, own, destination, chunk, first, pages, *rest)
    else:
        post(self, writer, own, destination, chunk, first, pages, *rest)


def install():
    """Record every transfer of this process, and obey the files ``hold`` and ``lose``."""
    Writes.post = post_late
    # as with a one-sided transport, decode cannot reject a late write
    Host.refuse = lambda *room: False
    Sender.send = probed_send
    Receiver.send_metadata = probed_publish
    Receiver._check_and_commit = probed_commit
    lost = Path(os.environ[DELAY]).with_name("lose")
    lose(lambda: lost.read_text() if lost.exists() else "")


def pieces_of(folder: Path, room: int) -> dict[str, dict[str, set[str]]]:
    """Return the digests of each piece of a request, by side."""
    by_side = {"prefill": defaultdict(set), "decode": defaultdict(set)}
    for file in folder.glob("*.buffers"):
        for line in file.read_text().splitlines():
            recorded_room, side, digests = json.loads(line)
            if recorded_room != room:
                continue
            for piece, digest in digests.items():
                by_side[side][piece].add(digest)
    return by_side


def compared(folder: Path, room: int) -> dict[str, bool]:
    """Return whether every piece has arrived, for each list that both sides have recorded."""
    pieces = pieces_of(folder, room)
    prefill_buffers = {_buffer_of(piece) for piece in pieces["prefill"]}
    has_arrived = {}
    for piece, digests in pieces["decode"].items():
        name, entry = _buffer_of(piece)
        if (name, entry) in prefill_buffers:
            is_equal = digests == pieces["prefill"].get(piece, set())
            has_arrived[name] = has_arrived.get(name, True) and is_equal
    return has_arrived


def _buffer_of(piece):
    name, entry, *_ = piece.split("/")
    return name, entry


if DELAY in os.environ:
    install()
