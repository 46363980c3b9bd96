"""The options with which both engines run kvpoll's own adapters under the fuzzer."""

from __future__ import annotations

import functools
import tempfile
from collections.abc import Collection
from typing import Any, Final

from kvpoll.fuzzing.given import merged

TRANSPORTS: Final = ("nixl", "mooncake", "tcp")
"""The first is the default."""

READING_TRANSPORTS: Final = ("nixl", "mooncake")


def kvpoll_paths(given: dict[str, Any]) -> tuple[str, ...]:
    """Return the choices of transport and direction that the user's options leave open."""
    transport_options = given.get("options", {})
    may_read = isinstance(transport_options, dict) and {"reads", "fence"}.isdisjoint(
        transport_options
    )
    if "transport" in given:
        return ("reads",) if may_read and given["transport"] in READING_TRANSPORTS else ()
    others = TRANSPORTS[1:]
    return (*others, "reads", "mooncake+reads") if may_read else others


def kvpoll_options(options: Collection[str], given: dict[str, Any]) -> dict[str, Any]:
    """Return an adapter's options, from those of a case and the user's."""
    transport = next((name for name in TRANSPORTS if name in options), TRANSPORTS[0])
    reads = {"options": {"reads": True}} if "reads" in options else {}
    # Each virtual process counts as a host of its own, so their default secrets would differ.
    secrets = dict.fromkeys(("secret_file", "token_file"), _secret_file())
    return merged({"transport": transport, "model": "tags"}, reads, given, secrets)


@functools.cache
def _secret_file() -> str:
    with tempfile.NamedTemporaryFile("w", delete=False) as file:
        file.write("only-for-virtual-processes-" * 2)
    return file.name
