"""The protocols by which UCX may move kvpoll's bytes (docs/decisions/0017-fences.md).

UCX picks a protocol for each transfer, by its size and by the links, and NIXL does not report
which. The fence holds only for some. With ``get/rndv``, for example, a "read" asks the peer to
write, which it may do long after the reader's agent is gone. So each agent gets an allow-list, and
a protocol that a later UCX adds is never used.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

PLACEHOLDER: Final = "reconfig"
"""It moves no bytes. It holds a transfer until the connection is up, or fails it."""

READS: Final = ("get/bcopy", "get/zcopy")
"""The reader's own NIC or GPU fetches the bytes, and the peer's process takes no part."""

WRITES: Final = ("put/offload/", "put/am/bcopy", "put/sgl/")
"""The writer's NIC places the bytes, or the owner's agent does before it takes the next message.

With ``put/rndv``, the owner would queue copies on its GPU, which outlast its agent.
"""

NO_EMULATION: Final = "PROTO_EMULATION_ENABLE=n"
"""With it, UCX 1.21 and later explain a read that has no protocol."""


def for_reads() -> str:
    """Return the settings of an agent that reads, in the form of NIXL's ``engine_config``."""
    # NIXL would drop the plain name if UCX_PROTOS is set. UCX matches this pattern to it.
    allow_list = f"PROTO[S]={pattern((PLACEHOLDER, *READS))}"
    # UCX's older code knows no allow-list, and a configuration file could select it.
    return f"PROTO_ENABLE=y,{allow_list},{NO_EMULATION}"


def for_writes() -> str:
    """Return the setting of an agent that writes. A value of the user's replaces it."""
    return f"PROTOS={pattern((PLACEHOLDER, *WRITES))}"


def pattern(names: Sequence[str]) -> str:
    """Return one glob for the protocols that begin like these, letter by letter.

    UCX would take a list, but NIXL ends a setting at the first comma.
    """
    columns = zip(*names, strict=False)
    return "".join(f"[{''.join(sorted(set(letters)))}]" for letters in columns) + "*"
