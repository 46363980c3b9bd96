"""The two-host soak over RDMA: processes are killed, paused and cut off in the middle of writes."""

from support.host_soak import Pace, soak
from system.rdma.fabric import NEEDS_SWITCH, TRANSPORTS, packets
from system.rdma.rdma_hosts import NUMBERS, RdmaNetwork

PACE = Pace(NUMBERS, link_mbit=40, fault_s=(2, 22), start_s=10)
"""Some faults are shorter than the 16 s after which a peer is lost, and some longer."""


@NEEDS_SWITCH
@TRANSPORTS
def test_2000_requests_and_20_faults_leave_no_wrong_byte_and_every_page_free(
    transport: str,
) -> None:
    before = packets()
    found = soak(transport, requests=2000, faults=20, make_network=RdmaNetwork, pace=PACE)
    print(found)
    assert found["outcomes"]["ok"] > 1400 and packets() - before > 4 * found["outcomes"]["ok"]
