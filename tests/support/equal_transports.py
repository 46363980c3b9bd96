"""Checks that both connectors of a benchmark move their KV over TCP."""

import asyncio
import json
from pathlib import Path

from kvpoll.harness.servers.server import prompt

TOKENS = 1024
ELEMENT_BYTES = 2
"""The smallest element size of a benchmark's KV cache."""


def require_tcp(pair):
    """Raise RuntimeError unless a prompt's KV passes the loopback device of an idle namespace."""
    config = json.loads((pair.model / "config.json").read_text())
    heads = config["num_hidden_layers"] * config["num_key_value_heads"]
    kv_bytes = TOKENS * 2 * heads * config["head_dim"] * ELEMENT_BYTES
    before = loopback_bytes()
    asyncio.run(pair.answer(prompt(TOKENS, "over tcp"), 1))
    moved = loopback_bytes() - before
    if moved < kv_bytes:
        raise RuntimeError(
            f"the comparison is not fair: {pair.folder.name} sent {moved:,} bytes over TCP for at "
            f"least {kv_bytes:,} bytes of KV; for NIXL, set UCX_TLS=self,tcp and UCX_NET_DEVICES=lo"
        )


def loopback_bytes():
    """Return how many bytes the loopback device has received."""
    _, _, counters = Path("/proc/net/dev").read_text().partition(" lo:")
    return int(counters.split()[0])
