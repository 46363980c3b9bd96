"""Registering memory takes seconds on a real NIC. Here it never ends while a request runs."""

import threading
import time
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import pytest
from support import nixl_double
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import BootstrapServer, KVPoll, PrefillEndpoint
from kvpoll.runtime.transports.agents.agent_peer import AgentPeer
from kvpoll.runtime.transports.nixl import NixlAgent, agent_pool
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.plans import parts

SMALL_PAGES = replace(LAYOUT, pages=512)
SCATTERED = tuple(range(0, 400, 2))
ADJACENT = tuple(range(200))
SLOW_PART_S = 0.05
BACKENDS = pytest.mark.parametrize("backend", ["UCX", "LIBFABRIC"])


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    return Library(monkeypatch)


@pytest.fixture
def without_registrations(monkeypatch):
    """Returns a context manager, in whose block no registration returns."""
    is_allowed = threading.Event()
    is_allowed.set()
    register = NixlAgent.register

    def register_later(agent, regions):
        is_allowed.wait()
        register(agent, regions)

    @contextmanager
    def block():
        is_allowed.clear()
        try:
            yield
        finally:
            is_allowed.set()

    monkeypatch.setattr(NixlAgent, "register", register_later)
    return block


def stage_of(backend, reads):
    options = OPTIONS | {"backend": backend, "tcp_fallback": False}
    options |= {"reads": True} if reads else {"fence": True}
    numbers = SOON | {"heartbeat_max_silent": 100}
    return Stage(layout=SMALL_PAGES, transport="nixl", options=options, numbers=numbers)


def replace_agents(stage):
    stage.decode.do(stage.decode.rank.generations.replace)
    until(lambda: list(stage.decode.transport.agents) == [1], "the fence")
    first = stage.prefill.transport.agent
    stage.prefill.transport.renewal.replace_now()
    until(lambda: stage.prefill.transport.agent is not first, "the renewal")


@BACKENDS
@pytest.mark.parametrize("reads", [True, False], ids=["reads", "writes"])
@pytest.mark.parametrize("agents", ["first", "replaced"])
def test_a_staged_request_finds_all_memory_registered(
    library, without_registrations, monkeypatch, backend, reads, agents
):
    staged = []
    transfer_staged = AgentPeer._transfer_staged
    monkeypatch.setattr(parts, "is_worth_staging", lambda *given: True)
    monkeypatch.setattr(
        AgentPeer, "_transfer_staged", lambda *given: staged.append(1) or transfer_staged(*given)
    )
    with stage_of(backend, reads) as stage:
        if agents == "replaced":
            replace_agents(stage)
        with without_registrations():
            source, target = stage.ready(ADJACENT)
            source.send(SCATTERED, last=True)
            assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
    assert staged


class Prefills(ExitStack):
    """Further prefill engines for a stage's decode, whose reads a test can hold up."""

    def __init__(self, stage, monkeypatch):
        super().__init__()
        self._stage = stage
        self.silent = set()
        self.slow = set()
        self.polled = set()
        self.parts = []
        initialize = nixl_double.Agent.initialize_xfer
        check = nixl_double.Agent.check_xfer_state

        def initialize_xfer(agent, operation, local, remote, peer):
            handle = initialize(agent, operation, local, remote, peer)
            handle.peer = peer.partition("#")[0]
            self.parts.append(handle.peer)
            return handle

        def check_xfer_state(agent, handle):
            self.polled.add(handle.peer)
            if handle.peer in self.slow:
                time.sleep(SLOW_PART_S)
            return "PROC" if handle.peer in self.silent else check(agent, handle)

        monkeypatch.setattr(nixl_double.Agent, "initialize_xfer", initialize_xfer)
        monkeypatch.setattr(nixl_double.Agent, "check_xfer_state", check_xfer_state)

    def add(self):
        address = self.enter_context(BootstrapServer(port=0)).address
        settings = replace(self._stage.prefill.settings, bootstrap=address, name="")
        prefill = self.enter_context(PrefillEndpoint(settings))
        prefill.wait_registered(LIMIT_S)
        return prefill

    def begin(self, prefill, pages):
        """Start a request, and return decode's transfer."""
        room = next(self._stage.rooms)
        source = self.enter_context(prefill.admit(room))
        target = self.enter_context(self._stage.decode.admit(room, prefill.settings.bootstrap))
        target.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        target.publish(pages)
        source.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S)
        source.send(pages, last=True)
        return target


def test_a_silent_prefill_leaves_an_agent_for_the_others_and_its_own_is_made_up_for(
    library, without_registrations, monkeypatch
):
    monkeypatch.setattr(agent_pool, "STALLED_S", 0.05, raising=False)
    monkeypatch.setattr(agent_pool, "WATCH_PAUSE_S", 0.05)
    with stage_of("LIBFABRIC", reads=True) as stage, Prefills(stage, monkeypatch) as prefills:
        sick = [prefills.add() for _ in range(2)]
        for number, prefill in enumerate(sick):
            agents = len(library.agents)
            with without_registrations():
                prefills.silent.add(prefill.node)
                prefills.begin(prefill, (10 + number,))
                until(lambda node=prefill.node: node in prefills.polled, "the silent read")
                stage.served()
            until(lambda count=agents: len(library.agents) > count, "a new agent")
            until(lambda: "kvpoll-nixl-start" not in thread_names(), "its registration")
            assert len(library.agents) == agents + 1

        prefills.silent.clear()
        monkeypatch.setattr(agent_pool, "SURPLUS_S", 0.1)
        until(lambda: len(library.agents) == agents - 1, "the end of both further agents")
        stage.served()


def thread_names():
    return {thread.name for thread in threading.enumerate()}


def test_a_short_request_gets_its_turn_between_the_parts_of_long_ones(
    library, without_registrations, monkeypatch
):
    monkeypatch.setattr(nixl.NixlTransport, "part_ranges", 2)
    monkeypatch.setattr(nixl.NixlTransport, "growth_max", 1)
    monkeypatch.setattr(parts, "is_worth_staging", lambda *given: False)
    with stage_of("LIBFABRIC", reads=True) as stage, Prefills(stage, monkeypatch) as prefills:
        busy = [prefills.add() for _ in range(2)]
        prefills.slow = {prefill.node for prefill in busy}
        with without_registrations():
            long_ones = [
                prefills.begin(prefill, range(100 + number, 500, 2))
                for number, prefill in enumerate(busy)
            ]
            until(lambda: all(prefills.parts.count(node) > 4 for node in prefills.slow), "parts")
            stage.served()
            assert [each.poll() for each in long_ones].count(KVPoll.Success) == 0
            prefills.slow = set()
            assert [each.wait(timeout_s=LIMIT_S) for each in long_ones] == [KVPoll.Success] * 2
