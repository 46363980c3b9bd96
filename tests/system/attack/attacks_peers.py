"""Peers and servers that crash, stand still, come and go, or come back with another clock."""

import resource
import signal
import threading
import time
from dataclasses import replace
from pathlib import Path
from unittest import mock

from support.waiting import until
from system.attack import attack_stage as stage
from system.attack.attack_stage import (
    SMALL,
    SOON,
    WAIT_S,
    metric,
    new_decode,
    new_prefill,
    new_server,
    reaches,
    request,
)

from kvpoll.runtime import KVPoll, Sizes
from kvpoll.runtime.control.messages import Abort, Pong
from kvpoll.runtime.control.plane import FILES_A_PEER, ControlPlane
from kvpoll.runtime.system.own_host import own_secret
from kvpoll.spec.vocabulary import Incarnation

FOUR_ROWS = {"layout": replace(SMALL, rows=4), "transport": "tcp"}


def d01_crashed_peers_fill_channels(channels=1024):
    """After 1,024 decode processes that ended without a Goodbye, prefill could speak to no
    new one.
    """
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    # so many channels, no more
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(channels * FILES_A_PEER, most), most))
    prefill = new_prefill()
    with new_decode() as decode:
        request(prefill, decode, 1, [1, 2])
    for number in range(channels + 6):
        room, host = 10_000 + number, f"127.1.{number >> 8}.{number & 255 or 255}"
        plane = ControlPlane(f"decode-{number}", 1, host, secret=own_secret())
        abort = Abort(Incarnation(room, 0, prefill.epoch), 0, Incarnation(room, 0, 1))
        plane.send(prefill.host.plane.endpoint, prefill.node, None, abort)
        until(lambda name=plane.node: name in prefill.rank.peers.watched, f"{plane.node} is heard")
        plane.close()
    time.sleep(3)  # all the time that prefill is given to get over it
    request(prefill, new_decode(), 2, [1, 2])


def d01b_crashed_peers_in_a_burst():
    """The same with fewer files, so that also on a slow machine all channels are taken before a
    peer is forgotten.
    """
    d01_crashed_peers_fill_channels(100)


def d05_thread_per_decode_leaks():
    """Over tcp prefill kept a thread and its files for every decode that it had ever written to."""

    def writers():
        return sum(thread.name.startswith("kvpoll-tcp-to") for thread in threading.enumerate())

    prefill, files = new_prefill(transport="tcp"), Path("/proc/self/fd")
    before = len(list(files.iterdir()))
    for room in range(1, 41):
        with new_decode(transport="tcp") as decode:
            request(prefill, decode, room)
            assert writers() and decode.drain(WAIT_S)
    until(lambda: not writers(), "the threads of those who have left end")
    until(lambda: len(list(files.iterdir())) < before + 20, "their files are closed")


def publish_four(report, address):
    decode = new_decode(**FOUR_ROWS)
    report(None)
    first = reaches(decode.admit(1, address))  # it is served, so that there is a connection
    first.publish([0])
    reaches(first, KVPoll.Success).release()
    for room in range(2, 6):
        reaches(decode.admit(room, address)).publish([room])
    signal.pause()


def d06_stopped_decode_starves_all():
    """A stopped decode with as many requests as prefill has aux rows stopped prefill
    for everybody.
    """
    prefill, healthy = (
        new_prefill(numbers={"heartbeat_interval_s": 0.5}, **FOUR_ROWS),
        new_decode(**FOUR_ROWS),
    )
    victim, _ = stage.spawn(publish_four, prefill.name)
    reaches(prefill.admit(1)).send([0], last=True)
    sources = [reaches(prefill.admit(room)) for room in range(2, 6)]
    beside = stage.ready(prefill, healthy, 99, [50])
    victim.pause()
    for page, source in enumerate(sources):
        source.send([page], last=True)
    until(lambda: metric(prefill, "writes_unsettled") == 4, "four writes hang")
    stage.finish(*beside, [50])
    assert metric(prefill, "writes_unsettled") >= 3, (
        "the healthy decode had to wait for the end of those writes"
    )
    for source in sources:
        reaches(source, KVPoll.Failed)
    request(prefill, new_decode(**FOUR_ROWS), 100, [50])


def d17_clock_set_back():
    """A rank that restarted with its clock 60 s behind was stale to its peers, and refused by the
    server.
    """
    prefill, real = new_prefill(), time.time_ns
    with new_decode(name="D") as decode:
        request(prefill, decode, 1)
    with mock.patch("time.time_ns", lambda: real() - 60 * 10**9):
        assert time.time_ns() // 1000 < prefill.epoch, "the clock is not behind the former lives"
        request(prefill, new_decode(name="D"), 2)
        prefill.host.loop.stop()  # it crashes: nothing is unregistered
        until(lambda: prefill.health()["state"] == "closed", "prefill ends")
        request(new_prefill(prefill.name), new_decode(), 3)


def d19_dp_rank_told_once():
    """Prefill told the server once which DP rank has a room: after one answer of 500 decode asked
    in vain.
    """
    server, decode = new_server(), new_decode()
    _, prefill = [
        new_prefill(server.address, sizes=Sizes(dp=2), dp=dp, epoch=1, follows_room=False)
        for dp in (0, 1)
    ]
    request(prefill, decode, 2)
    register = server.entries.register

    def busy(*told):
        server.entries.register = register
        raise RuntimeError("one 500, as while a server restarts")

    server.entries.register = busy
    request(prefill, decode, 4)
    failed = {"route": "/register_dp_rank", "code": "500"}
    assert server.metrics.get_sample_value("kvpoll_bootstrap_requests_total", failed) == 1
    request(prefill, decode, 6)


def d25_server_clock_set_back():
    """Ranks did not register again at a server that restarted with a lower epoch."""
    server = new_server(epoch=1000)
    prefill = new_prefill(server.address, numbers=SOON)
    for epoch in (2000, 1500):
        server.close()
        server = new_server(server.port, epoch=epoch)
        assert server.epoch == epoch
        until(server.table.__len__, f"the rank is listed in epoch {epoch}")
        request(prefill, new_decode(), epoch)  # a new one, which has to ask the server


def d26_directory_grows():
    """Every name that ever spoke was remembered: 100,000 of 100,000, through one connection."""
    decode, speaker = new_decode(), ControlPlane("speaker", 1, secret=own_secret())
    stage.AT_END.callback(speaker.close)
    plane, speaker.endpoint = decode.host.plane, "tcp://127.0.0.1:9"
    for number in range(100_000):
        speaker.node = f"decode-{number}"
        until(lambda: speaker.send(plane.endpoint, decode.node, None, Pong(1)), "decode reads on")
    until(lambda: plane.received == 100_000, "all names are heard", 60)
    assert len(decode.rank.peers.watched) < 10_000, (
        f"{len(decode.rank.peers.watched)} names are remembered"
    )
