"""A user's transport with exactly the methods of the released interface. It delegates to tcp, and moves one page."""

import numpy as np

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, Layout, PrefillEndpoint, Settings, transports


class MyTransport:
    name = "mine"

    def __init__(self, node, epoch, wake, on_death):
        self._tcp = transports.make("tcp", node, epoch, wake, on_death)
        self.caps = self._tcp.caps

    def register(self, regions):
        return self._tcp.register(regions)

    def connect(self, descriptor, node, epoch):
        return self._tcp.connect(descriptor, node, epoch)

    def let_go(self, node):
        self._tcp.let_go(node)

    def post(self, peer, copies, tag):
        return self._tcp.post(peer, copies, tag)

    def poll(self, handle):
        return self._tcp.poll(handle)

    def abort(self, handle):
        self._tcp.abort(handle)

    def forget(self, handle):
        self._tcp.forget(handle)

    def accept(self, incarnation, allows):
        self._tcp.accept(incarnation, allows)

    def invite(self, node, incarnation):
        return self._tcp.invite(node, incarnation)

    def revoke(self, incarnation):
        return self._tcp.revoke(incarnation)

    def fence(self, node, epoch):
        return self._tcp.fence(node, epoch)

    def close(self):
        self._tcp.close()


if __name__ == "__main__":
    layout = Layout(layers=(0,), pages=4, page_tokens=4, heads=1, head_dim=8, rows=2, weights="a label")
    with (
        BootstrapServer(port=0) as server,
        PrefillEndpoint(Settings(layout, bootstrap=server.address, transport=MyTransport)) as prefill,
        DecodeEndpoint(Settings(layout, transport=MyTransport, skip_checks=["prompt"])) as decode,
    ):
        prefill.wait_registered(timeout_s=60)
        source, target = prefill.admit(1), decode.admit(1, server.address)
        target.wait(KVPoll.WaitingForInput, timeout_s=60)
        target.publish([3])
        source.wait(KVPoll.WaitingForInput, timeout_s=60)
        prefill.pool.put(0, "k", 0, np.full(layout.page_bytes, 7, np.uint8))
        source.send([0], last=True)
        assert target.wait(timeout_s=60) == KVPoll.Success, target.failure
        assert (decode.pool.get(0, "k", 3) == 7).all()
        assert not prefill.health()["defects"] and not decode.health()["defects"]
