from kvpoll.runtime import DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings

layout = Layout(layers=(0, 1), pages=64, page_tokens=16, heads=4, head_dim=16, rows=8)
prefill = PrefillEndpoint(Settings(layout, bootstrap="127.0.0.1:8998"))  # `kvpoll serve` listens there
decode = DecodeEndpoint(Settings(layout, name="decode0"))

source = prefill.admit(room=4711)
target = decode.admit(room=4711, bootstrap="127.0.0.1:8998")
target.wait(KVPoll.WaitingForInput, timeout_s=5)
target.publish(pages=[7, 8, 9], row=0)
source.wait(KVPoll.WaitingForInput, timeout_s=5)
source.send(pages=[3, 4, 5], last=True)
assert target.wait(timeout_s=5) == KVPoll.Success  # the bytes are there
