"""What the fence assumes of NIXL and Mooncake. ``make check-newest`` runs it on their newest wheels."""

import os
import re
import signal
import time
from fnmatch import filter as matching
from functools import partial
from pathlib import Path

import pytest
from support.emulated_cuda import driver
from support.waiting import until
from system.cuda.cuda_ranks import (
    FABRIC,
    NEIGHBOUR,
    Cluster,
    on_another_machine,
    outcome,
    paths,
    with_a_nic,
)

from kvpoll.runtime.transports.agents.agent_peer import AgentPeer

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

QUIET_S = 2.0
MNNVL = {"UCX_TLS": "cuda_copy,cuda_ipc,tcp", "UCX_CUDA_IPC_ENABLE_MNNVL": "y"}
UNMAPPABLE = (FABRIC, {"rack": 2})
"""Prefill and decode on one host, with a cache that CUDA IPC cannot open."""


def pausing_before_each_read(pid):
    begin = AgentPeer.begin

    def begin_after_pause(peer, part, tag):
        os.kill(pid, signal.SIGSTOP)
        until(lambda: "T (stopped)" in Path(f"/proc/{pid}/status").read_text(), "the pause")
        return begin(peer, part, tag)

    AgentPeer.begin = begin_after_pause


@pytest.mark.parametrize(
    ("transport", "variables", "machines", "way"),
    [
        ("nixl", {}, ({}, {}), "reads"),
        ("nixl", {}, UNMAPPABLE, "tcp"),
        ("nixl", {"UCX_PROTOS": "all", "UCX_PROTO_EMULATION_ENABLE": "y"}, UNMAPPABLE, "tcp"),
        ("nixl", MNNVL, (FABRIC, NEIGHBOUR), "reads"),
        ("nixl", MNNVL, ({"rack": 1}, NEIGHBOUR), "tcp"),
        ("mooncake", {"MC_INTRANODE_NVLINK": "1"}, ({}, {}), "reads"),
    ],
    ids=["nixl", "unmappable", "all-protocols", "gb200", "gb200-cudaMalloc", "mooncake"],
)
def test_no_read_needs_prefill_to_run(tmp_path, transport, variables, machines, way):
    """A prefill that takes part in a read can do so after the fence, too."""
    with Cluster(tmp_path, transport, variables) as cluster:
        prefill = cluster.prefill(**machines[0])
        pause = partial(pausing_before_each_read, prefill.pid)
        decode = cluster.decode(prepare=pause, **machines[1])
        room = cluster.begin(prefill, decode, chunks=1)
        until(lambda: decode.call("has_kv", room), "the KV")
        assert paths(decode) == [way]


def pausing_with_every_protocol(pid):
    from kvpoll.runtime.transports.nixl import protocols

    protocols.pattern = lambda names: "all"
    pausing_before_each_read(pid)


def test_control_without_the_allow_list_a_read_waits_for_prefill(tmp_path):
    """If this fails with a new NIXL, its UCX no longer has ``get/rndv`` on by default."""
    with Cluster(tmp_path, "nixl", {}) as cluster:
        prefill = cluster.prefill(**UNMAPPABLE[0])
        prepare = partial(pausing_with_every_protocol, prefill.pid)
        decode = cluster.decode(prepare=prepare, **UNMAPPABLE[1])
        room = cluster.begin(prefill, decode, chunks=1)
        until(lambda: paths(decode) == ["reads"], "the proof")
        time.sleep(QUIET_S)
        assert not decode.call("has_kv", room)


def test_the_allow_list_matches_no_other_protocol_of_this_ucx():
    """Its pattern is wider than the list, so a new protocol with a similar name would match."""
    from kvpoll.runtime.transports.nixl import protocols

    (library,) = Path(driver.FOLDER).glob("nixl_cu12.libs/libucp*")
    strings = library.read_bytes().decode("latin-1").split("\0")
    names = {each for each in strings if re.fullmatch(r"[\w/]+", each)}
    allowed = {protocols.PLACEHOLDER, *protocols.READS}
    assert set(matching(names, protocols.pattern(sorted(allowed)))) == allowed


def as_a_remote_writer_that_pauses(prepare):
    """Pause this prefill once, just before it hands pages to the library."""
    on_another_machine()
    prepare()
    begin = AgentPeer.begin

    def pause_and_begin(peer, part, tag):
        AgentPeer.begin = begin
        signal.raise_signal(signal.SIGSTOP)
        # Without its write, the part reaches the library even if the abort has arrived by now.
        return peer._start(part, write=None)

    AgentPeer.begin = pause_and_begin


@pytest.mark.parametrize(
    ("transport", "variables", "prepare"),
    [
        ("nixl", {"UCX_TLS": "tcp,cuda_copy"}, with_a_nic),
        ("mooncake", {"MC_FORCE_TCP": "1"}, int),
    ],
    ids=["nixl", "mooncake"],
)
def test_a_paused_writer_reaches_no_page_after_the_fence(tmp_path, transport, variables, prepare):
    with Cluster(tmp_path, transport, variables) as cluster:
        prefill = cluster.prefill(prepare=partial(as_a_remote_writer_that_pauses, prepare))
        decode = cluster.decode(prepare=prepare, node=9)
        room = cluster.begin(prefill, decode, chunks=1)
        status = Path(f"/proc/{prefill.pid}/status")
        until(lambda: "T (stopped)" in status.read_text(), "the pause")
        assert paths(decode) == ["writes"]

        decode.call("abort_request", (room, 0))
        until(lambda: decode.call("held") == 0, "the fence")
        assert decode.call("count", "device_waits"), "for the copies that the library has queued"
        prefill.resume()
        assert outcome(prefill, room) != "ok"
        time.sleep(QUIET_S)
        assert decode.call("overwritten") == 0


@pytest.mark.parametrize(
    ("transport", "variables"), [("nixl", {}), ("mooncake", {"MC_INTRANODE_NVLINK": "1"})]
)
def test_close_returns_while_a_read_waits_for_a_hung_gpu(tmp_path, transport, variables):
    with Cluster(tmp_path, transport, variables) as cluster:
        prefill = cluster.prefill()
        decode = cluster.decode()
        decode.call("stall_gpu")
        cluster.begin(prefill, decode, chunks=1)
        until(lambda: decode.call("count", "queued") > 1, "the test read")
        decode.call("close_endpoint")
        assert decode.call("count", "imported_bytes"), "which the queued copy still reads"
