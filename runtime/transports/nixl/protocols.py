"""The protocols by which UCX may read or write a peer's memory (docs/decisions/0017-fences.md).

UCX picks a protocol for each transfer, by its size and by the links, and NIXL does not report
which. The fence holds only for some. With ``get/rndv``, for example, a "read" asks the peer to
write, which it may do long after the reader's agent is gone. So a reading agent gets an allow-list,
and never uses a protocol that a later UCX adds.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Final

PLACEHOLDER: Final = "reconfig"
"""It moves no bytes. It holds a transfer until the connection is up, or fails it."""

READS: Final = ("get/bcopy", "get/zcopy")
"""The reader's own NIC or GPU fetches the bytes, and the peer's process takes no part."""

NO_EMULATION: Final = "PROTO_EMULATION_ENABLE=n"
"""With it, UCX 1.21 and later explain a read that has no protocol."""

FOR_WRITES: Final = "PROTOS=^put/rndv"
"""The setting of all other agents. ``put/rndv`` leaves requests open on decode, whose UCX crashes
over them when the fence destroys the agent.
"""

LISTS_VARIABLE: Final = "NIXL_PLUGIN_UCX_SGL_ENABLE"
"""After 1.6, NIXL hands UCX 1.24 a transfer as one scatter-gather list, unless this is false. It
reads the variable when it starts an agent's backend, and has no parameter for it.
"""


def switch_lists_off() -> None:
    """Keep the agents that this process starts from now on from using scatter-gather lists.

    UCX reads such a list by ``get/sgl/*``, with which the fence has not been tested. Those are not
    on the allow-list, so every read would fail. The variable is not restored, since removing one
    can crash a thread of UCX that reads the environment.
    """
    os.environ[LISTS_VARIABLE] = "0"


def for_reads() -> str:
    """Return the settings of an agent that reads, in the form of NIXL's ``engine_config``."""
    # NIXL would drop the plain name if UCX_PROTOS is set. UCX matches this pattern to it.
    allow_list = f"PROTO[S]={pattern((PLACEHOLDER, *READS))}"
    # UCX's older code knows no allow-list, and a configuration file could select it.
    return f"PROTO_ENABLE=y,{allow_list},{NO_EMULATION}"


def pattern(names: Sequence[str]) -> str:
    """Return one glob for the protocols that begin like these, letter by letter.

    UCX would take a list, but NIXL ends a setting at the first comma.
    """
    columns = zip(*names, strict=False)
    return "".join(f"[{''.join(sorted(set(letters)))}]" for letters in columns) + "*"
