"""The check of a read path with the double of NIXL, and what one sick peer may hold."""

import threading

import pytest
from support.endpoint_stage import LIMIT_S, Stage, fill, over
from support.nixl_double import OPTIONS, Agent, Library
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.pools.pool import zeros
from kvpoll.runtime.transports.gpu import bounce
from kvpoll.runtime.transports.nixl import transport as nixl
from kvpoll.runtime.transports.reading import checking_peer, samples
from kvpoll.statemachine.decode import path_checks
from kvpoll.statemachine.decode.mapping_claims import Claim, Claims


@pytest.fixture
def library(monkeypatch):
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    return Library(monkeypatch)


def reading(**options):
    return Stage(transport="nixl", options=OPTIONS | {"reads": True} | options)


def way_of_a_request(stage):
    stage.served()
    [path] = stage.decode.health()["paths"].values()
    [counts] = [
        values for _, name, *_, values in stage.decode.metrics.own() if name == "kvpoll_peer_paths"
    ]
    assert counts[path["way"]] == sum(counts.values()) == 1
    return path["way"]


def test_a_path_that_has_failed_is_read_again_once_it_works(library, monkeypatch):
    monkeypatch.setattr(path_checks, "RETRY_S", 0.05)
    with reading() as stage:
        with monkeypatch.context() as broken:
            broken.setattr(Agent, "transfer", lambda *given: "ERR")
            assert way_of_a_request(stage) == "tcp" and not library.written
        until(lambda: way_of_a_request(stage) == "reads", "the next check")


@pytest.mark.parametrize(("differences", "way"), [(0, "reads"), (1, "reads"), (2, "tcp")])
def test_samples_are_compared_once_and_a_difference_must_repeat(
    library, monkeypatch, differences, way
):
    peek, compared = checking_peer.peek, []
    monkeypatch.setattr(path_checks, "RETRY_S", 600)
    monkeypatch.setattr(
        checking_peer,
        "peek",
        lambda *given: compared.append(1) or peek(*given)[len(compared) <= differences :],
    )
    with reading() as stage:
        assert [way_of_a_request(stage) for _ in range(3)] == [way] * 3
        assert len(compared) == min(2, differences + 1)


def test_aborts_during_the_check_do_not_count_against_the_path(library, monkeypatch):
    differs, found = checking_peer.CheckingPeer.differs, []

    def after_an_abort(peer, taken):
        if len(found) < 3:
            source.abort()
            over(source)
            fill(stage.prefill, (0, 1), 100 + len(found))
        found.append(differs(peer, taken))
        return found[-1]

    monkeypatch.setattr(path_checks, "RETRY_S", 600)
    monkeypatch.setattr(checking_peer.CheckingPeer, "differs", after_an_abort)
    with reading() as stage:
        for count in (1, 2, 3):
            source, target = stage.ready()
            source.send((0, 1))
            until(lambda count=count: len(found) == count, "the comparison")
            over(target)
        assert way_of_a_request(stage) == "reads" and found == [True, True, True, False]


def test_a_burst_at_first_contact_is_sampled_once(library, monkeypatch):
    take, taken, connect, gate = samples.take, [], Agent.add_remote_agent, threading.Event()
    monkeypatch.setattr(samples, "take", lambda *given: taken.append(1) or take(*given))
    monkeypatch.setattr(
        Agent, "add_remote_agent", lambda *given: gate.wait(LIMIT_S) and connect(*given)
    )
    with reading() as stage:
        pairs = [stage.ready((page,)) for page in range(4)]
        for page, (source, _) in enumerate(pairs):
            source.send((page,), last=True)
        until(lambda: len(stage.decode.transport.reader._reads) >= 4, "the offers")
        gate.set()
        assert {target.wait(timeout_s=LIMIT_S) for _, target in pairs} == {KVPoll.Success} and len(
            taken
        ) == 1


def test_without_the_fallback_only_an_unreadable_path_fails_requests(library, monkeypatch):
    with reading(tcp_fallback=False) as stage:
        assert way_of_a_request(stage) == "reads"
    monkeypatch.setattr(Agent, "transfer", lambda *given: "ERR")
    with reading(tcp_fallback=False) as stage:
        source, target = stage.ready()
        source.send((0, 1), last=True)
        assert (
            target.wait(timeout_s=LIMIT_S) is KVPoll.Failed
            and "tcp_fallback is false" in target.failure
        )
        assert [each["way"] for each in stage.decode.health()["paths"].values()] == ["refused"]
        over(source, target)


def test_ranges_too_short_for_the_nic_are_sent(library):
    with reading() as stage:
        stage.decode.transport.read_bytes_min = 1 << 30
        assert way_of_a_request(stage) == "tcp" and not library.operations


@pytest.mark.parametrize(
    ("change", "collides"),
    [
        ({}, True),
        ({"key": "pid 8"}, False),
        ({"process": "first"}, False),
        ({"regions": ((200, 9),)}, False),
    ],
)
def test_only_another_process_with_the_same_key_and_addresses_collides(change, collides):
    claims, first = Claims(), Claim("pid 7", "first", ((0, 10), (100, 100)), "P0")
    second = Claim("pid 7", "second", ((199, 50),), "P1")._replace(**change)
    assert claims.take(first) is None
    claims.release(first, stays_mapped=True)
    assert claims.take(second) == (first if collides else None)
    claims.release(first, stays_mapped=False)
    assert claims.take(second) is None


def test_buffers_that_are_stuck_with_one_engine_are_replaced_for_the_others(monkeypatch):
    monkeypatch.setattr(bounce, "BUFFERS_MAX", 2)
    monkeypatch.setattr(bounce, "STUCK_S", 600)
    buffers = bounce.Bounces([zeros(8)], nbytes=8)
    stuck = [buffers.take("sick"), buffers.take("sick")]
    assert buffers.take("healthy") is None
    monkeypatch.setattr(bounce, "STUCK_S", -1)
    assert buffers.take("sick") is None
    spares = [buffers.take(each) for each in ("healthy", "second", "third")]
    assert spares.pop() is None and len({*stuck, *spares} - {None}) == 4
    for each in (*stuck, *spares):
        each.give_back()
    assert [buffers.take("healthy") is None for _ in range(3)] == [False, False, True]
