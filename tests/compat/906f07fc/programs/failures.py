"""An engine that acts on the failure causes and exceptions that docs/api/runtime.md lists."""

from dataclasses import replace

from kvpoll.runtime import BadInput, BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings, TransferError

layout = Layout(layers=(0,), pages=8, page_tokens=4, heads=2, head_dim=8, rows=4, weights="a label")


def cause(transfer):
    assert transfer.wait(timeout_s=60) == KVPoll.Failed
    return transfer.failure.partition(":")[0]


def published(decode, room, pages):
    transfer = decode.admit(room, server.address)
    transfer.wait(KVPoll.WaitingForInput, timeout_s=60)
    transfer.publish(pages)
    return transfer


def raises(kind, function, *arguments):
    try:
        function(*arguments)
    except kind:
        return True
    return False


assert raises(BadInput, PrefillEndpoint, Settings(layout))
with (
    BootstrapServer(port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
    DecodeEndpoint(Settings(layout, skip_checks=["prompt"])) as decode,
):
    prefill.wait_registered(timeout_s=60)
    assert cause(prefill.admit(-1)) == "bad_room"
    assert cause(decode.admit(1, "no address")) == "bad_address"

    source, target = prefill.admit(2), published(decode, 2, [0, 1])
    assert raises(TransferError, target.commit)
    assert cause(decode.admit(2, server.address)) == "room_in_use"
    assert cause(published(decode, 3, [1])) == "page_in_use"
    source.wait(KVPoll.WaitingForInput, timeout_s=60)
    source.send([0], last=True)
    assert cause(source) == cause(target) == "page_count_mismatch"

    source, target = prefill.admit(4), published(decode, 4, [4])
    source.wait(KVPoll.WaitingForInput, timeout_s=60)
    target.abort("my_reason")
    assert cause(source) == cause(target) == "my_reason"

    with DecodeEndpoint(Settings(replace(layout, heads=4), skip_checks=["prompt"])) as other:
        source = prefill.admit(5)
        assert cause(published(other, 5, [0])) == cause(source) == "layout_mismatch"
    with DecodeEndpoint(Settings(replace(layout, page_tokens=8), skip_checks=["prompt"])) as other:
        assert cause(other.admit(6, server.address)) == "topology_mismatch"

    decode.drain(timeout_s=0)
    assert cause(decode.admit(7, server.address)) == "endpoint_draining"
assert cause(prefill.admit(8)) == "endpoint_closed"
