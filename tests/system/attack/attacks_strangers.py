"""Somebody reaches a port, and knows no secret and no token."""

import contextlib
import json
import re
import resource
import select
import signal
import struct
from pathlib import Path

import msgspec
import numpy as np
import zmq
from support import processes
from support.waiting import until
from system.attack import attack_stage as stage
from system.attack.attack_stage import (
    AT_END,
    REFERENCE,
    SMALL,
    WAIT_S,
    connect,
    new_decode,
    new_prefill,
    new_server,
    ready,
)

from kvpoll.runtime.bootstrap.client import BootstrapClient, ask
from kvpoll.runtime.control import messages
from kvpoll.runtime.system.own_host import own_token
from kvpoll.runtime.system.port_limits import BOOTSTRAP
from kvpoll.runtime.transports.tcp import wire as tcp_wire
from kvpoll.runtime.transports.writing import descriptors
from kvpoll.spec.vocabulary import Incarnation


def keyless(kind):
    context = zmq.Context()
    context.linger = 0
    AT_END.callback(context.destroy)
    return context.socket(kind)


def d07_forged_messages():
    """With default settings a forged Goodbye freed the pages of a live request, and a forged epoch
    made its peer stale.
    """

    def forge(message, epoch=None):
        (prefill, decode), stranger = stage.pair(), keyless(zmq.PUSH)
        source, target = ready(prefill, decode, 1, [7])
        envelope = messages.Envelope(
            prefill.node, epoch or prefill.epoch, "tcp://127.0.0.1:9", 1 << 40, decode.node
        )
        stranger.connect(decode.host.plane.endpoint)
        with contextlib.suppress(zmq.Again):  # he has been sent away already
            stranger.send(messages.encode(envelope, [message]), zmq.DONTWAIT)
        assert not target.wait_pages_returned(0.5), (
            "a page is free that prefill is about to write to"
        )
        until(
            lambda: stage.metric(decode, "messages_dropped", reason="stranger"),
            "the stranger is counted",
        )
        stage.finish(source, target, [7])

    forge(messages.Goodbye("forged"))
    forge(messages.Ping(1), 2**63 - 1)


def listen(report):
    report(stage.control_port(new_decode(secret=b"a secret")))
    signal.pause()


def d22_unfinished_message_fills_memory():
    """512 MiB in a control message that never ends were 512 MiB of the engine's memory."""
    engine, port = stage.spawn(listen)

    def peak_mib():
        return (
            int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{engine.pid}/status").read_text())[1])
            >> 10
        )

    before, stranger = peak_mib(), connect(port)
    assert stranger.recv(1) == b"\xff", "this is no port of ZeroMQ"
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
    hello = b"\x05READY\x0bSocket-Type" + struct.pack(">I", 4) + b"PUSH"
    with contextlib.suppress(ConnectionError):  # he sends until he is thrown out
        stranger.sendall(greeting + b"\x04" + bytes([len(hello)]) + hello)
        for _ in range(64):
            # "more follows"
            stranger.sendall(b"\x03" + struct.pack(">Q", 8 << 20) + bytes(8 << 20))
    assert engine.status is None and peak_mib() - before < 64, (
        f"{before} MiB, then {peak_mib()} MiB"
    )


def d23_strangers_take_all_connections():
    """256 idle connections kept every prefill from writing over tcp."""
    prefill, decode = stage.pair(transport="tcp", secret=b"s")
    source, target = ready(prefill, decode, 1)
    idle = [connect(stage.tcp_port(decode.transport)) for _ in range(256)]
    assert select.select(idle, [], [], 4)[0], "no idle connection had to make room"
    stage.finish(source, target)
    assert len(select.select(idle, [], [], 0)[0]) < 256, (
        "the request was served only when all strangers had gone"
    )


def status_of(address, call, *given, token=None):
    """What a bootstrap server answers."""
    return ask(
        BootstrapClient(address, REFERENCE, token), lambda client: getattr(client, call)(*given)
    ).status


def d24_unlisted_rank_stays_unlisted():
    """Anyone could take a rank out of the server's table, and it never came back."""
    server = new_server()
    prefill = new_prefill(server.address)
    rank = prefill.host.info.coordinate, prefill.epoch
    assert status_of(server.address, "unregister", *rank) == 401, "a stranger took it out"
    assert len(server.table) == 1
    assert status_of(server.address, "unregister", *rank, token=own_token()) == 200
    missed = "kvpoll_bootstrap_refused_total", {"reason": "unknown_rank"}
    until(
        lambda: server.metrics.get_sample_value(*missed) and len(server.table),
        "it is missed, and comes back",
    )
    stage.request(prefill, new_decode(), 1)


def d27_idle_connections_silence_server():
    """`kvpoll serve` answered nobody while as many idle connections were open as it may
    have files.
    """
    server = AT_END.enter_context(
        processes.Process(processes.kvpoll("serve", "--port=0", "--json"))
    )
    resource.prlimit(server.pid, resource.RLIMIT_NOFILE, (256, 256))
    port = json.loads(server.read_line())["port"]
    idle = [connect(port) for _ in range(256)]
    assert select.select(idle, [], [], BOOTSTRAP.silent_s + 5)[0], (
        "no idle connection had to make room"
    )
    until(lambda: status_of(f"127.0.0.1:{port}", "health") == 200, "the server answers")
    stage.request(new_prefill(f"127.0.0.1:{port}"), new_decode(), 1)


def d28_open_bootstrap_undoes_secret():
    """An unauthenticated client registered as a rank's next instance, read the tcp cookie that
    decode sent it, and wrote to any page.
    """
    safe, ear = {"transport": "tcp", "secret": b"known to both ends only"}, keyless(zmq.PULL)
    port, callers = (
        ear.bind_to_random_port("tcp://127.0.0.1"),
        ear.get_monitor_socket(zmq.EVENT_ACCEPTED),
    )
    # he goes on where the server was told to take anyone
    for is_open, status in ((False, 401), (True, 200)):
        prefill = new_prefill(new_server(is_open=is_open).address, **safe)
        false = msgspec.structs.replace(
            prefill.host.info, rank_port=port, process_epoch=prefill.epoch + 1
        )
        assert status_of(prefill.name, "register", false) == status, f"open: {is_open}"
    decode = new_decode(**safe)
    assert stage.reaches(decode.admit(1, prefill.name)).publish([1])
    assert callers.poll(WAIT_S * 1000), "decode did not call the stranger"
    assert not ear.poll(1000), "the stranger reads what decode says"
    room = Incarnation(1, 0, decode.epoch)
    told = descriptors.decode(
        "tcp",
        decode.transport.invite(prefill.node, room),
        tcp_wire.Descriptor,
        decode.node,
        decode.epoch,
    )
    place = np.int64(9 * SMALL.page_bytes).tobytes(), np.int64(SMALL.page_bytes).tobytes()
    # and had he read the cookie, page 9 is not his
    for named in (room, Incarnation(99, 0, decode.epoch)):
        lane = connect(told.port)
        lane.sendall(
            tcp_wire.pack(descriptors.Hello(prefill.node, false.process_epoch, told.cookie))
        )
        assert lane.recv(1 << 12) == tcp_wire.pack(tcp_wire.Answer(None)), (
            "the cookie does not let him in"
        )
        lane.sendall(tcp_wire.pack(tcp_wire.Frame(1, named, *place)) + b"Z" * SMALL.page_bytes)
        with contextlib.suppress(ConnectionError):
            lane.recv(1 << 12)  # decode has dealt with it
    assert stage.holding(decode, range(64), 0) == 64, "a page of another request was overwritten"
