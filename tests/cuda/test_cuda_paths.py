"""The recipes of docs/recipes.md with the libraries' own CUDA code: which path they take, and what a fault does on it."""

import os
from pathlib import Path

import pytest
from cuda_ranks import LAYOUT, Cluster, outcome
from support.emulated_cuda import driver
from support.endpoint_stage import until

pytestmark = [
    pytest.mark.engines,
    pytest.mark.skipif(not driver.FOLDER, reason="make test-cuda installs the libraries"),
]

ONE_NODE = "nixl", {}
GB200 = "nixl", {"UCX_TLS": "cuda_copy,cuda_ipc,tcp", "UCX_CUDA_IPC_ENABLE_MNNVL": "y"}
NVLINK = "mooncake", {"MC_INTRANODE_NVLINK": "1"}
FABRIC = {"rack": 1, "allocates_fabric": True}
NEIGHBOUR = {"rack": 1, "node": 9}
MAPPED = pytest.mark.parametrize(
    ("recipe", "here", "there"),
    [(ONE_NODE, {}, {}), (GB200, FABRIC, NEIGHBOUR), (NVLINK, {}, {})],
    ids=["nixl", "nixl-gb200", "mooncake"],
)
BOTH = pytest.mark.parametrize("recipe", [ONE_NODE, NVLINK], ids=["nixl", "mooncake"])
REQUEST_BYTES = 12 * len(LAYOUT.planes) * LAYOUT.page_bytes


def paths(decode):
    return sorted(each["way"] for each in decode.call("health")["paths"].values())


def stall_in_a_read(cluster, prefill, decode):
    """Begin a request, and stop decode's GPU while copies of it are queued."""
    decode.call("set", "copies_left", 3)
    room = cluster.begin(prefill, decode, chunks=1)
    until(lambda: decode.call("count", "copies_left") == 0 and decode.call("count", "queued"), "queued copies")
    return room


@MAPPED
def test_kv_is_read_through_lasting_mappings_which_end_with_prefill(tmp_path, recipe, here, there):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode = cluster.prefill(**here), cluster.decode(**there)
        assert cluster.serve(prefill, decode) == {"ok"}
        imports = decode.call("count", "imports")
        assert cluster.serve(prefill, decode) == {"ok"}
        assert decode.call("count", "peer_bytes") == 2 * REQUEST_BYTES
        assert decode.call("count", "imports") == imports and decode.call("count", "imported_bytes") >= LAYOUT.kv_bytes
        assert [each.call("count", "calls_without_context") for each in (prefill, decode)] == [0, 0]
        assert paths(decode) == ["reads"] and "way=reads" in decode.place.log.read_text()
        prefill.kill()
        until(lambda: decode.call("count", "imported_bytes") == 0, "the end of the mappings")
        until(lambda: 0 not in decode.call("generations"), "the fence")
        assert decode.call("count", "device_waits") == 0, "which would break a graph capture"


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
def test_what_cannot_be_mapped_is_sent_and_prefill_outlives_its_decode(tmp_path, recipe, here, there):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode, successor = cluster.prefill(**here), cluster.decode(**there), cluster.decode(**there)
        assert cluster.serve(prefill, decode) == {"ok"}
        assert paths(decode) == ["tcp"] and decode.call("count", "peer_bytes") == 0
        assert "WARNING:kvpoll.runtime:event=data_path" in decode.place.log.read_text()
        decode.call("die_at_first_byte")
        room = cluster.begin(prefill, decode, pages=120, chunks=60)
        assert outcome(prefill, room) != "ok"
        assert cluster.serve(prefill, successor) == {"ok"}


@pytest.mark.parametrize(
    ("recipe", "way"),
    [
        (("nixl", {"UCX_TLS": "tcp,cuda_copy"}), "writes"),
        (("mooncake", {"MC_FORCE_TCP": "1"}), "writes"),
        (("mooncake", {"MC_FORCE_MNNVL": "1"}), "reads"),  # this build has no NVLink between nodes, and uses TCP
    ],
    ids=["nixl", "mooncake", "mooncake-gb200"],
)
def test_kv_passes_through_the_network(tmp_path, recipe, way):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, decode = cluster.prefill(**FABRIC), cluster.decode(**NEIGHBOUR)
        assert cluster.serve(prefill, decode) == {"ok"} and paths(decode) == [way]
        for name in ("calls_without_context", "imports"):
            assert [each.call("count", name) for each in (prefill, decode)] == [0, 0], name


def test_fabric_memory_is_read_with_the_default_transports_of_ucx(tmp_path):
    with Cluster(tmp_path, "nixl", {"UCX_CUDA_IPC_ENABLE_MNNVL": "y"}) as cluster:
        prefill, decode = cluster.prefill(**FABRIC), cluster.decode(**NEIGHBOUR)
        assert cluster.serve(prefill, decode) == {"ok"} and decode.call("count", "peer_bytes") == REQUEST_BYTES


def without_handshakes():
    from kvpoll.runtime.transports.agents import agent_peer
    from kvpoll.runtime.transports.nixl import NixlAgent
    from kvpoll.runtime.transports.reading.proving_peer import ProvingPeer

    NixlAgent.progress, ProvingPeer.test_limit_s, agent_peer.FRESH_AFTER_S = lambda self: None, 0.5, 0.25


def test_a_prefill_whose_ucx_does_not_answer_sends_its_kv(tmp_path):
    with Cluster(tmp_path, *ONE_NODE) as cluster:
        prefill, decode = cluster.prefill(prepare=without_handshakes), cluster.decode(prepare=without_handshakes)
        assert cluster.serve(prefill, decode) == {"ok"} and paths(decode) == ["tcp"]


def test_mooncakes_nvlink_refuses_to_be_written_to(tmp_path):
    with Cluster(tmp_path, *NVLINK) as cluster:
        decode = cluster.decode(settings={"options": {"reads": False}})
        until(lambda: decode.status, "the refusal")
        assert "decode must read" in decode.place.log.read_text()


def with_ucx_started():
    from nixl_cu12._api import nixl_agent, nixl_agent_config

    return nixl_agent("another connector", nixl_agent_config(enable_prog_thread=False))


def with_nvlink_between_nodes():
    """The x86 wheel lacks it, and moves the bytes over TCP. So only kvpoll's choice is tested."""
    import mooncake.engine

    mooncake.engine.SUPPORT_MNNVL = True


@pytest.mark.parametrize(
    ("recipe", "prepare"),
    [
        (("nixl", {"UCX_CUDA_IPC_CACHE": "y"}), int),
        (ONE_NODE, with_ucx_started),
        (("mooncake", {"MC_FORCE_MNNVL": "1"}), with_nvlink_between_nodes),
    ],
    ids=["cached", "ucx-started-first", "mooncake-gb200"],
)
def test_memory_that_could_not_be_unmapped_is_mapped_only_with_keep_mappings(tmp_path, recipe, prepare):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, safe = cluster.prefill(prepare=prepare), cluster.decode(prepare=prepare)
        keeping = cluster.decode(prepare=prepare, settings={"options": {"keep_mappings": True}})
        assert cluster.serve(prefill, safe) == cluster.serve(prefill, keeping) == {"ok"}
        assert (paths(safe), paths(keeping), safe.call("count", "imports")) == (["tcp"], ["reads"], 0)
        assert "keep_mappings=true" in safe.place.log.read_text() and "mappings_kept" in keeping.place.log.read_text()
        if recipe[0] == "nixl":
            prefill.kill()
            until(lambda: 0 not in keeping.call("generations"), "the fence")
            assert keeping.call("count", "imported_bytes") >= LAYOUT.kv_bytes


def without_claims():
    from kvpoll.statemachine.decode import mapping_claims as claims

    claims.Claims.take = lambda *given: None


def without_any_check():
    from kvpoll.runtime.transports.reading import proving_peer

    without_claims()
    proving_peer.ProvingPeer.differs = lambda *given: False


@pytest.mark.parametrize(
    ("variables", "prepare", "way", "ends"),
    [
        ({}, int, "reads", {"ok"}),
        ({"UCX_CUDA_IPC_CACHE": "y"}, int, "tcp", {"ok"}),
        ({"UCX_CUDA_IPC_CACHE": "y"}, without_claims, "tcp", {"ok"}),
        ({"UCX_CUDA_IPC_CACHE": "y"}, without_any_check, "reads", {"ok", "wrong bytes"}),
    ],
    ids=["default", "cached", "only-samples", "mutant"],
)
def test_a_successor_with_the_same_pid_and_addresses_is_not_read_through_a_stale_mapping(
    tmp_path, variables, prepare, way, ends
):
    with Cluster(tmp_path, "nixl", GB200[1] | variables) as cluster:
        decode = cluster.decode(prepare=prepare, settings={"options": {"keep_mappings": True}}, **NEIGHBOUR)
        decode.call("health")
        first = cluster.prefill(node=1, **FABRIC)
        assert cluster.serve(first, decode) == {"ok"}
        pid, addresses, bootstrap = first.pid, first.call("addresses"), cluster.bootstrap()
        first.kill()
        until(lambda: 0 not in decode.call("generations"), "the fence")
        assert os.getpid() == 1, "only in a PID namespace of its own"
        decode.pause()  # a new thread would take the id
        Path("/proc/sys/kernel/ns_last_pid").write_text(str(pid - 1))
        second = cluster.prefill(bootstrap, node=2, **FABRIC)
        decode.resume()
        assert (second.pid, second.call("addresses")) == (pid, addresses)
        assert cluster.serve(second, decode) == ends and paths(decode) == [way]


@MAPPED
def test_a_prefill_that_dies_under_a_read_is_unmapped_after_the_last_copy(tmp_path, recipe, here, there):
    with Cluster(tmp_path, *recipe) as cluster:
        prefill, other, decode = cluster.prefill(**here), cluster.prefill(**here), cluster.decode(**there)
        room = stall_in_a_read(cluster, prefill, decode)
        prefill.kill()
        assert outcome(decode, room) != "ok"
        until(lambda: 1 in decode.call("generations"), "the start of the fence")
        assert decode.call("held") == 12
        decode.call("set", "copies_left", -1)
        until(lambda: decode.call("held") == decode.call("count", "imported_bytes") == 0, "pages and mappings")
        assert cluster.serve(other, decode) == {"ok"} and decode.call("overwritten") == 0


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
        assert decode.call("count", "queued") and decode.call("held") == (12 if prepare is int else 0)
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
        prefills = [cluster.prefill(bootstrap, {"epoch": 1}, tp=(at, sizes[0])) for at in range(sizes[0])]
        decodes = [cluster.decode((at, sizes[1]), settings={"epoch": 1, "name": "D"}) for at in range(sizes[1])]
        decodes[0].call("set", "copies_left", 10_000)
        assert cluster.serve(*prefills, *decodes) == {"ok"}
        assert 0 < 10_000 - decodes[0].call("count", "copies_left") <= sizes[0] * 12 * len(LAYOUT.planes)
