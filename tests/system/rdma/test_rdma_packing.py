"""Under the defaults, decode reads short pages from prefill's staging buffers."""

import pytest
from support import packed_reads
from support.successors import DEFAULT, PATIENT
from system.rdma import test_rdma_faults
from system.rdma.fabric import packets
from system.rdma.rdma_hosts import NUMBERS, Engine, RdmaHost, RdmaNetwork


class PackingEngine(packed_reads.Packing, Engine):
    layout = packed_reads.LAYOUT


class PackingHost(RdmaHost):
    engine = PackingEngine


class PackingNetwork(RdmaNetwork):
    host = PackingHost


class Pair(test_rdma_faults.Pair):
    def is_clean(self):
        return not any(any(host.call("account").values()) for host in (self.prefill, self.decode))


@pytest.mark.parametrize("transport", ["nixl", "mooncake"], ids="{}-reads".format)
def test_buffers_outlast_a_pause_and_a_late_read_is_never_committed(transport):
    with PackingNetwork() as network:
        pair = Pair(network, transport)
        for side in ("prefill", "decode"):
            getattr(pair, side).start(side, transport, numbers=NUMBERS | PATIENT, options=DEFAULT)
        before = packets()
        packed_reads.buffers_outlast_a_pause_and_a_late_read_is_never_committed(pair)
        assert pair.decode.call("ways") == {"reads"} and packets() > before + 100
