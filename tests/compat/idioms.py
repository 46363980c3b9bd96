"""The ways to free pages that the manuals have described, each with a request that fails at every
stage.

    python idioms.py NAME...

prints how often each case has freed its pages. It uses only what the release of an idiom has, so it
runs there too.
"""

import asyncio
import itertools
import json
import sys

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load

LAYOUT = Layout(layers=(0,), pages=64, page_tokens=4, heads=1, head_dim=8, rows=16)
ENDINGS = ("success", "refused", "fails before", "fails after", "released early")
LIMIT_S = 60


def blocking(admit, run, free):
    """Every release: reuse the pages when ``wait_pages_free`` returns."""
    run(transfer := admit())
    transfer.release()
    if transfer.wait_pages_free(LIMIT_S):
        free()


def awaiting(admit, run, free):
    """The same with asyncio."""
    run(transfer := admit())
    transfer.release()
    asyncio.run(asyncio.wait_for(transfer.pages_returned(), LIMIT_S))
    free()


def callback_if_taken(admit, run, free):
    """Up to 0.3.0: the callback returns the pages that were taken, and the engine frees
    the others.
    """
    if not run(transfer := admit(on_pages_free=free)):
        free()
    transfer.release()


def callback_always(admit, run, free):
    """0.4.0: only the callback frees pages."""
    with admit(on_pages_free=free) as transfer:
        run(transfer)


def reusable(admit, run, free):
    """From 0.5.0 on."""
    with admit(on_pages_reusable=free) as transfer:
        run(transfer)


def play(source, target, own, ending):
    """Play one request. Returns whether ``own`` has taken pages."""
    peer, page, is_taken = target if own is source else source, own.pair[0], False
    steps = (
        (target, lambda: target.publish([page])),
        (source, lambda: source.send([page], ending == "success")),
    )
    for transfer, give in () if ending in ("refused", "released early") else steps:
        transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        if transfer is own and ending == "fails before":
            own.abort("the client left")
            own.wait(timeout_s=LIMIT_S)
        give()
        is_taken |= transfer is own and ending != "fails before"
    if ending == "fails after":
        peer.abort("the client left")
    if ending != "released early":
        assert own.wait(timeout_s=LIMIT_S) == (
            KVPoll.Success if ending == "success" else KVPoll.Failed
        )
    peer.release()
    return is_taken


def frees(name):
    """How often an idiom frees the pages, by side and ending."""
    counts = {}

    def one_case(room, side, ending):
        admits = {
            "prefill": lambda **more: prefill.admit(room, attempt=0, **more),
            "decode": lambda **more: decode.admit(room, server.address, attempt=0, **more),
        }
        freed = counts[f"{side}, {ending}"] = []

        def run(own):
            return play(
                *(own if each == side else admit() for each, admit in admits.items()), own, ending
            )

        globals()[name](admits[side], run, lambda *_: freed.append(room))

    with (
        BootstrapServer(load(), load().profile("reference"), port=0) as server,
        PrefillEndpoint(Settings(LAYOUT, bootstrap=server.address)) as prefill,
        DecodeEndpoint(Settings(LAYOUT)) as decode,
    ):
        prefill.wait_registered(LIMIT_S)
        for room, (side, ending) in enumerate(itertools.product(("prefill", "decode"), ENDINGS), 1):
            one_case(0 if ending == "refused" else room, side, ending)
        assert decode.drain(LIMIT_S) and prefill.drain(LIMIT_S)
    return {case: len(freed) for case, freed in counts.items()}


if __name__ == "__main__":
    print(json.dumps({name: frees(name) for name in sys.argv[1:]}))
