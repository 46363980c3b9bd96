"""Prefill and decode on two hosts, with the deployment guide's settings and the real NIXL and
Mooncake.
"""

import json
import re
import shlex
import time

import pytest
from support import libfabric
from support.host_network import Network
from support.host_soak import QUICK, settled, soak, until
from support.snippets import ROOT

from kvpoll.harness.workers.worker import WorkerEnded

pytestmark = pytest.mark.engines
TRANSPORTS = pytest.mark.parametrize("transport", ["tcp", "nixl", "mooncake"])
WITH_LIBFABRIC = pytest.mark.parametrize(
    "transport", ["tcp", "nixl", "mooncake", *libfabric.IF_INSTALLED]
)
ONE_SIDED = pytest.mark.parametrize("transport", ["nixl", "mooncake", *libfabric.IF_INSTALLED])
LONG = 1000
"""Pages of a request of 16 MiB, which takes over a second at 100 Mbit/s."""
LONG_BYTES = LONG * 16 * 1024


class Pair:
    def __init__(self, network):
        self.network, self.prefill, self.decode = network, network.add_host(), network.add_host()
        self.ended = {}

    def start(self, transport, **settings):
        self.prefill.start("prefill", transport, **settings)
        self.decode.start("decode", transport, **settings)

    def admit(self, room, pages=3, is_held=False):
        self.prefill.call("admit", {room: pages}, is_held)
        self.decode.call("admit", {room: pages})
        if is_held:
            until(lambda: self.prefill.call("poll", room) == "WaitingForInput", "decode publishing")

    def end_of(self, room):
        return until(
            lambda: self.ended.update(self.decode.call("collect")) or self.ended.get(room),
            f"the end of {room}",
        )

    def serve(self, room, pages=3):
        self.admit(room, pages)
        return self.end_of(room)

    def in_the_middle_of_a_write(self, room):
        self.decode.limit(100)
        before = self.decode.received()
        self.admit(room, LONG)
        begun = before + LONG_BYTES // 8
        # Packed bytes reach the pages only when a whole buffer has been read.
        until(
            lambda: self.decode.call("arrived", room) or self.decode.received() > begun,
            "the first bytes",
        )
        assert self.decode.received() < before + LONG_BYTES

    def doctor(self, *more):
        page = (ROOT / "docs/qualify.md").read_text(encoding="utf-8")
        [line] = re.findall(r"^kvpoll (doctor --peer .*)$", page, re.MULTILINE)
        done = self.decode.run(*shlex.split(line), "--json", *more)
        found = json.loads(done.stdout)
        assert done.returncode == (found["failed"] is not None), done.stderr
        return found["failed"], found["steps"][-1]["note"]


@pytest.fixture
def pair():
    with Network() as network:
        yield Pair(network)


@pytest.mark.ci
@TRANSPORTS
def test_the_guide_works_and_doctor_names_what_does_not(pair, transport):
    pair.start(transport)
    assert [pair.serve(1), pair.serve(2, LONG)] == ["ok", "ok"]
    options = ("--options", '{"allow_all_interfaces": true}') * (transport == "mooncake")
    assert pair.doctor(*options) == (None, f"every rank wrote 64256 bytes over {transport}")
    settled(pair.prefill, pair.decode)


def test_nixl_serves_and_recovers_without_a_progress_thread_on_prefill_as_on_a_gpu(pair):
    pair.start("nixl", numbers=QUICK, monitored=True, options={"progress_thread": False})
    assert [pair.serve(1), pair.serve(2, LONG)] == ["ok", "ok"]
    pair.in_the_middle_of_a_write(3)
    pair.decode.kill()
    settled(pair.prefill)
    pair.decode.start("decode", "nixl", numbers=QUICK)
    assert pair.serve(4) == "ok"


@TRANSPORTS
def test_ipv6(pair, transport):
    pair.start(
        transport, host="::", bootstrap="http://[fd00::1]:8998", allowed_prefills=["fd00::/64"]
    )
    assert pair.serve(1) == "ok"
    settled(pair.prefill, pair.decode)


def test_a_wrong_secret_and_a_blocked_way_are_named(pair):
    pair.prefill.start("prefill", "tcp")
    assert pair.doctor("--advertise", "10.0.0.99")[0] == "return path"
    assert pair.doctor("--options", '{"advertise": "10.0.0.1"}')[0] == "data path"
    assert pair.doctor("--peer", "10.0.0.1:8999")[0] == "bootstrap server"
    (pair.network.folder / "secret").write_text("another")
    assert pair.doctor()[0] == "secret"

    with pytest.raises(WorkerEnded) as ended:
        pair.decode.start("decode", "tcp")
    assert "rejects this rank's secret" in ended.value.reason
    pair.decode.kill()

    pair.decode.start("decode", "tcp", skips_check=True)
    assert [pair.serve(room).partition(":")[0] for room in (1, 2)] == ["wrong_secret"] * 2


@WITH_LIBFABRIC
def test_after_a_link_cut_the_next_request_succeeds_and_every_page_is_back(pair, transport):
    pair.start(transport, numbers=QUICK, monitored=True)
    assert pair.serve(1) == "ok"
    pair.in_the_middle_of_a_write(2)
    pair.decode.cut()
    assert pair.end_of(2) != "ok"
    settled(pair.decode)
    time.sleep(2)  # until the connections have broken
    pair.decode.reconnect()
    settled(pair.prefill)
    pair.decode.await_connections()
    assert pair.serve(3) == "ok"
    settled(pair.prefill, pair.decode)


@pytest.mark.ci
@WITH_LIBFABRIC
def test_a_paused_writer_is_fenced_and_places_nothing_when_it_resumes(pair, transport):
    pair.start(transport, numbers=QUICK, monitored=True)
    pair.in_the_middle_of_a_write(1)
    pair.prefill.pause()
    assert pair.end_of(1).startswith("prefill_lost")
    settled(pair.decode)
    pair.prefill.resume()
    settled(pair.prefill)
    assert pair.serve(2, 500) == "ok"
    settled(pair.prefill, pair.decode)


@ONE_SIDED
def test_without_a_fence_only_pages_that_a_writer_could_have_started_on_wait_for_the_operator(
    pair, transport
):
    pair.start(transport, numbers=QUICK, monitored=True, options={"fence": False})
    pair.admit(1, 100, is_held=True)
    pair.in_the_middle_of_a_write(2)
    pair.prefill.kill()
    assert {pair.end_of(room).partition(":")[0] for room in (1, 2)} == {"prefill_lost"}
    until(
        lambda: pair.decode.call("account")["held"] == LONG,
        "the pages of the request that never began",
    )
    time.sleep(1)
    health = pair.decode.call("health")
    assert (health["quarantined_pages"], health["waiting_for"]) == (
        LONG,
        [{"engine": "10.0.0.1:8998", "epoch": pair.prefill.epoch, "pages": LONG}],
    )
    pair.decode.call("declare_dead", "http://10.0.0.1:8998", pair.prefill.epoch)
    settled(pair.decode)


@pytest.mark.parametrize(
    ("transport", "way"),
    [("mooncake", "reads"), ("nixl", "tcp"), *((each, "reads") for each in libfabric.IF_INSTALLED)],
)
def test_when_prefill_offers_every_page_comes_back_after_a_pause_a_cut_and_a_kill_of_either_side(
    pair, transport, way
):
    """UCX cannot read safely over TCP. NIXL reads between two hosts in test_qualification.py, on
    the mock driver.
    """
    # as on GPUs with NVLink
    options = {"reads": True} | ({"progress_thread": False} if transport == "nixl" else {})
    settings, prefill, decode = (
        {"numbers": QUICK, "monitored": True, "options": options},
        pair.prefill,
        pair.decode,
    )
    decode.environment["MC_TRANSFER_TIMEOUT"] = "5"
    pair.start(transport, **settings)
    assert [pair.serve(1), pair.serve(2, LONG)] == ["ok", "ok"] and decode.call("ways") == {way}
    faults = [
        (prefill.pause, [decode], prefill.resume),
        (decode.cut, [prefill, decode], lambda: (decode.reconnect(), decode.await_connections())),
        (prefill.kill, [decode], lambda: prefill.start("prefill", transport, **settings)),
        (decode.pause, [prefill], decode.resume),
        (decode.kill, [prefill], lambda: decode.start("decode", transport, **settings)),
    ]
    for room, (strike, running, repair) in enumerate(faults, 10):
        pair.in_the_middle_of_a_write(room)
        strike()
        settled(*running)
        repair()
        assert strike == decode.kill or pair.end_of(room) != "ok"
        settled(prefill, decode)
        assert pair.serve(10 + room, 100) == "ok" and decode.call("ways") == {way}
    settled(prefill, decode)


def test_an_engine_that_holds_the_gil_for_ten_seconds_loses_nothing(pair):
    pair.start("tcp")
    for room, host in ((1, pair.prefill), (2, pair.decode)):
        pair.in_the_middle_of_a_write(room)
        began_s = time.monotonic()
        host.call("hold_the_gil", 10)
        assert pair.end_of(room) == "ok" and time.monotonic() > began_s + 10
    settled(pair.prefill, pair.decode)


@WITH_LIBFABRIC
def test_a_short_soak(transport):
    assert (
        soak(transport, requests=600, faults=6, reads=transport == "mooncake")["outcomes"]["ok"]
        > 300
    )
