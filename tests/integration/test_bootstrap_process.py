"""A bootstrap server in its own process that starts late, is paused, or restarts (C1, C5)."""

from __future__ import annotations

import json
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from support import processes
from support.bootstrap_stage import Client

from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime.bootstrap.client import Reply
from kvpoll.runtime.bootstrap.rows import Endpoint, RankInfo
from kvpoll.spec.protocol import load

WAIT_S = 60.0
PROFILE = load().profile("reference")


def rank(tp: int) -> RankInfo:
    place: Any = {"attn_tp_size": 2, "attn_tp_rank": tp, "process_epoch": 1}
    return RankInfo(
        rank_ip="127.0.0.1", rank_port=30000 + tp, page_size=16, kv_cache_dtype="bfloat16", **place
    )


@contextmanager
def serving(port: int) -> Iterator[tuple[processes.Process, int]]:
    """Start a server. Yields its process and its epoch once it listens."""
    with processes.Process(
        processes.kvpoll("serve", "--port", port, "--json", "--open"), forked=True
    ) as process:
        yield process, json.loads(process.read_line())["epoch"]


def test_a_rank_can_register_with_a_late_server_and_again_after_its_restart() -> None:
    port = free_port()
    client = Client(f"127.0.0.1:{port}", PROFILE)
    # sglang#25125: the rank is up before its server.
    assert client.register(rank(0)) == Reply("refused")

    with serving(port) as (process, first_epoch):
        assert client.register(rank(0)) == Reply(200, first_epoch)
        assert client.register(rank(1)) == Reply(200, first_epoch)
        assert client.topology().body.server_epoch == first_epoch
        process.kill()
        assert client.health() == Reply("refused")

    with serving(port) as (_, second_epoch):
        assert second_epoch > first_epoch
        # The status is 200 as before. Only the epoch shows that the registrations are gone.
        assert client.health() == Reply(200, second_epoch)
        assert client.topology().status == 503
        assert client.register(rank(0)) == Reply(200, second_epoch)
        assert client.register(rank(1)) == Reply(200, second_epoch)
        assert client.topology().status == 200


def test_a_registration_that_timed_out_and_was_repeated_counts_once() -> None:
    """C1: SGLang's server counts both, and is then ready with one of two ranks."""
    port = free_port()
    hurried = Client(f"127.0.0.1:{port}", PROFILE.with_values({"http_timeout_s": 0.5}))
    patient = Client(f"127.0.0.1:{port}", PROFILE.with_values({"http_timeout_s": WAIT_S}))
    with serving(port) as (process, _):
        process.pause()
        assert hurried.register(rank(0)) == Reply("timeout")
        process.resume()
        assert patient.register(rank(0)).status == 200
        assert patient.topology().status == 503
        assert patient.register(rank(1)).status == 200
        assert patient.endpoint(0, 0, 0, 0) == Reply(200, Endpoint("127.0.0.1", 30000, 1))

        assert process.poll() is None
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0


def test_an_unfinished_request_does_not_delay_the_shutdown() -> None:
    port = free_port()
    with (
        serving(port) as (process, _),
        socket.create_connection(("127.0.0.1", port), WAIT_S) as idle,
    ):
        idle.sendall(
            b"PUT /route HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 9\r\n\r\n{"
        )
        began_s = time.monotonic()
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0
        assert time.monotonic() - began_s < WAIT_S / 2
