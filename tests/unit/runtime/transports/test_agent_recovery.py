"""Transports over doubles of their libraries: prefill replaces its own agent, and agents keep their
NICs.
"""

import sys
import time
from types import SimpleNamespace

import pytest
from support.endpoint_stage import LIMIT_S, SOON, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.transports.agents import agent_peer, nics
from kvpoll.runtime.transports.interface import TransportError
from kvpoll.runtime.transports.mooncake import transport as mooncake
from kvpoll.runtime.transports.plans.parts import Part
from kvpoll.runtime.transports.writing.writer_thread import Broken

QUICK = SOON | {"heartbeat_interval_s": 0.05, "heartbeat_max_failure": 40, "drain_timeout_s": 0.1}
PARTS_OF_TWO_WRITES = 4
"""Each has its pages and its aux row."""


@pytest.fixture
def library(monkeypatch):
    return Library(monkeypatch)


def stage_of(**options):
    return Stage(transport="nixl", options=OPTIONS | options, numbers=QUICK)


def written(stage, library, outcome, pages=(0, 1)):
    """A request whose write has this outcome."""
    library.outcome = outcome
    source, target = stage.ready(pages)
    source.send(pages, last=True)
    return source, target


def test_prefill_gets_its_pages_back_and_never_claims_that_the_write_has_ended(library):
    with stage_of(fence=False) as stage:
        first = stage.prefill.transport.agent.name
        source, target = written(stage, library, "ERR")
        assert source.wait(timeout_s=LIMIT_S) == target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        source.release(), target.release()
        assert source.wait_pages_returned(LIMIT_S) and first not in library.agents
        library.outcome = "DONE"
        stage.served((2, 3))
        stage.prefill.drain(LIMIT_S)
        stage.prefill.close()
        assert not target.wait_pages_returned(0.5), (
            "neither an acknowledgement nor a Goodbye may free them"
        )


def test_the_old_agent_lasts_until_its_other_writes_have_ended(library):
    with stage_of(fence=False) as stage:
        transport = stage.prefill.transport
        transport.depth = PARTS_OF_TWO_WRITES
        first, (_, slow) = transport.agent.name, written(stage, library, "PROC", (4, 5))
        until(
            lambda: any(len(peer._in_flight) == 2 for peer in transport.peers),
            "the slow write being in flight",
        )
        broken, _ = written(stage, library, "ERR")
        assert broken.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        broken.release()
        until(lambda: transport.agent.name != first, "a new agent")
        assert not broken.wait_pages_returned(0.3) and first in library.agents
        library.outcome = "DONE"
        assert slow.wait(timeout_s=LIMIT_S) == KVPoll.Success and broken.wait_pages_returned(
            LIMIT_S
        )


def test_a_stuck_write_that_has_failed_keeps_no_other_pages(library):
    """The old agent waited for it for a minute, and with it the pages of the broken write."""
    with stage_of(fence=False) as stage:
        stage.prefill.transport.depth = PARTS_OF_TWO_WRITES
        stuck, _ = written(stage, library, "PROC", (4, 5))
        until(
            lambda: any(len(peer._in_flight) == 2 for peer in stage.prefill.transport.peers),
            "the stuck write being in flight",
        )
        broken, _ = written(stage, library, "ERR")
        assert broken.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        library.outcome = "PROC"
        broken.release(), stuck.release()
        assert broken.wait_pages_returned(5) and stuck.wait_pages_returned(5)


def test_a_write_that_nixl_never_ends_gives_its_pages_back(library, monkeypatch):
    """As to a host that has vanished. Without a fence, nothing else would end it."""
    monkeypatch.setattr(agent_peer, "LOST_AFTER_S", 0.2)
    with stage_of(fence=False) as stage:
        first, (source, _) = stage.prefill.transport.agent.name, written(stage, library, "PROC")
        assert (
            source.wait(timeout_s=LIMIT_S) == KVPoll.Failed
            and "has not answered for 0.2 s" in source.failure
        )
        source.release()
        assert source.wait_pages_returned(LIMIT_S) and first not in library.agents


def test_the_end_of_one_write_polls_no_other(library, monkeypatch):
    with Stage(transport="nixl", options=OPTIONS) as stage:
        sources = [written(stage, library, "PROC", (page,))[0] for page in range(5)]
        writes, polled = stage.prefill.transport.writes, set()
        until(lambda: len(stage.prefill.host.writes._pending) == 5, "five writes")
        poll = writes.poll
        monkeypatch.setattr(writes, "poll", lambda handle: polled.add(handle) or poll(handle))
        sources[-1].abort(), sources[-1].release()
        assert sources[-1].wait_pages_returned(LIMIT_S) and polled == {5}
        library.outcome = "DONE"


@pytest.fixture
def link(monkeypatch, tmp_path):
    """The state file of the one NIC, which every agent opens."""
    state = tmp_path / "infiniband" / "mlx5_0" / "ports" / "1" / "state"
    state.parent.mkdir(parents=True)
    state.write_text("4: ACTIVE\n")
    monkeypatch.setattr(nics, "CLASSES", tmp_path)
    monkeypatch.setattr(nics, "WATCH_PAUSE_S", 0.02)
    monkeypatch.setattr(nics, "behind", lambda files: {"mlx5_0"})
    return state


def test_no_agent_is_accepted_while_the_link_is_down_and_both_sides_replace_theirs_afterwards(
    library, link, caplog
):
    with stage_of() as stage:
        first = set(library.agents)
        link.write_text("1: DOWN\n")
        source, target = written(stage, library, "ERR")
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Failed
        source.release(), target.release()
        until(lambda: caplog.text.count("no link of mlx5_0 is up") >= 4, "attempts of both sides")
        assert set(library.agents) == first and not target.has_returned_pages
        assert [each.health()["obstacles"] for each in (stage.prefill, stage.decode)] == [
            ["no link of mlx5_0 is up"]
        ] * 2
        library.outcome = "DONE"
        link.write_text("4: ACTIVE\n")
        assert target.wait_pages_returned(LIMIT_S) and source.wait_pages_returned(LIMIT_S)
        stage.served()


def test_a_link_that_comes_back_gets_new_agents_although_nothing_has_failed(library, link):
    with stage_of() as stage:
        first = set(library.agents)
        link.write_text("1: DOWN\n")
        watches = [each.transport._watch for each in (stage.prefill, stage.decode)]
        until(lambda: all(each._was_down for each in watches), "both sides seeing the link down")
        link.write_text("4: ACTIVE\n")
        until(lambda: first.isdisjoint(list(library.agents)), "both agents being replaced")
        stage.served()
        time.sleep(0.2)
        assert len(library.agents) == 2


class FlakyMooncake:
    """Its first submission fails while ranges of it still run. The synchronous call hides that by
    submitting again.
    """

    def initialize(self, *settings):
        return 0

    def get_rpc_port(self):
        return 1

    def batch_transfer_sync_write(self, *batch):
        return 0

    def batch_transfer_async_write(self, *batch):
        return 7

    def get_batch_transfer_status(self, batches):
        return -1


class MooncakeWithoutWeakReferences:
    """As the bindings are from 0.3.15 on."""

    __slots__ = ()
    initialize = FlakyMooncake.initialize

    def get_rpc_port(self):
        return None


def test_mooncake_closes_only_when_nothing_else_holds_its_engine(monkeypatch):
    library = SimpleNamespace(TransferEngine=MooncakeWithoutWeakReferences)
    monkeypatch.setitem(sys.modules, "mooncake.engine", library)
    agent = mooncake.MooncakeAgent("127.0.0.1", "tcp", "")
    held = agent._engine
    with pytest.raises(TransportError, match="still referenced"):
        agent.close()
    del held
    agent.close()


def test_mooncake_reports_a_batch_whose_first_submission_has_failed(monkeypatch):
    monkeypatch.setitem(
        sys.modules, "mooncake.engine", SimpleNamespace(TransferEngine=FlakyMooncake)
    )
    agent, part = (
        mooncake.MooncakeAgent("127.0.0.1", "tcp", ""),
        Part.single((8, False), (8, False), 8),
    )
    with pytest.raises(Broken):
        agent.start(mooncake.Descriptor("D", 0, "127.0.0.1:2", []), part, is_read=False)
