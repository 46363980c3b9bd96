"""One endpoint of whichever kvpoll is on the path, for ``test_mixed_pair``. It uses only what
64d13b9 has.

``python mixed_rank.py prefill|decode ADDRESS TRANSPORT LOSS`` serves requests with one room, and
prints results.
LOSS is "none", the name of a message of which the first to arrive is lost, or "until NAME" to lose
all before it too.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import sys
import time
from typing import Any

# The first releases import these names, which a Python built against an old C library lacks.
if not hasattr(os, "memfd_create"):
    os.memfd_create = lambda name, flags: ctypes.CDLL(None).memfd_create(name.encode(), flags)
    os.MFD_CLOEXEC, os.MFD_ALLOW_SEALING = 1, 2
    fcntl.F_ADD_SEALS, fcntl.F_GET_SEALS = 1033, 1034
    fcntl.F_SEAL_SEAL, fcntl.F_SEAL_SHRINK, fcntl.F_SEAL_GROW = 1, 2, 4

import kvpoll
from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.control import plane

LAYOUT = Layout((0, 1), pages=8, page_tokens=4, heads=2, head_dim=16, rows=4, weights="test")
NUMBERS = {
    "heartbeat_interval_s": 0.5,
    "heartbeat_max_failure": 20,
    "topology_retry_s": 0.1,
    "topology_attempts": 400,
}
LIMIT_S = 30.0
ROOM, PAGES, ABORTED = 7, [1, 2], 1


def lose(loss: str) -> list[str]:
    """Drop incoming frames before their serials are read. Returns the list that collects their
    messages.
    """
    lost: list[str] = []
    name = loss.removeprefix("until ")

    def decode(frame: Any) -> Any:
        envelope, messages = wire.decode(frame)
        # A NumberedMetadata counts as Metadata, and a StatusWithReceipt as Status.
        names = [kind.__name__ for each in messages for kind in type(each).__mro__]
        if name not in lost and (name in names or name != loss):
            lost.extend(names)
            raise wire.MalformedMessage("malformed", "lost on the way")
        return envelope, messages

    plane.decode = decode
    return lost


def digest_as(parameter: str) -> dict[str, bytes]:
    """The prompt's digest as an argument, unless the release has no room for one."""
    return {parameter: b"prompt"} if hasattr(Layout, "with_payload_room") else {}


def serve(endpoint: Any, address: str, number: int) -> dict[str, Any]:
    """One request. Prefill aborts the one with the number ABORTED."""
    planes = [endpoint.pool.get(*each, page) for each in LAYOUT.planes for page in PAGES]
    is_prefill = isinstance(endpoint, PrefillEndpoint)
    transfer = endpoint.admit(ROOM) if is_prefill else endpoint.admit(ROOM, address)
    transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
    began_s = time.monotonic()
    if not is_prefill:
        transfer.publish(PAGES, **digest_as("expect"))
    elif number == ABORTED:
        transfer.abort("prefill_abort")
    else:
        for each in planes:
            each[:] = number + 1
        transfer.send(PAGES, last=True, first_token=number, **digest_as("payload"))
    poll = transfer.wait(timeout_s=LIMIT_S)
    found = {"poll": poll.name, "failure": transfer.failure, "seconds": time.monotonic() - began_s}
    if poll == KVPoll.Success and not is_prefill:
        found |= {
            "token": transfer.aux().first_token,
            "is_whole": all((each == number + 1).all() for each in planes),
        }
    found["is_untouched"] = not any(each.any() for each in planes)
    transfer.release()
    wait = getattr(transfer, "wait_pages_reusable", None) or transfer.wait_pages_free
    return found | {"is_free": wait(LIMIT_S)}


def main(role: str, address: str, transport: str, loss: str) -> None:
    """Serve one request for each line of standard input."""
    lost = lose(loss)
    given = {"transport": transport, "numbers": NUMBERS} | (
        {"bootstrap": address} if role == "prefill" else {}
    )
    with (PrefillEndpoint if role == "prefill" else DecodeEndpoint)(
        Settings(LAYOUT, **given)
    ) as endpoint:
        if role == "prefill":
            endpoint.wait_registered(LIMIT_S)
        print(json.dumps(kvpoll.__file__), flush=True)
        for number, _ in enumerate(sys.stdin):
            found = serve(endpoint, address, number)
            print(
                json.dumps(found | {"lost": lost, "defects": endpoint.health()["defects"]}),
                flush=True,
            )


if __name__ == "__main__":
    main(*sys.argv[1:])
