"""Prefill and decode with the deployment guide's RDMA settings, and faults in the middle of a
write.

"Recovers" means: every page of both sides comes back clean without ``declare_dead``, and the next
request succeeds.
"""

import itertools
import time
from collections.abc import Iterator
from typing import Any

import pytest
from support.host_soak import settled, until
from system.rdma.fabric import NEEDS_SWITCH, PACKET_BYTES_MAX, packets, switch
from system.rdma.rdma_hosts import NUMBERS, WHOLE, Engine, Group, RdmaNetwork

LONG = 300
PAGE_BYTES = Engine.layout.kv_bytes // Engine.layout.pages

OPTIONS = {
    ("nixl", False): {},
    ("nixl", True): {"reads": True, "progress_thread": False},
    ("mooncake", False): {"reads": False},
    ("mooncake", True): {"reads": None},
}
"""By transport and by whether decode reads. Mooncake does so by default."""


class Pair:
    def __init__(self, network: RdmaNetwork, transport: str, path: str = "") -> None:
        self.reads = bool(path)
        self.options = OPTIONS[transport, self.reads]
        self.transport, self.prefill, self.decode = (
            transport,
            network.add_host(),
            network.add_host(),
        )
        self.rooms, self.is_healthy = itertools.count(1), False
        self.ended: dict[Any, dict[int, str]] = {self.prefill: {}, self.decode: {}}

    def start(self, *sides: str, **options: Any) -> None:
        """Start engines, unless the last test has left healthy ones: starting takes longer than
        most faults.
        """
        is_reused, self.is_healthy = self.is_healthy and not sides and not options, False
        for side in () if is_reused else sides or ("prefill", "decode"):
            getattr(self, side).kill()
            getattr(self, side).start(
                side,
                self.transport,
                numbers=NUMBERS,
                monitored=True,
                options=self.options | options,
            )

    def admit(self, pages: int) -> int:
        room = next(self.rooms)
        for host in (self.prefill, self.decode):
            host.call("admit", {room: pages})
        return room

    def end_of(self, room: int, side: str = "decode") -> str:
        host = getattr(self, side)
        return until(
            lambda: self.ended[host].update(host.call("collect")) or self.ended[host].get(room),
            "no end",
        )

    def serve(self, pages: int) -> None:
        """One request succeeds, and its bytes cross the RDMA device and not Ethernet."""
        self.decode.limit(0)
        before, ethernet = packets(), self.decode.call("ethernet_bytes")
        assert self.end_of(self.admit(pages)) == "ok"
        assert packets() - before >= pages * PAGE_BYTES // PACKET_BYTES_MAX
        assert self.decode.call("ethernet_bytes") - ethernet < pages * PAGE_BYTES // 10
        settled(self.prefill, self.decode)
        self.is_healthy = True

    def in_the_middle_of_a_write(self, mbit: float = 8, **options: Any) -> int:
        self.start(**options)
        self.decode.limit(mbit)
        before, room = packets(), self.admit(LONG)
        until(
            lambda: packets() > before + 100 and self.decode.call("arrived", room),
            "the first bytes",
        )
        return room

    def recovers(self) -> None:
        self.decode.limit(0)
        settled(self.prefill, self.decode)
        self.serve(50)


PATHS = ["mooncake", "nixl", "mooncake-reads", "nixl-reads"]


@pytest.fixture(scope="module", params=PATHS)
def shared_pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    with RdmaNetwork() as network:
        yield Pair(network, *request.param.split("-"))


@pytest.fixture
def pair(shared_pair: Pair) -> Iterator[Pair]:
    yield shared_pair
    if not shared_pair.is_healthy:
        shared_pair.prefill.kill(), shared_pair.decode.kill()
        shared_pair.decode.reconnect()
        shared_pair.decode.limit(0)


def test_the_guide_moves_the_bytes_over_rdma(pair: Pair) -> None:
    pair.start()
    pair.serve(LONG)
    assert pair.decode.call("protections") == {"reads" if pair.reads else "generations"}
    assert pair.decode.call("ways") == {"reads" if pair.reads else "writes"}


def test_nixl_reads_over_rdma_from_a_prefill_that_it_must_not_map(pair: Pair) -> None:
    if pair.transport != "nixl" or not pair.reads:
        pytest.skip("a fallback of nixl's reads")
    pair.start("prefill", "decode")
    pair.decode.call("forbid_mappings")
    pair.serve(50)
    pair.is_healthy = False
    assert pair.decode.call("ways") == {"rdma_reads"}


def test_nixl_without_a_progress_thread_on_prefill_as_on_a_gpu(pair: Pair) -> None:
    if pair.transport != "nixl" or pair.reads:
        pytest.skip("an option of nixl, which all tests of its reads have")
    pair.start(progress_thread=False)
    pair.serve(LONG)
    pair.is_healthy = False


def pause_the_writer_until_its_request_fails(pair: Pair, **options: Any) -> None:
    """Its device goes on with what was posted. The link is so slow that this outlasts
    the request.
    """
    room = pair.in_the_middle_of_a_write(**options)
    pair.prefill.pause()
    pair.decode.limit(0.15)
    assert pair.end_of(room).startswith("prefill_lost")


def wrong_pages_once_the_writer_resumes(pair: Pair) -> int:
    until(lambda: not pair.decode.call("account")["held"], "the pages to be free")
    pair.decode.limit(0)
    pair.prefill.resume()
    until(lambda: not pair.prefill.call("account")["writes"], "the end of the write")
    return pair.decode.call("account")["wrong"]


@NEEDS_SWITCH
def test_a_paused_writer_is_fenced(pair: Pair) -> None:
    pause_the_writer_until_its_request_fails(pair)
    assert wrong_pages_once_the_writer_resumes(pair) == 0
    pair.recovers()


@NEEDS_SWITCH
@pytest.mark.parametrize("shared_pair", PATHS, indirect=True)
def test_decode_aborts_a_write_that_goes_on(pair: Pair) -> None:
    room = pair.in_the_middle_of_a_write(mbit=2)  # or it can end before a busy guest has aborted it
    pair.decode.limit(0.3)
    pair.decode.call("abort", {room})
    assert pair.end_of(room) != "ok"
    settled(pair.decode)
    pair.recovers()


def test_a_prefill_that_is_lost_while_idle_costs_decode_no_new_agent(pair: Pair) -> None:
    pair.start("prefill", "decode")
    pair.serve(50)
    pair.prefill.kill()
    until(lambda: not pair.decode.call("ways"), "the loss of prefill")
    time.sleep(3 * NUMBERS["drain_timeout_s"])
    pair.start("prefill")
    pair.recovers()
    assert pair.decode.call("generation") == 0


@NEEDS_SWITCH
@pytest.mark.parametrize(
    ("killed", "other"), [("prefill", "decode"), ("decode", "prefill")], ids=["prefill", "decode"]
)
def test_a_process_is_killed(pair: Pair, killed: str, other: str) -> None:
    room = pair.in_the_middle_of_a_write()
    getattr(pair, killed).kill()
    assert pair.end_of(room, other) != "ok"
    settled(getattr(pair, other))
    pair.start(killed)
    pair.recovers()


@NEEDS_SWITCH
def test_rdma_packets_are_dropped(pair: Pair) -> None:
    room = pair.in_the_middle_of_a_write()
    switch("drop")
    assert pair.end_of(room) != "ok"
    settled(pair.prefill, pair.decode)
    switch("up")
    pair.recovers()


@NEEDS_SWITCH
def test_both_networks_are_cut(pair: Pair) -> None:
    room = pair.in_the_middle_of_a_write(mbit=2)  # cutting starts several programs
    pair.prefill.call("longest_stall_s")
    pair.decode.cut()
    assert pair.end_of(room) != "ok"
    settled(pair.prefill, pair.decode)
    pair.decode.reconnect()
    pair.recovers()
    if pair.transport == "mooncake":
        assert pair.prefill.call("longest_stall_s") < 10, (
            "its destructor held the GIL while it waited 10 s for the NIC"
        )


def generations_opened(pair: Pair) -> int:
    return pair.decode.call("generation")


def flap(pair: Pair) -> None:
    former = generations_opened(pair)
    switch("down")
    time.sleep(2)
    switch("up")
    until(lambda: generations_opened(pair) > former, "a new agent")


@NEEDS_SWITCH
def test_the_carrier_is_lost_for_two_seconds(pair: Pair) -> None:
    room = pair.in_the_middle_of_a_write()
    flap(pair)
    pair.decode.limit(0)
    assert pair.end_of(room).partition(":")[0] in ("ok", "transfer_error")
    pair.recovers()


@NEEDS_SWITCH
def test_the_carrier_is_lost_while_nothing_is_in_flight(pair: Pair) -> None:
    """Mooncake by itself would leave the NIC unused for 30 s."""
    pair.start()
    flap(pair)
    pair.serve(50)


@NEEDS_SWITCH
def test_the_carrier_is_lost_until_decode_wants_to_fence(pair: Pair) -> None:
    room = pair.in_the_middle_of_a_write()
    former = generations_opened(pair)
    switch("down")
    assert pair.end_of(room) != "ok"
    until(lambda: pair.decode.call("health")["quarantined_pages"], "the quarantine")
    time.sleep(3 * NUMBERS["drain_timeout_s"])
    assert generations_opened(pair) == former, "an agent without its NIC was accepted"
    switch("up")
    pair.recovers()


@NEEDS_SWITCH
def test_control_without_the_fence_a_paused_writer_overwrites_freed_pages(pair: Pair) -> None:
    if pair.reads:
        pytest.skip("reads need the fence")
    pause_the_writer_until_its_request_fails(pair, fence=False)
    until(lambda: pair.decode.call("health")["waiting_for"], "the quarantine")
    pair.decode.call("declare_dead", pair.prefill.name, pair.prefill.epoch)  # which is not true
    assert wrong_pages_once_the_writer_resumes(pair) > 0


@pytest.mark.parametrize("sizes", [(2, 1), (1, 2)], ids=["2to1", "1to2"])
def test_unequal_tp(pair: Pair, sizes: tuple[int, int]) -> None:
    pair.is_healthy = False
    for side, size in zip(("prefill", "decode"), sizes, strict=True):
        getattr(pair, side).kill()
        getattr(pair, side).worker.start(Group, side, pair.transport, size, pair.options)
        getattr(pair, side).worker.receive()
    before, count = packets(), 24
    pair.prefill.worker.post("transfer_in_group", count)
    assert pair.decode.call("transfer_in_group", count) == [("ok", 0)] * sizes[1]
    assert packets() - before >= count * WHOLE.kv_bytes // WHOLE.pages // PACKET_BYTES_MAX
