"""The protocol checks for a KV-transfer backend of SGLang, as one class of pytest tests.

Each check starts a bootstrap server, a prefill rank and a decode rank as processes on loopback, and
calls the backend as SGLang's schedulers do. There is no router, so a failure must reach the other
side through the backend itself.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import ClassVar

import pytest

from kvpoll.fuzzing.backend.declaration import Backend
from kvpoll.testing.backend_cluster import Cluster, Request, until

OTHER = {"prefill": "decode", "decode": "prefill"}
ROOM = 4711


class BackendConformance(Backend):
    """The test suite for an SGLang KV-transfer backend.

    Derive a class whose name starts with ``Test``, define ``classes``, and run pytest. These
    attributes may be overridden:

    * limit_s: seconds after which a step counts as hanging.
    * prompt_s: seconds within which an abort must reach the other side.
    * recover_s: seconds within which a killed peer must be noticed, and service must resume after a
      restart.
    * known_failures: test name -> reason, for checks that the backend is known to fail. They must
      then fail.
    * mixed_tp: the backend can copy between different TP sizes in host memory. Only the fuzzer
      tries that.
    * libraries: for the fuzzer, stand-ins by module name: a module, or a dictionary of its members.
    """

    limit_s: ClassVar[float] = 30.0
    prompt_s: ClassVar[float] = 5.0
    recover_s: ClassVar[float] = 30.0
    known_failures: ClassVar[Mapping[str, str]] = {}

    @pytest.fixture
    def stopped(self, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Cluster]:
        """Fixture: a cluster whose processes have not been started."""
        # Both are imported here once, and not again in every forked process.
        import_module("kvpoll.harness.servers.sglang_rank")
        self.classes()
        if reason := self.known_failures.get(request.node.name):
            request.applymarker(
                pytest.mark.xfail(reason=reason, raises=AssertionError, strict=True)
            )
        cluster = Cluster(self, tmp_path)
        yield cluster
        cluster.kill(*cluster.processes)

    @pytest.fixture
    def cluster(self, stopped: Cluster) -> Cluster:
        """Fixture: a running cluster."""
        stopped.start("bootstrap", "prefill", "decode")
        return stopped

    def _recovers(self, cluster: Cluster) -> None:
        """Assert that a request succeeds within ``recover_s`` (L4). Earlier ones may fail."""
        end_s = time.monotonic() + self.recover_s
        for room in itertools.count(ROOM + 101):
            request = Request(cluster, room)
            try:
                request.open().wait("decode", "WaitingForInput", within_s=self.recover_s)
                request.publish().wait("prefill", "WaitingForInput", within_s=self.prompt_s)
                request.send_first().send_last().clear()
                return
            except AssertionError as error:
                assert time.monotonic() < end_s, (
                    f"no request succeeds within {self.recover_s:g} s: {error}"
                )
            for side in OTHER:
                with contextlib.suppress(AssertionError):
                    request.call(side, "abort")
                    request.clear(side)
            time.sleep(1.0)

    # -- without faults

    def test_one_request(self, cluster: Cluster) -> None:
        """One request arrives whole (S5)."""
        Request(cluster, ROOM).serve()

    def test_interleaved_requests(self, cluster: Cluster) -> None:
        """Eight interleaved requests arrive whole (S5)."""
        requests = [Request(cluster, ROOM + number).open().publish() for number in range(8)]
        for request in requests:
            request.send_first()
        for request in reversed(requests):
            request.send_last().clear()

    def test_decode_is_first(self, cluster: Cluster) -> None:
        """Decode publishes before prefill has the request (L8)."""
        request = Request(cluster, ROOM).open("decode").publish()
        time.sleep(0.5)
        request.open("prefill").send_first().send_last()

    # -- late start

    @pytest.mark.parametrize("late_s", [3, 20])
    def test_bootstrap_server_is_late(self, stopped: Cluster, late_s: int) -> None:
        """The bootstrap server starts {late_s} s after prefill (L4)."""
        stopped.start("prefill", "decode", wait=False)
        time.sleep(late_s)
        stopped.start("bootstrap")
        self._recovers(stopped)

    def test_prefill_is_late(self, stopped: Cluster) -> None:
        """A request reaches decode before prefill has started (L8)."""
        stopped.start("bootstrap", "decode")
        request = Request(stopped, ROOM).open("decode")
        time.sleep(1.0)
        stopped.start("prefill")
        request.open("prefill").publish().send_first().send_last()

    # -- crashes

    def test_bootstrap_server_crashes_during_a_transfer(self, cluster: Cluster) -> None:
        """A transfer outlives a crash of the bootstrap server (S10)."""
        request = Request(cluster, ROOM).open().publish().send_first()
        cluster.kill("bootstrap")
        request.send_last()

    def test_bootstrap_server_restarts_empty(self, cluster: Cluster) -> None:
        """Service resumes after the bootstrap server restarts empty (L4)."""
        cluster.kill("bootstrap")
        cluster.start("bootstrap")
        self._recovers(cluster)

    def test_prefill_is_killed(self, cluster: Cluster) -> None:
        """Decode fails a request whose prefill engine is killed (L2)."""
        request = Request(cluster, ROOM).open().publish().send_first()
        cluster.kill("prefill", "bootstrap")
        request.wait("decode", "Failed", within_s=self.recover_s)

    def test_prefill_restarts(self, cluster: Cluster) -> None:
        """Service resumes after prefill restarts at once at the same address (L4)."""
        Request(cluster, ROOM).serve()
        cluster.kill("prefill", "bootstrap")
        cluster.start("bootstrap", "prefill")
        self._recovers(cluster)

    # -- aborts

    @pytest.mark.parametrize("state", ["Bootstrapping", "WaitingForInput", "Transferring"])
    @pytest.mark.parametrize("side", OTHER)
    def test_abort(self, cluster: Cluster, side: str, state: str) -> None:
        """An abort on {side} in {state} fails both sides, and no other request (L2, S10)."""
        bystander = Request(cluster, ROOM + 1).open().publish().send_first()
        request = Request(cluster, ROOM)
        request.open("prefill")
        # Decode would leave Bootstrapping by itself, unless its setup is held back.
        is_held = side == "decode" and state == "Bootstrapping"
        request.call("decode", "open", ROOM, is_held)
        if state != "Bootstrapping":
            request.publish().wait("prefill", "WaitingForInput")
        if state == "Transferring":
            request.send_first()
        request.call(side, "abort")
        request.wait(side, "Failed", within_s=self.prompt_s)
        request.clear(side)
        bystander.send_last()
        # Prefill learns of decode only from its pages, so it cannot notify decode before they come.
        if side == "prefill" and state == "Bootstrapping":
            until(lambda: request.poll("decode") != "Bootstrapping", self.limit_s)
            if request.poll("decode") == "WaitingForInput":
                request.call("decode", "publish", request.target)
        request.wait(OTHER[side], "Failed", within_s=self.prompt_s)

    @pytest.mark.parametrize("side", OTHER)
    def test_abort_after_success(self, cluster: Cluster, side: str) -> None:
        """An abort on {side} in Success leaves it Success (S3)."""
        request = Request(cluster, ROOM).open().publish().send_first().send_last()
        request.call(side, "abort")
        request.wait(side, "Success")

    # -- room reuse

    def test_room_is_reused_after_success(self, cluster: Cluster) -> None:
        """A room serves another request after a success (S2)."""
        Request(cluster, ROOM).serve()
        Request(cluster, ROOM).serve()

    @pytest.mark.parametrize("first", OTHER)
    def test_room_is_reused_after_an_abort(self, cluster: Cluster, first: str) -> None:
        """A room serves another request after both sides aborted, {first} first (S2)."""
        request = Request(cluster, ROOM).open().publish().send_first()
        for side in (first, OTHER[first]):
            request.call(side, "abort")
            request.clear(side)
            time.sleep(0.5)
        Request(cluster, ROOM).serve()

    def test_room_is_reused_after_late_metadata(self, cluster: Cluster) -> None:
        """A room serves a new request after late pages for one that prefill had cleared (S4)."""
        request = Request(cluster, ROOM).open()
        request.wait("decode", "WaitingForInput")
        request.call("prefill", "abort")
        request.clear("prefill")
        request.call("decode", "publish", request.target)
        time.sleep(0.5)
        request.call("decode", "abort")
        request.clear("decode")
        time.sleep(2.0)
        Request(cluster, ROOM).serve()

    @pytest.mark.parametrize("side", OTHER)
    def test_room_is_in_use(self, cluster: Cluster, side: str) -> None:
        """On {side}, a second request for a room in use fails and the first succeeds (S12)."""
        first = Request(cluster, ROOM).open().publish().send_first()
        second = Request(cluster, ROOM).open(side)
        second.wait(side, "Failed", within_s=self.prompt_s)
        second.clear(side)
        first.send_last()
