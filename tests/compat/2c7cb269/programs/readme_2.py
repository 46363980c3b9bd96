from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings

bootstrap = "127.0.0.1:8998"
layout = Layout(layers=(0, 1), pages=64, page_tokens=16, heads=4, head_dim=16, rows=8)
with PrefillEndpoint(Settings(layout, bootstrap=bootstrap)) as prefill, DecodeEndpoint(Settings(layout)) as decode:
    source, target = prefill.admit(room=4711), decode.admit(room=4711, bootstrap=bootstrap)
    target.wait(KVPoll.WaitingForInput, timeout_s=30)
    target.publish(pages=[7, 8, 9])
    source.wait(KVPoll.WaitingForInput, timeout_s=30)
    source.send(pages=[3, 4, 5], last=True)
    assert target.wait(timeout_s=30) == KVPoll.Success
