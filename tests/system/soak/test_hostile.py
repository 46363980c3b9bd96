"""10,000 damaged frames and requests against each kind of port of a cluster that is at work:
nothing changes.

One process has a bootstrap server, a prefill and a decode rank. What is sent, and by whom,
``hostile`` says.
"""

from __future__ import annotations

import json
import logging
import multiprocessing
import os
import random
import re
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import zmq
from support.waiting import until
from system.soak.hostile import damaged, deliver, whole

from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.runtime.control import messages, socket_setup
from kvpoll.spec.protocol import load

LAYOUT = Layout((0, 1), pages=64, page_tokens=4, heads=2, head_dim=16, rows=8, weights="test")
LIMIT_S = 60.0
FRAMES = 10_000
SHARES = {"control": 0.5, "transport": 0.2, "bootstrap": 0.2, "metrics": 0.1}
"""Of the frames, so many go to each port."""
GROWTH_MAX = 4 << 20
"""Bytes that the process may gain over the last three quarters: an allocator keeps some. 600 bytes
a frame are more.
"""
SECRET, TOKEN = b"of the cluster", "of-the-server"


# -- the process that is spoken to


class Cluster:
    """Both ranks and their server, with a request that has published its pages, and one that
    decodes from them.
    """

    def __init__(self) -> None:
        protocol = load()
        self.server = BootstrapServer(
            protocol, protocol.profile("reference"), port=0, token=TOKEN
        ).start()
        both: dict[str, Any] = {"transport": "tcp", "secret": SECRET, "token": TOKEN}
        # Nobody is to be suspected or given up because this process waits for a core.
        both["numbers"] = {
            "heartbeat_interval_s": 600,
            "waiting_timeout_s": 3600,
            "tombstone_timeout_s": 4000,
        }
        self.prefill = PrefillEndpoint(Settings(LAYOUT, bootstrap=self.server.address, **both))
        self.decode = DecodeEndpoint(Settings(LAYOUT, name="D", skip_checks=["prompt"], **both))
        self.prefill.wait_registered(LIMIT_S)
        for page in range(LAYOUT.pages):
            for plane_ in LAYOUT.planes:
                self.prefill.pool.put(*plane_, page, np.full(LAYOUT.page_bytes, page + 1, np.uint8))
        self.waiting = self.publish(1, range(8))
        self.kept = self.publish(2, range(8, 16))
        self.send(self.kept)

    def publish(self, room: int, pages: range) -> Any:
        source, target = self.prefill.admit(room), self.decode.admit(room, self.server.address)
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            target.failure
        )
        target.publish(pages)
        assert source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput, (
            source.failure
        )
        return source, target, pages

    def send(self, request: Any) -> None:
        source, target, pages = request
        source.send(pages, last=True, first_token=7)
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success, (
            target.failure
        )
        for page in pages:
            assert all(
                (self.decode.pool.get(*plane_, page) == page + 1).all() for plane_ in LAYOUT.planes
            )

    def ports(self) -> dict[str, int]:
        """Of the prefill rank's control plane, of the decode rank's transport, and both that speak
        HTTP.
        """
        transport: Any = self.decode.transport
        return {
            "control": int(self.prefill._plane.endpoint.rpartition(":")[2]),
            "transport": transport._receiver.port,
            "bootstrap": self.server.port,
            "metrics": self.decode.serve_metrics(0),
        }

    def lives(self) -> tuple[str, int, int]:
        """Whom to speak to: who they are can be known, and is no secret."""
        return self.prefill.node, self.prefill.epoch, self.decode.epoch

    def cookie(self) -> bytes:
        """What admits a writer."""
        transport: Any = self.decode.transport
        return bytes(transport._receiver.cookie)

    def state(self) -> dict[str, Any]:
        """Everything that may not change: ranks, rooms, pages and what is in them, peers, and no
        defect.
        """
        ends = (self.prefill, self.decode)
        memory = [
            self.decode.pool.get(*plane_, page).tobytes()
            for plane_ in LAYOUT.planes
            for page in range(LAYOUT.pages)
        ]
        return {
            "ranks": json.dumps(self.server.table.topology().as_json())
            + str(self.server.table._rows),
            "polls": [each.poll().name for each in (*self.waiting[:2], *self.kept[:2])],
            "rooms": [sorted(end.rank.rooms) for end in ends],
            "pages": [dict(end.rank.held) for end in ends],
            "bytes": zlib.crc32(b"".join(memory)),
            "peers": [
                [(peer.name, peer.epoch, peer.address) for peer in end.rank.peers.instances()]
                for end in ends
            ],
            "health": [end.health() for end in ends],
        }

    def heard(self) -> int:
        """Control messages that the prefill rank has taken or dropped."""
        return self.prefill._plane.received + sum(self.prefill.host.plane.dropped.values())

    def resident(self) -> int:
        """Bytes."""
        return int(Path("/proc/self/statm").read_text(encoding="ascii").split()[1]) * os.sysconf(
            "SC_PAGE_SIZE"
        )

    def serve_more(self) -> str:
        """The request that waited, and a new one."""
        self.send(self.waiting)
        self.send(self.publish(3, range(16, 24)))
        return "served"


def cluster(pipe: Connection, log: str) -> None:
    """Answer orders until the pipe is closed. What this process prints is its log."""
    os.dup2(os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND), 2)
    logging.basicConfig(level=logging.INFO)
    made = Cluster()
    pipe.send("up")
    while True:
        try:
            pipe.send(getattr(made, pipe.recv())())
        except EOFError:
            os._exit(0)


@pytest.fixture
def ask(tmp_path: Path) -> Iterator[Callable[[str], Any]]:
    ours, theirs = multiprocessing.Pipe()
    context = multiprocessing.get_context("spawn")
    process = context.Process(target=cluster, args=(theirs, str(tmp_path / "log")), daemon=True)
    process.start()
    theirs.close()

    def ask(order: str) -> Any:
        ours.send(order)
        return ours.recv()

    try:
        assert ours.recv() == "up"
        yield ask
    finally:
        ours.close()
        process.join(LIMIT_S)


@pytest.mark.parametrize("is_member", [False, True], ids=["a stranger", "a damaged member"])
@pytest.mark.slow
def test_damaged_bytes_change_nothing(
    ask: Callable[[str], Any], tmp_path: Path, is_member: bool
) -> None:
    ports, rng = ask("ports"), random.Random(0)
    real = whole(*ask("lives"), *((ask("cookie"), TOKEN) if is_member else ()))
    before, heard, log = (
        ask("state"),
        ask("heard"),
        len((tmp_path / "log").read_text().splitlines()),
    )
    resident = []
    for _ in range(4):
        for name, port in ports.items():
            sent = [
                damaged(rng, rng.choice(real[name])) for _ in range(int(FRAMES * SHARES[name] / 4))
            ]
            if name == "control" and is_member:
                sent = [each for each in sent if not is_whole(each)]
                heard += len(sent)
                post(port, sent)
                until(lambda: ask("heard") >= heard)  # noqa: B023
            else:
                deliver(port, sent, LIMIT_S)
        resident.append(ask("resident"))
    assert ask("state") == before
    assert resident[-1] - resident[0] < GROWTH_MAX, resident
    kinds = Counter(
        re.sub(r"\d+", "#", line) for line in (tmp_path / "log").read_text().splitlines()[log:]
    )
    assert 0 < len(kinds) < 9 and max(kinds.values()) == 1, kinds
    assert ask("serve_more") == "served"


def post(port: int, letters: list[bytes]) -> None:
    """All on one connection, with the key of the cluster."""
    with zmq.Context() as context, context.socket(zmq.PUSH) as push:
        keys = socket_setup.key_pair(SECRET)
        socket_setup.configure_socket(push, keys)
        push.curve_serverkey = keys[0]
        push.linger = int(1000 * LIMIT_S)
        push.connect(f"tcp://127.0.0.1:{port}")
        for letter in letters:
            push.send(letter)


def is_whole(letter: bytes) -> bool:
    """Is it, in spite of all, a message? Then a member has said it."""
    try:
        messages.decode(letter)
    except messages.MalformedMessage:
        return False
    return True
