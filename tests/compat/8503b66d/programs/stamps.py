"""A transfer whose stamp describes the weights that have computed it."""

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings
from kvpoll.runtime.pools.aux_row import Stamp
from kvpoll.spec.protocol import load

layout = Layout(
    layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, row_bytes=256, stamped=("weights",)
)
with (
    BootstrapServer(load(), load().profile("reference"), port=0) as server,
    PrefillEndpoint(Settings(layout, bootstrap=server.address)) as prefill,
    DecodeEndpoint(Settings(layout, skip_checks=("layers",))) as decode,
):
    source, target = prefill.admit(1), decode.admit(1, server.address)
    target.wait(KVPoll.WaitingForInput, timeout_s=60)
    target.publish([2])
    source.wait(KVPoll.WaitingForInput, timeout_s=60)
    source.send([1], last=True, stamp=Stamp(b"step 7"))
    assert target.wait(timeout_s=60) == KVPoll.Success, target.failure
    assert target.stamp() == b"step 7" and decode.health()["obstacles"] == []
