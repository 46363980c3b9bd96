"""Prefill packs short pieces for a decode that reads them, over the double of NIXL."""

import threading
from contextlib import ExitStack, closing
from dataclasses import replace

import numpy as np
import pytest
from support.emulated_cuda.mutants import mutated
from support.endpoint_stage import LIMIT_S, Stage, fill, same_bytes
from support.nixl_double import OPTIONS, Agent, Library
from support.waiting import until

from kvpoll.runtime import KVPoll, KVPool, Layout
from kvpoll.runtime.pools.plan import Copier
from kvpoll.runtime.pools.pool import bytes_of
from kvpoll.runtime.pools.published import Published
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.agents.agent_peer import SCRATCH_BYTES
from kvpoll.runtime.transports.gpu import bounce
from kvpoll.runtime.transports.interface import DONE, Tag
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.plans import parts
from kvpoll.runtime.transports.reading import offers, packing, paths
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.spec.vocabulary import Incarnation

LAYOUT = Layout((0, 1), pages=2048, page_tokens=1, heads=2, head_dim=32, rows=4, weights="test")
PLANES, PROMPT = 4, 512
PLANE_BYTES = PROMPT * LAYOUT.page_bytes


def scattered(seed):
    return 2 * np.random.default_rng(seed).permutation(LAYOUT.pages // 2)[:PROMPT]


@pytest.fixture
def library(monkeypatch):
    """Both ranks have a NIC, and a staging buffer holds one plane of a prompt."""
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    monkeypatch.setattr(nixl.NixlTransport, "_reason_to_send", lambda *given: None)
    monkeypatch.setattr(parts, "STAGING_BYTES", PLANE_BYTES + SCRATCH_BYTES)
    monkeypatch.setattr(bounce, "BUFFERS_MAX", 4)
    return Library(monkeypatch)


class Fleet(ExitStack):
    """One prefill transport with random pages, and any number of decodes that read."""

    def __init__(self, library, layout=LAYOUT):
        super().__init__()
        self.library, self.layout, self.rooms = library, layout, 0
        self.prefill, self.source = self._start("P", LAYOUT, is_decode=False)
        self.source[:] = np.random.default_rng(0).integers(1, 256, len(self.source))
        self.packer = self.prefill.packer

    def _start(self, node, layout, is_decode, **options):
        transport = self.enter_context(
            closing(make("nixl", node, 0, int, print, reads=True, **OPTIONS, **options))
        )
        transport.is_written_to = is_decode
        pool = KVPool.on_host(layout)
        transport.register(pool.regions())
        return transport, bytes_of(pool.regions()[0])

    def add(self, node, **options):
        """Return a decode whose reads wait while its event ``runs`` is cleared."""
        decode, decode.memory = self._start(node, self.layout, is_decode=True, **options)
        decode.runs, agent = threading.Event(), decode.reading_agent(0)
        decode.runs.set()
        self.callback(decode.runs.set)
        start = agent.start

        def paused(body, part, is_read, is_test=False):
            if part.nbytes.sum() * len(part.own.rows) >= PLANE_BYTES // 2:
                decode.runs.wait(LIMIT_S)
            return start(body, part, is_read, is_test)

        agent.start = paused
        self.callback(vars(agent).pop, "start")
        return decode

    def offer(self, decode, sent=None, published=None):
        """Post a prompt. Returns its handle, and a function that says whether it has arrived."""
        self.rooms += 1
        room = Incarnation(self.rooms, 0, 0)
        sent = scattered(self.rooms) if sent is None else sent
        published = scattered(100 + self.rooms) if published is None else published
        peer = self.prefill.connect(decode.invite_offers("P", room), decode.node, 0)
        decode.accept(room, Published(self.layout, published, 0))
        copies = Copier(LAYOUT, self.layout).plan(sent, published, (0, 0))
        ranges = list(zip(*copies.expanded(), strict=True))
        return self.prefill.post(peer, copies, Tag(room, 1)), lambda: all(
            np.array_equal(decode.memory[end : end + n], self.source[start : start + n])
            for start, end, n in ranges
        )

    def end_of(self, handle):
        until(lambda: self.prefill.poll(handle).drained, "the end of the write")
        return self.prefill.poll(handle)

    def serve(self, decode, **pages):
        """Serve a prompt, and return how many ranges the library has moved for it."""
        self.library.written.clear()
        handle, has_arrived = self.offer(decode, **pages)
        assert self.end_of(handle) == DONE and has_arrived()
        return len(self.library.written)

    @property
    def held(self):
        return len(self.prefill.bounces._lent)


FEW = 20
"""A range for each plane, the aux row, and the tests and samples of the path."""


@pytest.mark.parametrize("tp_size", [1, 2])
def test_scattered_pages_cross_the_link_as_a_few_long_ranges(library, tp_size):
    with Fleet(library, replace(LAYOUT, tp_size=tp_size, tp_rank=tp_size - 1)) as fleet:
        decode = fleet.add("D")
        assert fleet.serve(decode) < FEW and fleet.held == 0
        assert library.operations == {"READ"}


def test_long_runs_go_directly(library, monkeypatch):
    monkeypatch.delattr(packing.Packer, "pack")
    with Fleet(library) as fleet:
        assert fleet.serve(fleet.add("D"), sent=np.arange(PROMPT)[::-1]) < FEW


def a_paused_decode_keeps_its_buffers_and_delays_nobody(library, patch):
    with Fleet(library) as fleet:
        paused, other, third = (fleet.add(node) for node in ("D0", "D1", "D2"))
        for each in (paused, other):
            fleet.serve(each)
        paused.runs.clear()
        handle, has_arrived = fleet.offer(paused)
        until(lambda: fleet.held == 2 or fleet.prefill.peers[0]._offered, "the offers")
        assert fleet.serve(other) < FEW

        other.runs.clear()
        second, has_second_arrived = fleet.offer(other)
        until(lambda: fleet.prefill.peers[1]._offered, "the offers of the second")
        fleet.serve(third)

        paused.runs.set(), other.runs.set()
        assert fleet.end_of(handle) == fleet.end_of(second) == DONE
        assert has_arrived() and has_second_arrived() and fleet.held == 0


def a_buffer_is_offered_after_its_gather(library, patch):
    def late(self, grid, scatters, start=bounce.Bounce.start_staging):
        return start(self, grid, scatters) if scatters else lambda: start(self, grid, scatters)()

    patch.setattr(bounce.Bounce, "start_staging", late)
    with Fleet(library) as fleet:
        fleet.serve(fleet.add("D"))


def a_stale_mapping_of_buffers_with_the_same_prompt_is_noticed(library, patch):
    """The library reads a predecessor, which has packed the first prompt from other pages."""
    with Fleet(library) as predecessor, Fleet(library) as fleet:
        first, again = scattered(1), scattered(1) + 1
        old, new = (
            each.source[: LAYOUT.kv_bytes].reshape(PLANES, LAYOUT.pages, -1)
            for each in (predecessor, fleet)
        )
        new[:] ^= 0xFF
        new[:, again] = old[:, first]
        predecessor.serve(predecessor.add("D0"), sent=first)
        regions = list(zip(fleet.packer.regions, predecessor.packer.regions, strict=True))

        def stale(address):
            for own, theirs in regions:
                if 0 <= address - own.address < own.nbytes:
                    return address - own.address + theirs.address
            return address

        # Which buffer a plane takes depends on timing, so each holds what its twin does.
        pack = packing.Packer.pack

        def mirrored(packer, grid, buffer):
            packed = pack(packer, grid, buffer)
            if fleet.rooms == 1:
                twin = predecessor.packer.buffers[packer.buffers.index(buffer)]
                twin.region.keep[:PLANE_BYTES] = buffer.region.keep[:PLANE_BYTES]
            return packed

        patch.setattr(packing.Packer, "pack", mirrored)
        patch.setattr(library, "reach", stale)
        decode = fleet.add("D1")
        fleet.serve(decode, sent=again)
        fleet.serve(decode)


GUARDS = [
    (
        a_stale_mapping_of_buffers_with_the_same_prompt_is_noticed,
        packing.Packer.sample,
        "return Samples([self._offsets[buffer] + self.buffer_bytes], [len(number)], number)",
        "return Samples([self._offsets[buffer]], [128], buffer.region.keep[:128].tobytes())",
    ),
    (
        a_paused_decode_keeps_its_buffers_and_delays_nobody,
        offers.OfferPeer.landed,
        "if is_over:\n            self._unpack(ticket.part)",
        "if getattr(ticket.part, 'buffer', None):\n"
        "            ticket.part.buffer.give_back()\n"
        "            ticket.part.buffer = None\n"
        "            self._buffers_held -= 1",
    ),
    (a_buffer_is_offered_after_its_gather, packing.Packer.pack, "not has_ended()", "False"),
]


@pytest.mark.parametrize(("check", "function", "old", "new"), GUARDS)
def test_a_guard_holds_and_its_mutant_is_caught(library, check, function, old, new):
    with pytest.MonkeyPatch.context() as patch:
        check(library, patch)
    with (
        pytest.MonkeyPatch.context() as patch,
        mutated(function, old, new),
        pytest.raises(AssertionError),
    ):
        check(library, patch)


def test_without_a_free_buffer_the_pages_are_offered(library):
    with Fleet(library) as fleet:
        taken = [fleet.packer.take("others") for _ in fleet.packer.buffers]
        decode = fleet.add("D")
        assert fleet.serve(decode) > PLANES * PROMPT
        taken[0].give_back()
        assert fleet.serve(decode) < FEW


def test_a_failed_write_returns_its_buffers_and_never_succeeds(library, monkeypatch):
    """The paused decode then reads another prompt's bytes."""
    monkeypatch.setattr(tcp, "_ABORT_LIMIT_S", 0.05)
    monkeypatch.setattr(tcp, "_TICK_S", 0.01)
    with Fleet(library) as fleet:
        paused, other = fleet.add("D0"), fleet.add("D1")
        fleet.serve(paused)
        paused.runs.clear()
        handle, has_arrived = fleet.offer(paused)
        until(lambda: fleet.held == 2, "the offers")
        fleet.prefill.abort(handle)
        until(lambda: fleet.held == 0, "the return of the buffers")
        fleet.serve(other)
        paused.runs.set()
        until(lambda: not paused.reader._reads, "the late read")
        assert fleet.end_of(handle).state == "failed" and not has_arrived()
        fleet.serve(paused)


def forbid_buffers(monkeypatch, fleet):
    unreadable = [each.region for each in fleet.packer.buffers]
    make_transfer = Agent.initialize_xfer

    def refuse_buffers(agent, operation, local, remote, peer):
        for piece in remote:
            assert not any(0 <= piece.address - each.address < each.nbytes for each in unreadable)
        return make_transfer(agent, operation, local, remote, peer)

    monkeypatch.setattr(Agent, "initialize_xfer", refuse_buffers)


@pytest.mark.parametrize("options", [{}, {"tcp_fallback": False}])
def test_a_decode_that_cannot_read_the_buffers_reads_the_pages(library, monkeypatch, options):
    monkeypatch.setattr("kvpoll.statemachine.decode.path_checks.RETRY_S", 0)
    monkeypatch.setattr(offers, "UNPACKED_S", 600)
    with Fleet(library) as fleet:
        forbid_buffers(monkeypatch, fleet)
        decode = fleet.add("D", **options)
        fleet.serve(decode)
        assert fleet.serve(decode) > PLANES * PROMPT and fleet.held == 0
        assert decode.capabilities().paths()["P"]["way"] == "reads"


def test_packing_resumes_after_a_passing_failure(library, monkeypatch):
    monkeypatch.setattr("kvpoll.statemachine.decode.path_checks.RETRY_S", 0)
    monkeypatch.setattr(offers, "UNPACKED_S", 0.05)
    with Fleet(library) as fleet:
        decode = fleet.add("D")
        with monkeypatch.context() as patch:
            forbid_buffers(patch, fleet)
            fleet.serve(decode)
        until(lambda: fleet.serve(decode) < FEW, "a packed prompt")


def test_a_prefill_that_also_writes_keeps_a_buffer_for_that(library):
    with Fleet(library) as fleet:
        fleet.prefill.connect(fleet.add("D").descriptor, "D", 0)
        taken = [fleet.packer.take("paused ranks") for _ in fleet.packer.buffers]
        assert taken.count(None) == 1 and fleet.prefill.bounces.take("a write") is not None


def test_buffers_that_nvlink_between_machines_would_not_reach_are_not_offered(library, monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "_find_mapper", lambda *given: paths.Mapper("NVLink"))
    with Fleet(library) as fleet:
        assert fleet.packer is None and paths.PACKS not in fleet.prefill.features


def served_by_default(layout, **options):
    """Return the way of a scattered prompt between two endpoints."""
    with Stage(transport="nixl", options=OPTIONS | options, layout=layout) as stage:
        sent, published = (tuple(scattered(seed).tolist()) for seed in (1, 2))
        fill(stage.prefill, sent, seed=1)
        source, target = stage.ready(published)
        source.send(sent, last=True)
        assert target.wait(timeout_s=LIMIT_S) is KVPoll.Success, target.failure
        assert same_bytes(stage, sent, published)
        [path] = stage.decode.health()["paths"].values()
        return path["way"]


def test_a_decode_with_short_pages_reads_them_packed_by_default(library):
    assert served_by_default(LAYOUT) == "reads" and len(library.written) < FEW


@pytest.mark.parametrize(
    ("layout", "options"), [(replace(LAYOUT, page_tokens=32), {}), (LAYOUT, {"reads": False})]
)
def test_long_pages_are_written_and_so_are_short_ones_on_request(library, layout, options):
    assert served_by_default(layout, **options) == "writes"


def test_a_prefill_that_does_not_pack_writes(library, monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "features", (paths.machine(),))
    assert served_by_default(LAYOUT) == "writes"


@pytest.mark.parametrize(("options", "way"), [({}, "sends"), ({"tcp_fallback": False}, "writes")])
def test_without_a_nic_short_pages_of_host_memory_are_sent(monkeypatch, options, way):
    Library(monkeypatch)
    assert served_by_default(LAYOUT, **options) == way
