"""Moves the KV of one request between two endpoints. An engine has one for each rank."""

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
    Transfer,
)

weights = "a digest of the checkpoint"  # Decode refuses a prefill with any other weights.
layout = Layout((0, 1), pages=64, page_tokens=16, heads=4, head_dim=16, rows=8, weights=weights)
digest = b"a hash of the prompt"  # Decode refuses the KV of any other prompt.


def wait_for(transfer: Transfer, state: KVPoll) -> None:
    if transfer.wait(state, timeout_s=10) != state:
        raise RuntimeError(transfer.describe())


with (
    BootstrapServer(port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
    DecodeEndpoint(Settings(layout)) as decode,
):
    prefill.wait_registered(timeout_s=10)
    with prefill.admit(room=7) as source, decode.admit(room=7, bootstrap=server.address) as target:
        wait_for(target, KVPoll.WaitingForInput)
        target.publish(pages=[7, 8, 9], expect=digest)
        wait_for(source, KVPoll.WaitingForInput)
        source.send(pages=[3, 4, 5], last=True, first_token=42, payload=digest)
        wait_for(source, KVPoll.Success)
        wait_for(target, KVPoll.Success)
        row = target.aux()
        assert row is not None
        print("The KV has arrived, with first token", row.first_token)
    # An engine may free the pages only after this.
    assert source.wait_pages_reusable(timeout_s=10)
    assert target.wait_pages_reusable(timeout_s=10)
