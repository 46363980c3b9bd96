"""A cache with a sliding window and a draft model that only decode has, as the manual describes it."""

from dataclasses import replace

import numpy as np

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings

window = Layout((1,), pages=3, page_tokens=2, heads=2, head_dim=8, dtype="uint8", name="window")
draft = Layout((9,), pages=8, page_tokens=4, heads=1, head_dim=8, dtype="uint8", name="draft", optional=True)
ours = Layout((0,), pages=8, page_tokens=4, heads=2, head_dim=8, dtype="uint8", name="full", rows=2, weights="a label", more=(window,))
theirs = replace(ours, more=(draft, window))
with (
    BootstrapServer(port=0) as server,
    PrefillEndpoint(Settings(ours, bootstrap=server.address)) as prefill,
    DecodeEndpoint(Settings(theirs, skip_checks=["prompt"])) as decode,
):
    prefill.wait_registered(30)
    prefill.pool.put(*window.planes[0], 2, np.full(window.page_bytes, 7, np.uint8))
    source, target = prefill.admit(1), decode.admit(1, server.address)
    target.wait(KVPoll.WaitingForInput, timeout_s=30)
    target.publish(theirs.pages_of("full", [4, 5]) + theirs.pages_of("draft", [4, 5]) + theirs.pages_of("window", [0]))
    source.wait(KVPoll.WaitingForInput, timeout_s=30)
    assert source.wanted_by_group == {"full": 2, "window": 1}
    source.send(ours.pages_of("full", [0, 1]) + ours.pages_of("window", [2]), last=True)
    assert target.wait(timeout_s=30) == KVPoll.Success
    assert (decode.pool.get(*window.planes[0], 0) == 7).all()
