"""The transport conformance suite over RDMA, and fences under a running writer."""

import os
from collections.abc import Iterator
from typing import Any, ClassVar

import pytest
from support import host_engine
from system.rdma.fabric import LOGS, NEEDS_SWITCH, NICS, packets, switch
from system.rdma.rdma_hosts import tune_nixl

from kvpoll.harness.workers.worker import Place, Report, Worker, WorkerEnded, enter_namespace
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import Death, Transport, Wake
from kvpoll.runtime.transports.mooncake import MooncakeAgent
from kvpoll.runtime.transports.mooncake.agent import _columns
from kvpoll.runtime.transports.writing.writer_thread import Broken
from kvpoll.spec.vocabulary import Incarnation
from kvpoll.testing import TransportConformance
from kvpoll.testing.conformance import OWNER, WRITER
from kvpoll.testing.party import Party

FENCES = 50


class OverRdma(TransportConformance):
    transport: ClassVar[str]
    big_bytes: ClassVar[int] = 4 << 20 if os.environ.get("RDMA_SWITCH") else 1 << 30
    quiet_s: ClassVar[float] = 1.0
    limit_s: ClassVar[float] = 60.0

    def make(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        # NIXL and Mooncake listen on all interfaces
        enter_namespace(int(os.environ["RDMA_LOOPBACK"]))
        tune_nixl()
        common: dict[str, Any] = {"options": {}}
        nic = NICS["prefill" if node == WRITER else "decode"]
        exec(
            host_engine.from_guide("For RDMA"),
            {"transport": self.transport, "nic": nic, "common": common},
        )
        return make(self.transport, node, epoch, wake, on_death, **common["options"])

    def make_slow(self, node: str, epoch: int, wake: Wake, on_death: Death) -> Transport:
        """Mooncake cannot be interrupted within a part, so parts are as much smaller as the link is
        slower.
        """
        transport: Any = self.make(node, epoch, wake, on_death)
        if os.environ.get("RDMA_SWITCH"):
            transport.part_bytes, transport.growth_max = 256 << 10, 1
        return transport

    def stage(self, *, sizes: list[int] | None = None, slow: bool = False) -> Any:
        if slow:
            switch("limit", 12_000)
        return super().stage(sizes=sizes, slow=slow)

    @pytest.fixture(autouse=True)
    def _full_speed_afterwards(self) -> Iterator[None]:
        yield
        switch("limit", 0)

    def test_pages_arrive_byte_by_byte_and_nothing_else_changes(self) -> None:
        before = packets()
        super().test_pages_arrive_byte_by_byte_and_nothing_else_changes()
        assert packets() - before >= self.pages * 3 // 4, "the bytes did not cross the RDMA device"

    @NEEDS_SWITCH
    def test_fences_under_a_running_writer_stop_it_and_crash_nobody(self) -> None:
        self.fence_repeatedly()

    def fence_repeatedly(self, **changes: str) -> None:
        """changes: for "writer" or "owner", a method of ``FencingParty`` to call first."""
        nbytes = self.big_bytes
        writer, owner = start_party(type(self), "writer"), start_party(type(self), "owner")
        try:
            for side in (writer, owner):
                if side.name in changes:
                    side.call(changes[side.name])
            writer.call("begin", WRITER, 1, [nbytes], 7, False)
            descriptor, _ = owner.call("begin", OWNER, 1, [nbytes], None, False)
            switch("limit", 3000)
            struck = 0
            # on a busy machine a write can be over before its fence
            for generation in range(2 * FENCES):
                following = owner.call("open_generation", generation + 1)
                peer = writer.call("connect", descriptor, OWNER, 1)
                copies = self.scattered(nbytes, 1.0, page_bytes=64 << 10)
                handle = writer.call(
                    "post", peer, copies, Incarnation(1, generation, 1), generation
                )
                assert owner.call("await_changed", 1, self.limit_s), writer.call("poll", handle)
                owner.call("close_generation", generation)
                self.let_time_pass()
                assert not owner.call("changed"), f"bytes have landed after fence {generation + 1}"
                struck += writer.call("poll", handle).state != "done"
                if struck == FENCES:
                    break
                writer.call("generations_closed", generation + 1)
                descriptor = following
            assert struck == FENCES, f"only {struck} fences met a running writer"
        finally:
            writer.kill()
            owner.kill()


class TestNixl(OverRdma):
    transport = "nixl"


class TestMooncake(OverRdma):
    transport = "mooncake"

    @NEEDS_SWITCH
    def test_fences_crash_nobody_when_the_writer_reconnects_at_once(self) -> None:
        self.fence_repeatedly(writer="resubmit_failed_batches")

    @NEEDS_SWITCH
    def test_control_with_its_handshake_port_open_the_owner_crashes(self) -> None:
        with pytest.raises(WorkerEnded, match="the owner has ended with status -"):
            self.fence_repeatedly(writer="resubmit_failed_batches", owner="keep_handshake_port")


class FencingParty(Party):
    def resubmit_failed_batches(self) -> None:
        """Write with Mooncake's synchronous call, as kvpoll 0.1.0 does."""

        def write(agent: Any, body: Any, part: Any, is_read: bool, is_test: bool = False) -> None:
            if agent._engine.batch_transfer_sync_write(body.session, *_columns(part)):
                raise Broken("the batch has failed")

        # which fails if there is no such method
        pytest.MonkeyPatch().setattr(MooncakeAgent, "start", write)

    def keep_handshake_port(self) -> None:
        pytest.MonkeyPatch().setattr(MooncakeAgent, "_end_handshakes", lambda agent, port: None)

    def open_generation(self, generation: int) -> bytes:
        self._transport.open_generation(generation)
        return self._transport.invite(WRITER, Incarnation(1, generation, 1), generation)

    def close_generation(self, generation: int) -> None:
        self._transport.close_generation(generation)
        self.blank()

    def generations_closed(self, below: int) -> None:
        self._transport.generations_closed(OWNER, 1, below)


def build_party(report: Report, suite: type[OverRdma]) -> FencingParty:
    return FencingParty(suite())


def start_party(suite: type[OverRdma], name: str) -> Worker:
    """A ``FencingParty`` in a process of its own."""
    worker = Worker(name, Place(log=LOGS / f"{name}.log"), limit_s=2 * OverRdma.limit_s, step_s=1)
    worker.start(build_party, suite)
    return worker
