"""Each documented way to free pages does so once, also if the request fails at any stage."""

import itertools

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings

LAYOUT = Layout(layers=(0,), pages=64, page_tokens=4, heads=1, head_dim=8, rows=16, weights="a label")
ENDINGS = ("success", "refused", "fails before", "fails after", "released early")
LIMIT_S = 60


def by_waiting(admit, run, free):
    with admit() as transfer:
        run(transfer)
    if transfer.wait_pages_reusable(LIMIT_S):
        free()


def by_callback(admit, run, free):
    with admit(on_pages_reusable=free) as transfer:
        run(transfer)


def play(source, target, own, ending):
    peer, page = target if own is source else source, own.pair[0]
    steps = (
        (target, lambda: target.publish([page])),
        (source, lambda: source.send([page], last=ending == "success")),
    )
    for transfer, give in () if ending in ("refused", "released early") else steps:
        transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        if transfer is own and ending == "fails before":
            own.abort("the client left")
            own.wait(timeout_s=LIMIT_S)
        give()
    if ending == "fails after":
        peer.abort("the client left")
    if ending != "released early":
        expected = KVPoll.Success if ending == "success" else KVPoll.Failed
        assert own.wait(timeout_s=LIMIT_S) == expected
    peer.release()


def one_case(room, way, side, ending):
    admits = {
        "prefill": lambda **more: prefill.admit(room, attempt=0, **more),
        "decode": lambda **more: decode.admit(room, server.address, attempt=0, **more),
    }

    def run(own):
        play(*(own if each == side else admit() for each, admit in admits.items()), own, ending)

    way(admits[side], run, lambda *_: freed[way, side, ending].append(room))


freed = {case: [] for case in itertools.product((by_waiting, by_callback), ("prefill", "decode"), ENDINGS)}
with (
    BootstrapServer(port=0) as server,
    PrefillEndpoint(Settings(LAYOUT, bootstrap=server.address)) as prefill,
    DecodeEndpoint(Settings(LAYOUT, skip_checks=["prompt"])) as decode,
):
    prefill.wait_registered(LIMIT_S)
    for room, (way, side, ending) in enumerate(freed, 1):
        one_case(0 if ending == "refused" else room, way, side, ending)
    assert decode.drain(LIMIT_S) and prefill.drain(LIMIT_S)
assert {len(rooms) for rooms in freed.values()} == {1}, freed
