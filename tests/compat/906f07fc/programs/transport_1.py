from kvpoll.runtime.transports.tcp import TcpTransport
from kvpoll.testing import TransportConformance


class TestMine(TransportConformance):
    def make(self, node, epoch, wake, on_death):
        return TcpTransport(node, epoch, wake, on_death)
