"""A write that neither ends nor fails delays only its own request, over a double of NIXL."""

import pytest
from support.endpoint_stage import LIMIT_S, Stage, fill, same_bytes
from support.nixl_double import OPTIONS, Library
from support.waiting import until
from unit.runtime.transports.test_agent_recovery import QUICK, written

from kvpoll.runtime import KVPoll
from kvpoll.runtime.control import messages as wire
from kvpoll.runtime.transports.agents import agent_peer
from kvpoll.runtime.transports.agents.owner_check import OwnerCheck
from kvpoll.runtime.transports.nixl.transport import NixlTransport


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setattr(NixlTransport, "_find_links", lambda *given: ("rdma",))
    return Library(monkeypatch)


def stuck_and_given_up(stage, library):
    """Return both sides of a request that has failed while the library has its part."""
    transfers = written(stage, library, "PROC", (4, 5))
    reader = stage.decode.transport.reader

    def peers():
        reading = (
            [peer for known in reader._peers.values() for peer in known.values()] if reader else []
        )
        return [*stage.prefill.transport.peers, *reading]

    until(lambda: any(peer._in_flight for peer in peers()), "the stuck part")
    for transfer in transfers:
        transfer.release()
    return transfers


def finish(stage, library, source, target):
    library.outcome = "DONE"
    fill(stage.prefill, (0, 1), seed=1)
    source.send((0, 1), last=True)
    assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success, target.failure
    assert same_bytes(stage, (0, 1), (0, 1))


@pytest.mark.parametrize("reads", [False, True])
def test_the_fence_does_not_wait_for_a_published_request(library, reads):
    with Stage(transport="nixl", options=OPTIONS | {"reads": reads}, numbers=QUICK) as stage:
        stage.served()
        waiting = stage.ready()
        for transfer in stuck_and_given_up(stage, library):
            assert transfer.wait_pages_returned(10)
        assert stage.decode.rank.generations.oldest == 1
        finish(stage, library, *waiting)
        assert ("READ" in library.operations) == reads
        assert stage.prefill.host.plane.missed == stage.decode.host.plane.missed == 0


def test_a_prefill_that_cannot_switch_keeps_its_generation(library, monkeypatch):
    """So it is with 0.10.0. The fence then waits, and cuts no request off."""
    monkeypatch.setattr(wire, "FEATURES", tuple(set(wire.FEATURES) - {wire.SWITCHES}))
    with Stage(transport="nixl", options=OPTIONS, numbers=QUICK) as stage:
        waiting = stage.ready()
        _, target = stuck_and_given_up(stage, library)
        assert not target.wait_pages_returned(1)
        finish(stage, library, *waiting)
        assert target.wait_pages_returned(LIMIT_S)


@pytest.mark.parametrize("owner_runs", [True, False])
def test_a_silent_connection_is_given_up_only_if_its_owner_runs(library, monkeypatch, owner_runs):
    """A paused owner's parts settle when it resumes. Broken ones would need a fence."""
    monkeypatch.setattr(agent_peer, "FRESH_AFTER_S", 0.1)
    if not owner_runs:
        monkeypatch.setattr(OwnerCheck, "is_running", lambda check: False)
    with Stage(transport="nixl", options=OPTIONS | {"fence": False}, numbers=QUICK) as stage:
        source, target = stuck_and_given_up(stage, library)
        assert source.wait_pages_returned(10 if owner_runs else 1) == owner_runs
        library.outcome = "DONE"
        assert target.wait_pages_returned(0.3 if owner_runs else LIMIT_S) != owner_runs
        stage.served()
