"""The choice of the data path for GPU memory, and reads over stand-ins for NVLink, all with default options."""

from contextlib import ExitStack, nullcontext
from dataclasses import replace

import numpy as np
import pytest
from gpu_stage import SMALL, hand_over, pool_on
from support.emulated_cuda.mutants import mutated
from support.emulated_cuda.streams import GPUS, model_running
from support.endpoint_stage import LIMIT_S, PROTOCOL, REFERENCE, SOON, Stage, over, until
from support.nixl_double import OPTIONS
from support.nvlink_doubles import Link

from kvpoll.runtime import BootstrapServer, DecodeEndpoint, KVPoll, PrefillEndpoint, Settings, Sizes
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.plans import parts
from kvpoll.runtime.transports.reading import paths
from kvpoll.spec.source import BadInput

NIXL = {"transport": "nixl", "options": OPTIONS}
MOONCAKE = {"transport": "mooncake", "options": {"allow_all_interfaces": True}}  # the stand-in listens on loopback
BOTH = pytest.mark.parametrize("library", [NIXL, MOONCAKE], ids=["nixl", "mooncake"])
NUMBERS = SOON | {"heartbeat_max_silent": 100}


@pytest.fixture(autouse=True)
def link(monkeypatch):
    monkeypatch.delenv("UCX_TLS", raising=False)
    return Link(monkeypatch)


def stage_of(library):
    """Endpoints on two GPUs, and the bytes of their pages."""
    (ours, source), (theirs, target) = pool_on(SMALL, 1), pool_on(SMALL, 2)
    source[:] = 1
    return (
        Stage(layout=SMALL, numbers=NUMBERS, prefill={"pool": ours}, decode={"pool": theirs}, **library),
        source,
        target,
    )


@pytest.mark.parametrize("setting", ["MC_FORCE_MNNVL", "MC_INTRANODE_NVLINK"])
def test_pages_and_the_aux_row_arrive_over_mooncakes_nvlink(link, monkeypatch, setting):
    monkeypatch.setenv(setting, "1")
    hand_over(**MOONCAKE)
    assert link.operations == {"READ"}
    with pytest.raises(BadInput, match="decode must read"):
        options = MOONCAKE["options"] | {"reads": False}
        DecodeEndpoint(Settings(SMALL, pool=pool_on(SMALL, 2)[0], transport="mooncake", options=options))


@pytest.mark.parametrize(
    ("prefill", "has_fabric", "environment", "protection"),
    [
        ("here", False, {}, "reads"),
        ("here", False, {"UCX_TLS": "rc,cuda_copy"}, "generations"),
        ("elsewhere", False, {}, "generations"),
        ("elsewhere", True, {}, "reads"),
        ("elsewhere", True, {"UCX_CUDA_IPC_ENABLE_MNNVL": "n"}, "generations"),
        ("0.2.0", False, {}, "grants"),
    ],
)
def test_nixl_chooses_by_the_path_to_the_peer(
    link, monkeypatch, tmp_path, prefill, has_fabric, environment, protection
):
    monkeypatch.setattr(nixl, "IMEX", tmp_path if has_fabric else tmp_path / "absent")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    if prefill != "here":
        features = () if prefill == "0.2.0" else (paths.OFFERS, paths.MACHINE + prefill)
        monkeypatch.setattr(paths.TwoPathTransport, "features", features)
    with stage_of(NIXL)[0] as stage:
        stage.served()
        assert stage.decode.host.data_path(*next(iter(stage.decode.host.lookups.features))).protection == protection
    assert link.operations == {"READ" if protection == "reads" else "WRITE"}


@BOTH
@pytest.mark.parametrize("awaits_device", [True, False], ids=["", "mutant"])
def test_pages_of_a_failed_read_come_back_after_its_last_copy(link, library, awaits_device):
    stage, _, target = stage_of(library)
    mutant = mutated(paths.TwoPathTransport._await_device, "self._select_device is not None", "False")
    with stage, nullcontext() if awaits_device else mutant:
        writer, reader = stage.ready()
        link.is_failing = True
        writer.send((0, 1), last=True)
        assert reader.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        over(writer, reader)
        target[:], link.is_failing = 0, False
        GPUS[2].synchronize()
        assert target.any() != awaits_device, "a copy into free pages"
        stage.served()


@BOTH
def test_prefill_reuses_its_pages_under_a_read_and_decode_does_not_commit_them(link, library):
    stage, source, target = stage_of(library)
    with stage:
        writer, reader = stage.ready()
        queue = link.queue
        link.queue = lambda copies: (len(copies) > 1 and GPUS[2].running.clear(), queue(copies))[1]
        writer.send((0, 1), last=True)
        until(lambda: link.descriptors, "the read")
        writer.abort()
        over(writer)
        source[:] = 2
        assert reader.wait(timeout_s=LIMIT_S) is KVPoll.Failed
        reader.release()
        assert not reader.wait_pages_free(0.5)
        GPUS[2].running.set()
        assert reader.wait_pages_free(LIMIT_S) and target.max() == 2


def test_ucx_is_never_left_to_emulate_a_read_over_tcp(link, monkeypatch, caplog):
    monkeypatch.setenv("UCX_TLS", "tcp,sm,cuda_copy")
    hand_over(**NIXL)
    assert not link.operations and "goes over tcp" in caplog.text


def test_decode_drops_its_mappings_of_a_prefill_that_is_gone(link):
    with stage_of(MOONCAKE)[0] as stage:
        stage.served()
        first = {session for session, engine in link.engines.items() if len(engine.batches) > 1}
        assert len(first) == 1
        stage.prefill.close()
        until(lambda: first.isdisjoint(list(link.engines)), "decode's engine being replaced")


@pytest.mark.parametrize(
    ("library", "ucx", "sizes", "operation"),
    [
        (MOONCAKE, "", (1, 2), "READ"),
        (MOONCAKE, "", (2, 1), "READ"),
        (NIXL, "rc,cuda_copy", (1, 2), "WRITE"),
        (NIXL, "rc,cuda_copy", (2, 1), "READ"),
    ],
)
def test_at_unequal_tp_whole_pages_move_and_not_slices_of_tokens(link, monkeypatch, library, ucx, sizes, operation):
    monkeypatch.setenv("UCX_TLS", ucx)
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    monkeypatch.setattr(parts, "STAGING_BYTES", 48 << 10)
    prompt = np.random.default_rng(0).integers(1, 256, (6, 5, 16, 2, 128), np.uint8)
    pages, transfers, checked = ([9, 3, 4, 15, 0], [2, 15, 7, 8, 5]), [], []
    with ExitStack() as stack:
        address = stack.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=0)).address
        for side, tp in [(each, rank) for each in (0, 1) for rank in range(sizes[each])]:
            pool, memory = pool_on(replace(SMALL, tp_rank=tp, tp_size=sizes[side]), 1 + side)
            wanted = np.zeros_like(memory)
            wanted.reshape(6, 16, 16, -1, 128)[:, pages[side]] = np.split(prompt, sizes[side], axis=3)[tp]
            memory[:] = 0 if side else wanted
            checked.append((memory, wanted))
            given = library | ({"name": "D"} if side else {"bootstrap": address}) | {"numbers": NUMBERS, "epoch": 1}
            settings = Settings(pool.layout, pool=pool, sizes=Sizes(tp=sizes[side]), tp=tp, **given)
            endpoint = stack.enter_context((PrefillEndpoint, DecodeEndpoint)[side](settings))
            transfers.append((side, endpoint.admit(1, address) if side else endpoint.admit(1)))
        with model_running():
            for side, transfer in reversed(transfers):
                transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
                transfer.publish(pages[1]) if side else transfer.send(pages[0], last=True)
            assert all(transfer.wait(timeout_s=LIMIT_S) is KVPoll.Success for _, transfer in transfers)
            assert all(np.array_equal(*each) for each in checked)
    assert link.operations == {operation} and link.descriptors <= 2 * 6 * 5
