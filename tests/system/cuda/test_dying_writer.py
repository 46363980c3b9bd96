"""A prefill that dies while it sends KV to a GPU on another machine, without RDMA."""

import math
import signal
import time

import pytest
from support.emulated_cuda import driver
from support.waiting import until
from system.cuda.cuda_ranks import Cluster, on_another_machine, outcome, paths

from kvpoll.harness.workers.engine import Script
from kvpoll.runtime.transports.agents import agent_peer, nics

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

NO_IPC = {"UCX_TLS": "tcp,cuda_copy"}
SEND_S = 1.0


def as_a_busy_remote_prefill():
    on_another_machine()
    # After a pause it would test the connection first, and send no KV to a paused decode.
    agent_peer.IDLE_S = math.inf


def kill_prefill_while_decode_lags(cluster, decode, way):
    """Have decode find what a dead prefill has left in its sockets. Returns the room."""
    prefill = cluster.prefill(prepare=as_a_busy_remote_prefill)
    room = next(cluster.numbers)
    # The last chunk begins with the aux row. That is host memory, whose writes fail cleanly.
    held = Script(pages=120, chunks=2, is_held=True)
    prefill.call("admit_request", room, None, prefill.bootstrap, held)
    decode.call("admit_request", room, None, prefill.bootstrap, Script(pages=120))
    assert cluster.serve(prefill, decode, pages=2) == {"ok"}
    assert paths(decode) == [way]

    decode.pause()
    prefill.call("send_held", room)
    time.sleep(SEND_S)
    prefill.kill()
    decode.resume()
    return room


@pytest.mark.parametrize(
    ("transport", "variables", "way"),
    [
        ("nixl", NO_IPC, "tcp"),
        ("nixl", {"UCX_TLS": "tcp,cuda_copy,cuda_ipc"}, "tcp"),
        ("nixl", NO_IPC | {"MOCK_NIXL": "oldest"}, "tcp"),
        ("mooncake", {"MC_FORCE_TCP": "1"}, "writes"),
    ],
    ids=["nixl", "nixl-with-ipc", "nixl-oldest", "mooncake"],
)
def test_decode_frees_its_pages_and_serves_the_next_prefill(tmp_path, transport, variables, way):
    with Cluster(tmp_path, transport, variables) as cluster:
        decode = cluster.decode(node=9)
        room = kill_prefill_while_decode_lags(cluster, decode, way)
        assert outcome(decode, room) == "prefill_lost"
        until(lambda: decode.call("held") == 0, "the pages")
        assert cluster.serve(cluster.prefill(), decode) == {"ok"}
        assert decode.call("overwritten") == 0


def with_a_nic_only_here():
    nics.active = lambda names: {"mlx5_0"}


def with_a_nic_that_cannot_reach_the_gpu():
    """Like such a NIC, UCX's TCP cannot register GPU memory."""
    from support.emulated_cuda.streams import GPUS

    with_a_nic_only_here()
    for gpu in GPUS:
        gpu.has_dma_buf = False


@pytest.mark.parametrize("prepare", [with_a_nic_that_cannot_reach_the_gpu, with_a_nic_only_here])
def test_a_nic_alone_does_not_make_decode_take_writes(tmp_path, prepare):
    with Cluster(tmp_path, "nixl", NO_IPC) as cluster:
        decode = cluster.decode(node=9, prepare=prepare)
        room = kill_prefill_while_decode_lags(cluster, decode, way="tcp")
        assert outcome(decode, room) == "prefill_lost"
        until(lambda: decode.call("held") == 0, "the pages")
        assert cluster.serve(cluster.prefill(), decode) == {"ok"}


def test_by_default_mooncakes_tcp_does_not_carry_the_kv_of_a_gpu(tmp_path):
    with Cluster(tmp_path, "mooncake", {"MC_FORCE_TCP": "1"}) as cluster:
        decode = cluster.decode(node=9, settings={"options": {"reads": None}})
        room = kill_prefill_while_decode_lags(cluster, decode, way="sends")
        assert outcome(decode, room) == "prefill_lost"
        until(lambda: decode.call("held") == 0, "the pages")
        assert cluster.serve(cluster.prefill(), decode) == {"ok"}
        assert decode.call("overwritten") == 0


@pytest.mark.parametrize("option", ["reads", "tcp_fallback"])
def test_ucx_aborts_a_decode_whose_options_rule_out_the_fallback(tmp_path, option):
    with Cluster(tmp_path, "nixl", NO_IPC) as cluster:
        decode = cluster.decode(node=9, settings={"options": {option: False}})
        kill_prefill_while_decode_lags(cluster, decode, way="writes")
        until(lambda: decode.status, "the end of decode")
        assert decode.status == -signal.SIGABRT
        assert "Fatal: unexpected error" in decode.place.log.read_text()
