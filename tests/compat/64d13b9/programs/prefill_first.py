"""An engine that dispatches to prefill first, as docs/embedding.md describes it."""

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
from kvpoll.spec.protocol import load
from kvpoll.statemachine.agreement import free_in_group

layout = Layout(layers=(0,), pages=8, page_tokens=4, heads=2, head_dim=8, rows=2, traits=(("RoPE", "default"),))
numbers = {"request_timeout_s": 3600, "heartbeat_retry_s": 0.2}
with (
    BootstrapServer(load(), load().profile("reference"), port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address, numbers=numbers, transport="tcp")) as prefill,
    DecodeEndpoint(Settings(layout, numbers=numbers, transport="tcp")) as decode,
):
    prefill.wait_registered(30)
    room = 2**64 - 1
    source = prefill.admit(room, computing=True, prefill_dp=0)
    source.computed()
    target = decode.admit(room, server.address, prefill_dp=0)
    assert target.wait(KVPoll.WaitingForInput, timeout_s=30) == KVPoll.WaitingForInput
    target.publish([5])
    assert source.wait(KVPoll.WaitingForInput, timeout_s=30) == KVPoll.WaitingForInput
    source.send([2], last=True)
    assert target.wait(timeout_s=30) == KVPoll.Success
    target.commit()
    target.release()
    assert target.wait_pages_free(30) and free_in_group(decode.profile, [target.pages_free])
    assert decode.health()["waiting_for"] == []
