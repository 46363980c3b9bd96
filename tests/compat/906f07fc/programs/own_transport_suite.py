from kvpoll.testing import TransportConformance


class TestMine(TransportConformance):
    def make(self, node, epoch, wake, on_death):
        return MyTransport(node, epoch, wake, on_death)
