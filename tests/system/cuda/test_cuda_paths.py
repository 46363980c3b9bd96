"""The libraries' own CUDA code: when KV leaves its path, and what a fault does on that path."""

import os
import time
from functools import partial
from pathlib import Path

import pytest
from support.emulated_cuda import driver
from support.waiting import until
from system.cuda.cuda_ranks import (
    FABRIC,
    LAYOUT,
    NEIGHBOUR,
    NUMBERS,
    Cluster,
    outcome,
    paths,
    with_a_nic,
    with_nvlink_between_nodes,
)

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

ONE_NODE = "nixl", {}
GB200 = "nixl", {"UCX_TLS": "cuda_copy,cuda_ipc,tcp", "UCX_CUDA_IPC_ENABLE_MNNVL": "y"}
NVLINK = "mooncake", {"MC_INTRANODE_NVLINK": "1"}
MAPPED = pytest.mark.parametrize(
    ("recipe", "here", "there"),
    [(ONE_NODE, {}, {}), (GB200, FABRIC, NEIGHBOUR), (NVLINK, {}, {})],
    ids=["nixl", "nixl-gb200", "mooncake"],
)
STALE_CACHE = {"UCX_CUDA_IPC_CACHE": "y", "MOCK_NIXL": "previous"}
"""The cache of NIXL 1.6.0 no longer mistakes a process for a dead one with the same id."""
BOTH = pytest.mark.parametrize("recipe", [ONE_NODE, NVLINK], ids=["nixl", "mooncake"])


def stall_in_a_read(cluster, prefill, decode):
    """Begin a request, and stop decode's GPU while copies of it are queued."""
    decode.call("set", "copies_left", 3)
    room = cluster.begin(prefill, decode, chunks=1)
    until(
        lambda: decode.call("count", "copies_left") == 0 and decode.call("count", "queued"),
        "queued copies",
    )
    return room


@pytest.mark.parametrize(
    ("recipe", "here", "there"),
    [
        (GB200, {"rack": 1}, NEIGHBOUR),
        (GB200, FABRIC, {"rack": 2, "node": 9}),
        (("nixl", {"UCX_TLS": "tcp,sm,cuda_copy"}), {}, {}),
        (NVLINK, {}, {"node": 9}),
    ],
    ids=["cudaMalloc", "two-racks", "no-ipc", "mooncake-two-nodes"],
)
def test_what_cannot_be_mapped_is_sent_and_prefill_outlives_its_decode(
    tmp_path, recipe, here, there
):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode, successor = (
            cluster.prefill(**here),
            cluster.decode(**there),
            cluster.decode(**there),
        )
        assert cluster.serve(prefill, decode) == {"ok"}
        assert paths(decode) == ["tcp"] and decode.call("count", "peer_bytes") == 0
        assert "WARNING:kvpoll.runtime:event=data_path" in decode.place.log.read_text()
        decode.call("die_at_first_byte")
        room = cluster.begin(prefill, decode, pages=120, chunks=60)
        assert outcome(prefill, room) != "ok"
        assert cluster.serve(prefill, successor) == {"ok"}


def with_late_handshakes(flag):
    """Prefill's UCX answers only once this file exists."""
    from kvpoll.runtime.transports.agents import agent_peer
    from kvpoll.runtime.transports.nixl import NixlAgent
    from kvpoll.runtime.transports.reading.checking_peer import CheckingPeer
    from kvpoll.statemachine.decode import path_checks

    progress = NixlAgent.progress
    NixlAgent.progress = lambda self: flag.exists() and progress(self)
    CheckingPeer.test_limit_s, agent_peer.FRESH_AFTER_S, path_checks.RETRY_S = 0.5, 0.25, 600


def test_a_prefill_sends_its_kv_only_until_its_ucx_answers(tmp_path):
    with Cluster(tmp_path, *ONE_NODE) as cluster:
        prepare = partial(with_late_handshakes, tmp_path / "answers")
        prefill, decode = cluster.prefill(prepare=prepare), cluster.decode(prepare=prepare)
        assert cluster.serve(prefill, decode) == cluster.serve(prefill, decode) == {"ok"} and paths(
            decode
        ) == ["tcp"]
        (tmp_path / "answers").touch()
        until(
            lambda: cluster.serve(prefill, decode) == {"ok"} and paths(decode) == ["reads"],
            "the proof",
        )


def test_mooncakes_nvlink_refuses_to_be_written_to(tmp_path):
    with Cluster(tmp_path, *NVLINK) as cluster:
        decode = cluster.decode(settings={"options": {"reads": False}})
        until(lambda: decode.status, "the refusal")
        assert "decode must read" in decode.place.log.read_text()


@pytest.mark.parametrize(
    ("recipe", "prepare"),
    [
        (("nixl", {"UCX_CUDA_IPC_CACHE": "y"}), int),
        (("mooncake", {"MC_FORCE_MNNVL": "1", "MOCK_NIXL": "previous"}), with_nvlink_between_nodes),
    ],
    ids=["cached", "mooncake-gb200"],
)
def test_memory_that_could_not_be_unmapped_is_not_mapped_if_keep_mappings_is_false(
    tmp_path, recipe, prepare
):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill = cluster.prefill(prepare=prepare)
        decode = cluster.decode(prepare=prepare, settings={"options": {"keep_mappings": False}})
        assert cluster.serve(prefill, decode) == {"ok"}
        assert (paths(decode), decode.call("count", "imports")) == (["tcp"], 0)
        assert "mappings_refused" in decode.place.log.read_text()


def test_the_death_of_one_prefill_costs_another_no_mapping(tmp_path):
    with Cluster(tmp_path, *ONE_NODE) as cluster:
        victim, other, decode = cluster.prefill(), cluster.prefill(), cluster.decode()
        assert cluster.serve(victim, decode) == cluster.serve(other, decode) == {"ok"}
        imports = decode.call("count", "imports")
        victim.kill()
        until(lambda: decode.call("reading_threads") == 1, "the end of its connection")
        time.sleep(2 * NUMBERS["drain_timeout_s"])  # after which a fence would have begun
        assert cluster.serve(other, decode) == {"ok"}
        assert (decode.call("count", "imports"), decode.call("generations"), paths(decode)) == (
            imports,
            [0],
            ["reads"],
        )


def without_claims():
    from kvpoll.statemachine.decode import mapping_claims as claims

    claims.Claims.take = lambda *given: None


def without_any_check():
    from kvpoll.runtime.transports.reading import checking_peer

    without_claims()
    checking_peer.CheckingPeer.differs = lambda *given: False


@pytest.mark.parametrize(
    ("variables", "prepare", "way", "ends"),
    [
        ({}, int, "reads", {"ok"}),
        ({"MOCK_NIXL": "oldest"}, int, "tcp", {"ok"}),
        ({"MOCK_NIXL": "oldest"}, with_a_nic, "rdma_reads", {"ok"}),
        ({"UCX_CUDA_IPC_CACHE": "y"}, with_a_nic, "rdma_reads", {"ok"}),
        (STALE_CACHE, without_claims, "tcp", {"ok"}),
        (STALE_CACHE, without_any_check, "reads", {"ok", "wrong bytes"}),
    ],
    ids=["default", "oldest", "oldest-nic", "cached-nic", "only-samples", "mutant"],
)
def test_a_successor_with_the_same_pid_and_addresses_is_not_read_through_a_stale_mapping(
    tmp_path, variables, prepare, way, ends
):
    with Cluster(tmp_path, "nixl", GB200[1] | variables) as cluster:
        decode = cluster.decode(prepare=prepare, **NEIGHBOUR)
        decode.call("health")
        first = cluster.prefill(node=1, **FABRIC)
        assert cluster.serve(first, decode) == {"ok"}
        pid, addresses, bootstrap = first.pid, first.call("addresses"), cluster.bootstrap()
        first.kill()
        until(lambda: not decode.call("reading_threads"), "the end of the connection")
        assert os.getpid() == 1, "only in a PID namespace of its own"
        decode.pause()  # a new thread would take the id
        Path("/proc/sys/kernel/ns_last_pid").write_text(str(pid - 1))
        second = cluster.prefill(bootstrap, node=2, **FABRIC)
        decode.resume()
        assert (second.pid, second.call("addresses")) == (pid, addresses)
        assert cluster.serve(second, decode) == ends and paths(decode) == [way]


def looking_alike():
    from kvpoll.statemachine.decode.mapping_claims import Claim

    Claim.collides = lambda self, other: self.process != other.process


def test_prefill_does_not_write_through_a_mapping_that_may_be_another_decodes(tmp_path):
    with Cluster(tmp_path, *ONE_NODE) as cluster:
        prefill = cluster.prefill(prepare=looking_alike)
        first, second = (cluster.decode(settings={"options": {"reads": False}}) for _ in range(2))
        assert cluster.serve(prefill, first) == {"ok"}
        assert "leave out the transport options reads=false" in " ".join(
            cluster.serve(prefill, second)
        )
        first.kill()
        until(lambda: cluster.serve(prefill, second) == {"ok"}, "the end of the first one's claim")


@MAPPED
def test_a_prefill_that_dies_under_a_read_is_unmapped_after_the_last_copy(
    tmp_path, recipe, here, there
):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, other, decode = (
            cluster.prefill(**here),
            cluster.prefill(**here),
            cluster.decode(**there),
        )
        room = stall_in_a_read(cluster, prefill, decode)
        prefill.kill()
        assert outcome(decode, room) != "ok"
        until(lambda: 1 in decode.call("generations"), "the start of the fence")
        assert decode.call("held") == 12
        decode.call("set", "copies_left", -1)
        until(
            lambda: decode.call("held") == decode.call("count", "imported_bytes") == 0,
            "pages and mappings",
        )
        assert cluster.serve(other, decode) == {"ok"} and decode.call("overwritten") == 0


@BOTH
@pytest.mark.parametrize("contact", ["first", "later"])
def test_a_prefill_that_dies_under_a_test_read_is_unmapped_after_it(tmp_path, recipe, contact):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill = cluster.prefill()
        other = cluster.prefill()
        decode = cluster.decode()
        assert cluster.serve(other if contact == "first" else prefill, decode) == {"ok"}
        time.sleep(1)  # An idle connection is tested before its next use.
        decode.call("stall_gpu")
        room = cluster.begin(prefill, decode, chunks=1)
        until(lambda: decode.call("count", "queued") > 1, "the test read")
        prefill.kill()
        assert outcome(decode, room) != "ok"
        until(lambda: decode.call("count", "device_waits"), "the fence", limit_s=40)
        assert decode.call("count", "imported_bytes")
        decode.call("resume_gpu")
        until(lambda: not decode.call("count", "imported_bytes"), "the end of the mappings")
        assert cluster.serve(other, decode) == {"ok"}
        assert decode.call("overwritten") == 0


@BOTH
def test_prefill_reuses_its_pages_under_a_read_and_decode_does_not_commit_them(tmp_path, recipe):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode = cluster.prefill(), cluster.decode()
        room = stall_in_a_read(cluster, prefill, decode)
        prefill.call("abort_request", (room, 0))
        until(lambda: prefill.call("held") == 0, "prefill's pages")
        assert "abort" in outcome(decode, room) and decode.call("held") == 12
        decode.call("set", "copies_left", -1)
        until(lambda: decode.call("held") == 0, "decode's pages")
        assert cluster.serve(prefill, decode) == {"ok"} and decode.call("overwritten") == 0


def without_waiting_for_the_gpu():
    from kvpoll.runtime.transports.reading.paths import TwoPathTransport

    TwoPathTransport._await_device = lambda self: None


@BOTH
@pytest.mark.parametrize("prepare", [int, without_waiting_for_the_gpu], ids=["", "mutant"])
def test_pages_of_a_failed_read_come_back_after_its_last_copy(tmp_path, recipe, prepare):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode = cluster.prefill(), cluster.decode(prepare=prepare)
        decode.call("set", "failing_copy", 9)
        assert outcome(decode, stall_in_a_read(cluster, prefill, decode)) != "ok"
        until(lambda: decode.call("count", "device_waits") or not decode.call("held"), "the fence")
        assert decode.call("count", "queued") and decode.call("held") == (
            12 if prepare is int else 0
        )
        if prepare is int:
            decode.call("set", "copies_left", -1)
            until(lambda: decode.call("held") == 0, "decode's pages")
            assert cluster.serve(prefill, decode) == {"ok"} and decode.call("overwritten") == 0
            assert paths(decode) == ["reads"]


@BOTH
@pytest.mark.parametrize("sizes", [(1, 2), (2, 1)], ids=str)
def test_at_unequal_tp_whole_pages_are_read_and_not_slices_of_tokens(tmp_path, recipe, sizes):
    with Cluster(tmp_path, *recipe) as cluster:
        bootstrap = cluster.bootstrap()
        prefills = [
            cluster.prefill(bootstrap, {"epoch": 1}, tp=(at, sizes[0])) for at in range(sizes[0])
        ]
        decodes = [
            cluster.decode((at, sizes[1]), settings={"epoch": 1, "name": "D"})
            for at in range(sizes[1])
        ]
        decodes[0].call("set", "copies_left", 10_000)
        assert cluster.serve(*prefills, *decodes) == {"ok"}
        assert (
            0
            < 10_000 - decodes[0].call("count", "copies_left")
            <= sizes[0] * 12 * len(LAYOUT.planes)
        )
