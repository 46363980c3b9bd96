"""How an endpoint starts and ends: bad input in one line, and nothing left behind, whatever
happened.
"""

from __future__ import annotations

import gc
import importlib.util
import re
import socket
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest
from prometheus_client import CollectorRegistry
from support import processes
from support.bootstrap_stage import Client, answering
from support.endpoint_stage import LAYOUT, LIMIT_S, PROTOCOL, REFERENCE, SOON, Stage, over
from support.manual_clock import ManualClock
from support.memory_transport import Fabric, MemoryTransport
from support.raw_clients import has_ended
from support.waiting import until

from kvpoll.harness.workers.ports import free_port
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    KVPool,
    Layout,
    PrefillEndpoint,
    Settings,
    Sizes,
)
from kvpoll.runtime.api.metrics import serve
from kvpoll.runtime.observability.metrics_server import METRICS
from kvpoll.runtime.system.own_host import own_token
from kvpoll.spec.source import BadInput

pytestmark = pytest.mark.usefixtures("small_heap")


def belongings() -> tuple[set[str], set[str]]:
    """Threads and open files of this process, by what they are."""
    gc.collect()
    files = set()
    for file in Path("/proc/self/fd").iterdir():
        try:
            files.add(f"{file.name} {file.readlink()}")
        except OSError:
            continue
    return {f"{thread.name} {thread.ident}" for thread in threading.enumerate()}, files


@contextmanager
def nothing_left() -> Iterator[None]:
    """What runs here leaves no thread and no open file."""
    before = belongings()
    yield
    left: list[Any] = []

    def is_gone() -> bool:
        after = belongings()
        left[:] = [after[0] - before[0], after[1] - before[1]]
        return not any(left)

    until(is_gone, lambda: f"the end of what was left behind: {left}")


def settings(**given: Any) -> Settings:
    return Settings(
        **{"layout": LAYOUT, "transport": MemoryTransport, "options": {"fabric": Fabric()}, **given}
    )


TWO = replace(LAYOUT, tp_rank=1, tp_size=2)
OTHER_POOL = KVPool.on_host(Layout((0,), pages=1, page_tokens=4, heads=2, head_dim=16, rows=1))


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"profile": "referense"}, "did you mean 'reference'"),
        ({"numbers": {"waiting_timeouts": 3}}, "did you mean 'waiting_timeout_s'"),
        ({"numbers": {"waiting_timeout_s": "soon"}}, "waiting_timeout_s must be a non-negative number, got 'soon'"),
        ({"numbers": {"waiting_timeout_s": float("inf")}}, "got inf"),
        ({"numbers": {"identity": "romo"}}, "identity cannot be 'romo' (did you mean 'room'?)"),
        ({"transport": "shn", "options": {}}, "unknown transport 'shn' (did you mean 'shm'?)"),
        ({"transport": "tcp", "options": {"line": 2}}, "the transport tcp has no option 'line'"),
        ({"transport": "tcp", "options": {"host": "192.0.2.1"}}, "tcp: cannot listen on 192.0.2.1"),
        ({"transport": "mooncake", "options": {}}, "mooncake"),
        ({"port": 70_000}, "port 70000 does not exist"),
        ({"host": "192.0.2.1", "secret": b"x", "allowed_prefills": ["*"]}, "cannot listen here"),
        ({"host": "0.0.0.0"}, "can be reached by others and there is no secret"),
        ({"advertise": "0.0.0.0"}, "no address that peers can connect to"),
        ({"layout": TWO}, "TP rank 1 of 2, the endpoint of TP rank 0 of 1"),
        ({"layout": TWO, "tp": 1}, "tp rank 1 does not exist where the tp size is 1"),
        ({"sizes": Sizes(dp=0)}, "dp size 0"),
        ({"layout": replace(LAYOUT, tp_size=2), "sizes": Sizes(tp=2)}, "an engine of 2 ranks needs an epoch"),
        ({"pool": OTHER_POOL}, "another layout"),
        ({"secret": b""}, "the secret has 0 bytes"),
        ({"secret": b"x" * 65}, "the secret has 65 bytes"),
        ({"epoch": -1}, "epoch -1"),
        ({"secret": "abc"}, "the secret is text; give bytes"),
        ({"trace": Path("/nowhere/at/all.jsonl")}, "the trace cannot be written"),
        ({"trace": "/nowhere/at/all.jsonl"}, "the trace cannot be written"),
        ({"trace": Path("/dev/full")}, "the trace cannot be written: No space left"),
        ({"trace": Path("/tmp")}, "the trace cannot be written: Is a directory"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("side", ["prefill", "decode"])
def test_what_cannot_be_is_one_line_and_leaves_nothing(
    side: str, given: dict[str, Any], says: str
) -> None:
    if given.get("transport") == "mooncake" and importlib.util.find_spec("mooncake") is not None:
        pytest.skip("mooncake is installed here, so it is not missing")
    if says.startswith("tcp: cannot listen") and side == "prefill":
        pytest.skip("only decode listens for KV")
    with nothing_left(), pytest.raises(BadInput) as caught:
        made = PrefillEndpoint if side == "prefill" else DecodeEndpoint
        made(settings(**({"bootstrap": "127.0.0.1:9"} if side == "prefill" else {}), **given))
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({}, "bootstrap server is not given"),
        ({"bootstrap": "nowhere"}, "nowhere"),
        ({"bootstrap": "127.0.0.1:99999"}, "99999"),
        ({"bootstrap": "http://127.0.0.1:8998/route"}, "give HOST:PORT"),
        ({"bootstrap": "127.0.0.1:9", "name": "mine"}, "named by its bootstrap address"),
    ],
)
def test_a_prefill_endpoint_needs_the_address_of_its_server(
    given: dict[str, Any], says: str
) -> None:
    with nothing_left(), pytest.raises(BadInput, match=says):
        PrefillEndpoint(settings(**given))


def test_a_decode_that_could_compare_no_weights_does_not_start() -> None:
    unnamed = replace(LAYOUT, weights="", model="a description")
    with nothing_left(), pytest.raises(BadInput, match=r"names no weights.*weights=weights_digest"):
        DecodeEndpoint(settings(layout=unnamed))
    DecodeEndpoint(settings(layout=replace(unnamed, weights="a label"))).close()
    DecodeEndpoint(settings(layout=replace(unnamed, stamped=("weights",)))).close()


def test_a_decode_endpoint_has_a_name_of_its_own() -> None:
    with pytest.raises(BadInput, match="'a/b' has a slash"):
        DecodeEndpoint(settings(name="a/b"))
    with pytest.raises(BadInput, match="bootstrap is for prefill"):
        DecodeEndpoint(settings(bootstrap="127.0.0.1:9"))
    with pytest.raises(BadInput, match="shorten it"):
        DecodeEndpoint(settings(name="n" * 1000))
    with DecodeEndpoint(settings()) as one, DecodeEndpoint(settings()) as other:
        assert one.node != other.node, "two in one process are not one in two lives"


def test_a_taken_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, nothing_left():
        port = taken.getsockname()[1]
        with pytest.raises(
            BadInput,
            match=f"{port}: cannot listen here: Address already in use; choose another port",
        ):
            DecodeEndpoint(settings(port=port))
        with DecodeEndpoint(settings()) as decode:
            with pytest.raises(BadInput, match=f"metrics: cannot listen on 127.0.0.1:{port}"):
                decode.serve_metrics(port)
            with pytest.raises(BadInput, match="port 65536 does not exist"):
                decode.serve_metrics(65_536)


def test_a_pool_that_is_too_small() -> None:
    from kvpoll.runtime.transports.shm import allocate

    with pytest.raises(
        BadInput, match=r"bytes are too few for the layout, which takes \d+; give more memory"
    ):
        KVPool.on_host(LAYOUT, allocate(LAYOUT.total_bytes - 1))


def test_a_server_that_is_not_there() -> None:
    with nothing_left():
        address = f"127.0.0.1:{free_port()}"
        with PrefillEndpoint(settings(bootstrap=address)) as prefill:
            with pytest.raises(
                BadInput,
                match=f"{address}: this rank is not registered after 0.1 s .*start the server",
            ):
                prefill.wait_registered(0.1)
            assert not prefill.health()["ok"] and prefill.health()["state"] == "registering"
        with (
            DecodeEndpoint(settings()) as decode,
            pytest.raises(BadInput, match=f"{address}: no topology .refused"),
        ):
            decode.check(address)


def test_a_server_that_never_answers_delays_only_its_own_requests() -> None:
    """It takes connections and is silent. Other requests go on, and close does not wait for it."""
    with Stage() as stage, answering() as silent:
        stuck = stage.decode.admit(1, silent)
        stage.served(room=2)
        assert stuck.poll() == KVPoll.Bootstrapping
        began = time.monotonic()
        stage.decode.close()
        assert time.monotonic() - began < 15, (
            "bounded; the silent server would have held it for http_timeout_s each"
        )
        assert stuck.poll() == KVPoll.Failed and stuck.failure == "endpoint_closed"


def test_a_wrong_token_is_said_at_once() -> None:
    with nothing_left(), BootstrapServer(PROTOCOL, REFERENCE, port=0, token="right") as server:
        with (
            PrefillEndpoint(settings(bootstrap=server.address, token="wrong")) as prefill,
            pytest.raises(BadInput, match=r"may not register .*401.*; give the server's token"),
        ):
            prefill.wait_registered(LIMIT_S)
        with PrefillEndpoint(settings(bootstrap=server.address, token="right")) as prefill:
            prefill.wait_registered(LIMIT_S)


def test_another_secret_is_a_stranger() -> None:
    """Decode's metadata is dropped and counted; decode names the cause. No timer of a minute."""
    with Stage(numbers=SOON, prefill={"secret": b"one"}, decode={"secret": b"other"}) as stage:
        source, target = stage.admit()
        assert (
            target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            or target.poll() == KVPoll.WaitingForInput
        )
        if target.poll() == KVPoll.WaitingForInput:
            target.publish([1])
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (target.failure or "").startswith("wrong_secret")
        until(lambda: stage.prefill.host.plane.dropped["stranger"], "a stranger being counted")
        source.abort()


@pytest.mark.parametrize(
    ("decode", "says"),
    [
        (
            replace(LAYOUT, page_tokens=8),
            "page size (tokens) differs: prefill has 4, decode has 8; start both",
        ),
        (
            replace(LAYOUT, dtype="float16"),
            "KV dtype differs: prefill has bfloat16, decode has float16; start both",
        ),
    ],
)
def test_sides_that_do_not_fit_are_told_before_and_at_run_time(decode: Layout, says: str) -> None:
    with Stage(decode={"layout": decode}) as stage:
        with pytest.raises(BadInput, match=re.escape(f"{stage.address}: {says}")):
            stage.decode.check(stage.address)
        _, target = stage.admit()
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (target.failure or "").startswith(f"topology_mismatch: {says}")


def test_topologies_that_do_not_fit() -> None:
    three = replace(LAYOUT, heads=6, tp_size=3, tp_rank=2)
    two = replace(LAYOUT, heads=6, tp_size=2)
    with Stage(
        prefill={"layout": two, "sizes": Sizes(tp=2), "epoch": 1},
        decode={"layout": three, "sizes": Sizes(tp=3), "tp": 2, "epoch": 1},
    ) as stage:
        until(lambda: stage.prefill.rank.can_serve(), "the one rank being registered")
        other = PrefillEndpoint(
            settings(
                bootstrap=stage.address,
                layout=replace(two, tp_rank=1),
                sizes=Sizes(tp=2),
                tp=1,
                epoch=1,
            )
        )
        with other:
            other.wait_registered(LIMIT_S)
            with pytest.raises(
                BadInput, match="TP size differs: prefill has 2, decode has 3; one must divide"
            ):
                stage.decode.check(stage.address)
            _, target = stage.admit()
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            assert "TP size differs" in (target.failure or "")


@pytest.mark.parametrize(
    ("decode", "says"),
    [
        (replace(LAYOUT, heads=4), "number of KV heads differs: prefill has 2, decode has 4"),
        (replace(LAYOUT, order="HND"), "page order differs"),
        (replace(LAYOUT, layers=(0,)), "layers differ: decode lacks 1"),
    ],
)
def test_layouts_that_do_not_fit_fail_the_request_before_its_kv_is_computed(
    decode: Layout, says: str
) -> None:
    """No server knows these; prefill sees them in decode's metadata, and both sides say why."""
    with Stage(decode={"layout": decode}) as stage:
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([1])
        assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (source.failure or "").startswith(f"layout_mismatch: {says}")
        assert (target.failure or "").startswith(f"layout_mismatch: {says}")
        over(source, target)
        early = stage.decode.admit(900, stage.address)
        assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        early.publish([2])
        until(
            lambda: 900 in stage.prefill.rank.rooms, "the metadata being there before its request"
        )
        late = stage.prefill.admit(900)
        assert late.wait(timeout_s=LIMIT_S) == KVPoll.Failed and says in (late.failure or "")
        over(late, early)


def test_sides_of_different_transports() -> None:
    with Stage(decode={"transport": "tcp", "options": {}}) as stage:
        source, target = stage.admit()
        assert target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        target.publish([1])
        assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert (target.failure or "").startswith("layout_mismatch: memory:")


# -- the end


@pytest.mark.parametrize("transport", ["memory", "shm", "tcp"])
def test_what_was_used_and_closed_leaves_nothing(transport: str) -> None:
    with nothing_left():
        given: dict[str, Any] = {} if transport == "memory" else {"transport": transport}
        with Stage(**given) as stage:
            stage.served()
            port = stage.decode.serve_metrics(0)
            with socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S) as reader:
                reader.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
                assert b"200" in reader.recv(64)
        del stage


def test_damaged_requests_for_metrics_write_no_traceback(capfd: pytest.CaptureFixture[str]) -> None:
    """Twenty lines for each of them stood in the log of the engine. Connections that ask nothing
    make room.
    """
    port, close = serve(CollectorRegistry(), 0, "127.0.0.1")
    with ExitStack() as stack:
        address = ("127.0.0.1", port)
        idle = [
            stack.enter_context(socket.create_connection(address, LIMIT_S))
            for _ in range(METRICS.connections + 1)
        ]
        until(lambda: sum(map(has_ended, idle)) == 1, "the one beyond the limit makes room")
    for damaged in (b"GET /metrics HTTP/1.0\r\n", b"\xff" * 70_000, b"GET"):
        with socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S) as stranger:
            # a reset
            stranger.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            stranger.sendall(damaged)
    with socket.create_connection(("127.0.0.1", port), timeout=LIMIT_S) as reader:
        reader.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert b"200" in reader.recv(64)
    close()
    assert capfd.readouterr().err == ""


def test_close_tells_the_peers_and_ends_what_was_under_way() -> None:
    """Decode hears at once that prefill is gone, each room with its cause; nobody waits for a
    timer.
    """
    with Stage(moving=False) as stage:
        source, target = stage.ready()
        waiting = stage.prefill.admit(60)
        source.send([0], last=False)
        until(lambda: source.poll() == KVPoll.Transferring, "the write being posted")
        stage.moving = True
        stage.prefill.close()
        stage.prefill.close()
        assert source.poll() == waiting.poll() == KVPoll.Failed
        assert source.failure == waiting.failure == "endpoint_closed"
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        assert target.failure in ("endpoint_closed", "prefill_lost")
        assert target.wait_pages_returned(LIMIT_S)
        assert stage.prefill.admit(61).failure == "endpoint_closed"
        source.release()
        waiting.abort()
        assert stage.prefill.health()["state"] == "closed" and not stage.prefill.health()["ok"]
        with pytest.raises(BadInput, match=r"no topology .404|no topology .503"):
            stage.decode.check(stage.address)


def test_goodbye_frees_what_its_peer_kept_in_quarantine() -> None:
    """The acknowledgement of an abort is lost, so decode keeps the pages; prefill drains, and says
    goodbye.
    """
    with (
        ManualClock() as clock,
        Stage(moving=False, numbers={**SOON, "heartbeat_interval_s": 30}) as stage,
    ):
        source, target = stage.ready()
        source.send([0, 1], last=True)
        until(lambda: source.poll() == KVPoll.Transferring, "the write being posted")
        send = stage.prefill.host.send
        stage.prefill.host.send = lambda node, to, message, *rest: (  # type: ignore[method-assign]
            None if type(message).__name__ == "AbortAck" else send(node, to, message, *rest)
        )
        target.abort("client left")
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        target.release()
        stage.moving = True
        assert source.wait_pages_returned(LIMIT_S)
        source.release()
        clock.advance(1.0)
        assert not target.has_returned_pages, "nothing proves to decode that the writer is quiet"
        assert stage.decode.health()["quarantined_pages"] == 2 and not target.is_over
        assert not stage.decode.drain(0.05), "and it cannot say that it is drained"
        assert stage.prefill.drain(LIMIT_S)
        stage.prefill.close()
        assert target.wait_pages_returned(LIMIT_S), "Goodbye is the proof"
        assert stage.decode.health()["quarantined_pages"] == 0
        assert stage.decode.drain(LIMIT_S)


def test_drain_lets_requests_finish_and_takes_no_more() -> None:
    with Stage(moving=False) as stage:
        source, target = stage.ready()
        source.send([0, 1], last=True)
        assert not stage.prefill.drain(0.05)
        assert stage.prefill.health()["state"] == "draining" and not stage.prefill.health()["ok"]
        assert stage.prefill.admit(7).failure == "endpoint_draining"
        until(lambda: _unlisted(stage), "the server not listing it any more")
        stage.moving = True
        assert target.wait(timeout_s=LIMIT_S) == source.wait(timeout_s=LIMIT_S) == KVPoll.Success
        source.release()
        target.release()
        assert stage.prefill.drain(LIMIT_S) and stage.decode.drain(LIMIT_S)


def test_requests_of_the_successor_do_not_wait_for_a_prefill_that_drains() -> None:
    """Decode went on asking the one that it knew, which kept what it was told until
    the deadline.
    """
    with Stage(numbers=SOON, transport="shm") as stage:
        source, target = stage.ready()
        early = stage.decode.admit(50, stage.address)
        assert early.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
        early.publish([5])
        until(lambda: 50 in stage.prefill.rank.rooms, "the old one being told")
        with stage.prefill as old:
            stage.prefill = PrefillEndpoint(old.settings)
            stage.prefill.wait_registered(LIMIT_S)
            assert not old.drain(0.0)
            late = stage.decode.admit(51, stage.address)
            assert late.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
            late.publish([6])
            until(
                lambda: (
                    late.poll() == KVPoll.Failed
                    or (51, 0) in stage.prefill.rank.decodes.destinations
                ),
                "its end, or its arrival at the successor",
            )
            for transfer in (early, late) if late.poll() == KVPoll.Failed else (early,):
                assert transfer.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                # On a busy machine decode may hear of the successor first.
                assert transfer.failure in ("never_opened: this prefill drains", "prefill_lost")
            source.send([0, 1], last=True)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
            over(source, target, early, late)
            assert old.drain(LIMIT_S)
            known = stage.decode.rank.peers.find(old.node, old.epoch)
            until(lambda: known.has_ended, "decode having heard its goodbye")
            stage.served()
        stage.served()


def _unlisted(stage: Stage) -> bool:
    try:
        stage.decode.check(stage.address)
    except BadInput:
        return True
    return False


def test_a_draining_rank_is_not_listed_again_when_the_server_restarts() -> None:
    with ManualClock() as clock, Stage(numbers=SOON) as stage:
        source, target = stage.ready()
        stage.prefill.drain(0.0)
        until(lambda: _unlisted(stage), "the server not listing it any more")
        port = stage.server.port
        stage.server.close()
        with BootstrapServer(PROTOCOL, REFERENCE, port=port) as stage.server:
            clock.advance(1.5)  # several rounds of probes of the server
            assert _unlisted(stage)
            source.send([0, 1], last=True)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
            over(source, target)
            assert stage.prefill.drain(LIMIT_S)


def test_a_server_that_restarts_with_its_clock_behind_is_registered_with_again() -> None:
    """Ranks took it for the life that was over, and it stayed empty."""
    with ManualClock() as clock, Stage(numbers=SOON) as stage:
        for epoch in (2000, 1500):
            stage.server.close()
            stage.server = BootstrapServer(
                PROTOCOL, REFERENCE, port=stage.server.port, epoch=epoch
            ).start()
            clock.advance_until(
                stage.server.table.__len__, f"the rank being listed in epoch {epoch}"
            )
        assert not _unlisted(stage)


def test_a_server_that_forgot_everything_is_registered_with_again() -> None:
    """It starts late, then is restarted with an empty table: the rank comes back by itself,
    requests go on.
    """
    port = free_port()
    fabric = Fabric()
    quick = {"numbers": {**SOON, "register_backoff_first_s": 0.05}, "options": {"fabric": fabric}}
    with PrefillEndpoint(settings(bootstrap=f"127.0.0.1:{port}", **quick)) as prefill:
        until(lambda: prefill.host.last_answer is not None, "a first refusal")
        assert not prefill.health()["ok"]
        for _ in range(2):
            with (
                BootstrapServer(PROTOCOL, REFERENCE, port=port),
                DecodeEndpoint(settings(**quick)) as decode,
            ):
                until(lambda: not _refused(decode, f"127.0.0.1:{port}"), "its being listed")
                target = decode.admit(5, f"127.0.0.1:{port}")
                assert (
                    target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
                )
                target.release()


def test_ranks_that_were_refused_together_come_back_apart() -> None:
    with Stage() as stage:
        delays_s = [
            each.host.jitter(each.host.rank, 8.0, 0.75, 1.0)
            for each in (stage.prefill, stage.decode)
        ]
        assert 6.0 <= min(delays_s) < max(delays_s) <= 8.0


def test_a_rank_that_was_taken_out_of_the_table_comes_back() -> None:
    """DELETE /route left it unlisted for ever, while it said "registered"."""
    with ManualClock() as clock, Stage(numbers=SOON) as stage:
        info = stage.prefill.host.info
        assert info is not None
        operator = Client(stage.address, REFERENCE, own_token())
        assert operator.unregister(info.coordinate, info.process_epoch).status == 200
        missed = "kvpoll_bootstrap_refused_total", {"reason": "unknown_rank"}
        clock.advance_until(
            lambda: stage.server.metrics.get_sample_value(*missed),
            "its hearing that it is not listed",
        )
        clock.advance_until(lambda: operator.health(info).status == 200, "its being listed again")
        stage.served()


def test_a_stranger_takes_no_rank_out_and_registers_none() -> None:
    """He took the place of a rank, was sent decode's metadata, and wrote to pages with what he read
    there.
    """
    with Stage() as stage:
        info = stage.prefill.host.info
        assert info is not None and info.process_epoch is not None
        stranger = Client(stage.address, REFERENCE)
        next_life = msgspec.structs.replace(info, process_epoch=info.process_epoch + 1)
        assert (
            stranger.register(next_life).status
            == stranger.unregister(info.coordinate).status
            == 401
        )
        assert stranger.health(info).status == 200


def _refused(decode: DecodeEndpoint, address: str) -> bool:
    try:
        decode.check(address)
    except BadInput:
        return True
    return False


def test_an_engine_that_embeds_an_endpoint_loads_nothing_else() -> None:
    """No cluster, bench, judge, simulator or server, and none of their libraries."""
    work = f"""
import sys
from kvpoll.runtime import DecodeEndpoint, Layout, PrefillEndpoint, Settings
layout = {LAYOUT!r}
for transport in ("shm", "tcp"):
    DecodeEndpoint(Settings(layout, transport=transport)).close()
    PrefillEndpoint(Settings(layout, bootstrap="127.0.0.1:9", transport=transport)).close()
print(*sys.modules)
"""
    told = processes.run(processes.python("-c", work))
    loaded = set(told.stdout.split())
    assert "kvpoll.runtime.api.endpoint" in loaded, told.stderr
    packages = {name.split(".")[1] for name in loaded if name.startswith("kvpoll.")}
    assert packages == {"runtime", "spec", "statemachine", "lazy"}
    assert not loaded & {
        "kvpoll.harness.cluster",
        "kvpoll.runtime.bootstrap.server",
        "kvpoll.runtime.hosting.live_watch",
    }
    assert not loaded & {
        "aiohttp.web",
        "joblib",
        "matplotlib",
        "rich",
        "scipy",
        "simpy",
        "torch",
        "transitions",
    }


def test_a_prefill_that_others_will_look_for_in_vain_is_told_so(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Its bootstrap server is for other hosts, and it listens on loopback."""
    with PrefillEndpoint(Settings(LAYOUT, bootstrap="localhost.localdomain:1")) as prefill:
        told = f"{prefill.node}: others will look for this rank at 127.0.0.1, where only this host finds it; "
    assert told + "give host, or advertise" in caplog.messages


def test_prefill_is_not_drained_while_it_keeps_a_chunk_that_was_never_computed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvpoll.statemachine.prefill.chunks.READY_PAUSE_S", 0.3)
    with Stage() as stage:
        source, _ = stage.ready()
        source.send([0], after=lambda: False)
        source.release()
        assert stage.prefill.drain(LIMIT_S) and source.is_over
