"""What dead peers and aborted requests have held comes back, on every transport: quota, files,
threads and memory.
"""

from functools import partial

import pytest
from support.fleet import MIDWAY, ONE_HOST, TRANSPORTS, Fleet
from support.host_soak import settled, until
from support.markers import in_ci

pytestmark = pytest.mark.engines

SHORT_MEMORY = {
    "announced_timeout_s": 10, "tombstone_timeout_s": 5, "decode_tombstone_timeout_s": 2, "admission_timeout_s": 15,
    "bootstrap_timeout_s": 20,
}  # fmt: skip
"""Prefill keeps a room that was only announced for the first two together, in case its request
still comes. Decode keeps a room, and watches its peer, for the last one if its abort is not
acknowledged.
"""

SLACK = {"heap_kib": 2048, "objects": 2}
"""The heap has logs and bounded tables, and Mooncake never frees about 400 KiB of a batch that it
has broken off. The pool of one peer has 32 MiB. The records of the last peer's connections stay
until the next peer leaves.
"""

LIBFABRIC_SLACK = SLACK | {"heap_kib": 128 << 10}
"""The heap of a live agent grows under load, by up to 85 MiB here, and then stays level."""


def depart(fleet, prefill, decode, leaving, how):
    """A pair serves and aborts requests. Then one of the two dies, with requests in every state
    unless it is idle.
    """
    staying = decode if leaving is prefill else prefill
    fleet.serve(prefill, decode, 2, 1100)  # long enough for the second connection of tcp
    aborted = fleet.admit(prefill, decode, 20, 50)
    until(lambda: fleet.outcomes(decode, aborted), "the first of them")
    prefill.call("abort", aborted[::2])
    decode.call("abort", aborted[1::2])
    fleet.finish(decode, aborted)
    settled(prefill, decode)
    rooms = []
    if how != "idle":
        decode.call(
            "admit", dict.fromkeys(rooms := [next(fleet.rooms) for _ in range(10)], 1)
        )  # prefill never gets them
        until(lambda: prefill.call("usage")["quota"] >= 10, "their announcement")
        if fleet.transport != "shm":
            fleet.cut_data_path(decode, MIDWAY)
        rooms += (written := fleet.admit(prefill, decode, 4, 400))
        is_under_way = (
            partial(decode.call, "written") if fleet.transport == "shm" else decode.has_dropped
        )
        until(lambda: fleet.outcomes(decode, written) or is_under_way(), "the middle of a write")
    if how == "vanished":
        leaving.cut()
    leaving.kill()
    if rooms and fleet.transport != "shm":
        fleet.repair(decode)
    staying.call("abort", rooms)


@pytest.mark.parametrize("transport", in_ci(TRANSPORTS, "shm"))
def test_all_that_peers_and_aborted_requests_held_comes_back(transport):
    """A host that has vanished closes no connection."""
    slack = LIBFABRIC_SLACK if transport == "libfabric" else SLACK
    with Fleet(transport, SHORT_MEMORY, STALL_S=8, LOST_AFTER_S=4.0) as fleet:
        prefill = fleet.add("prefill")
        decode = fleet.add("decode", prefill)

        def replace_peers(ways):
            for how in ways:
                depart(fleet, prefill, new := fleet.add("decode", prefill), new, how)
                depart(fleet, new := fleet.add("prefill"), decode, new, how)
            settled(prefill, decode)

        def usage():
            return {
                (side, name): n
                for side in ("prefill", "decode")
                for name, n in sides[side].call("usage").items()
            }

        def excess():
            return {
                key: n - before[key]
                for key, n in usage().items()
                if n > before[key] + slack.get(key[1], 0)
            }

        sides = {"prefill": prefill, "decode": decode}
        fleet.serve(prefill, decode, 2, 1100)
        settled(prefill, decode)
        before = usage()
        replace_peers(
            ["killed", "killed" if transport in ONE_HOST else "vanished", "killed", "idle"]
        )
        if transport == "nixl":
            # A live agent keeps the heap of its busiest moment, and an idle peer's end does not
            # replace it. So prefill's heap is compared after one more peer, whose end does.
            until(lambda: excess().keys() <= {("prefill", "heap_kib")}, excess, limit_s=90)
            replace_peers(["vanished"])
        until(lambda: not excess(), excess, limit_s=90)
        fleet.serve(prefill, decode)
        assert prefill.call("health")["ok"] and decode.call("health")["ok"]
