"""When a peer counts as unreachable, and when an outage is this rank's own."""

import os
import resource
import threading
from contextlib import ExitStack, contextmanager

import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, SOON, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, KVPoll, Settings
from kvpoll.runtime.hosting import outages, silences
from kvpoll.runtime.hosting.outages import LASTING_S, REMEMBERED_S, Outages
from kvpoll.runtime.hosting.silences import LOOK_S, Silences
from kvpoll.runtime.transports import nixl
from kvpoll.statemachine.prefill import backlog

PEER, OTHER = ("D0", 1), ("D1", 1)
LOOKS = round(silences.LIMIT_S / LOOK_S)


def test_silence_adds_up_over_all_writes_and_ends_with_a_sign_of_life():
    watch = Silences()
    for at in range(LOOKS):
        assert not watch.look({PEER: 5.0, OTHER: at}, LOOK_S) and not watch.look({}, 3600)
    assert watch.look({PEER: 5.0, OTHER: LOOKS}, LOOK_S) == {PEER}
    assert watch.look({PEER: 0.0}, LOOK_S) == {PEER}, (
        "a new connection, over which nothing has arrived"
    )
    assert not watch.look({PEER: 6.0}, LOOK_S)


def test_a_pause_of_this_process_is_no_silence_of_its_peer():
    watch = Silences()
    assert not watch.look({PEER: 0.0}, LOOK_S) and not watch.look({PEER: 0.0}, 3600)


def test_an_outage_must_last_and_affect_every_peer_and_is_forgotten():
    now_s = [0.0]
    seen = Outages(2, lambda: now_s[0])
    for now_s[0], has_lasted in ((0.0, False), (LASTING_S, True)):
        seen.failed("a"), seen.failed("b")
        assert seen.affect_all({"a", "b"}) == has_lasted
    assert not seen.affect_all({"a"}) and not seen.affect_all({"a", "b", "c"})
    seen.worked("a"), seen.failed("a")
    assert not seen.affect_all({"a", "b"})
    seen.failed("a", has_lasted=True)
    assert seen.affect_all({"a", "b"})
    now_s[0] += REMEMBERED_S + 1
    assert not seen.affect_all({"a", "b"}) and not seen


def published(decode, stage, room):
    """A request that only decode gets."""
    transfer = decode.admit(room, stage.address)
    assert transfer.wait(KVPoll.WaitingForInput, timeout_s=LIMIT_S) == KVPoll.WaitingForInput
    transfer.publish([room])
    return transfer


def test_a_rank_that_refuses_every_peer_is_not_ok_and_one_that_refuses_some_is(monkeypatch):
    monkeypatch.setattr(backlog, "UNOPENED_MAX", 2)
    with (
        Stage(transport="tcp") as stage,
        DecodeEndpoint(
            Settings(LAYOUT, transport="tcp", name="E", skip_checks=["prompt"])
        ) as other,
    ):
        stage.served(room=60)
        for decode, first, is_ok in ((other, 1, True), (stage.decode, 11, False)):
            *_, refused = (published(decode, stage, room) for room in range(first, first + 3))
            assert (
                refused.wait(timeout_s=LIMIT_S) == KVPoll.Failed
                and refused.failure == "too_many_rooms"
            )
            health = stage.prefill.health()
            assert (health["ok"], health["used_up"], bool(health["obstacles"])) == (
                is_ok,
                ["too_many_rooms"],
                not is_ok,
            )
        monkeypatch.setattr(outages, "REMEMBERED_S", 0.0)
        assert stage.prefill.health()["ok"]


@pytest.mark.parametrize(("host", "is_ok"), [("127.0.0.1", True), ("127.0.0.2", False)])
def test_engines_on_one_host_are_no_evidence_that_the_fault_is_this_ranks(host, is_ok):
    """In vLLM, each DP rank of one decode server is an engine."""
    second = Settings(LAYOUT, transport="tcp", name="E", host=host, skip_checks=["prompt"])
    with Stage(transport="tcp") as stage, DecodeEndpoint(second) as other:
        stage.served(room=60)
        waiting = published(other, stage, 1)
        until(lambda: len(stage.prefill.health()["peer_versions"]) == 2, "both decodes being known")
        for each in (stage.decode, other):
            stage.prefill.host.writes.outages.failed(each.name, has_lasted=True)
        assert stage.prefill.health()["ok"] == is_ok
        waiting.release()


def test_a_call_into_nixl_that_does_not_return_is_an_obstacle(monkeypatch):
    library, may_return = Library(monkeypatch), threading.Event()
    for module in (nixl.agent, nixl.transport):
        monkeypatch.setattr(module, "STUCK_S", 0.2)
    with Stage(transport="nixl", options=OPTIONS, numbers=SOON) as stage:
        source, target = stage.ready()
        library.on_call = lambda: may_return.wait(LIMIT_S)
        source.send((0, 1), last=True)
        until(lambda: not stage.prefill.health()["ok"], "the stuck call being noticed")
        assert stage.prefill.health()["obstacles"] == [
            "a call into NIXL has not returned for 0.2 s"
        ]
        may_return.set()
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success
        until(lambda: stage.prefill.health()["ok"], "its end being noticed")


def test_a_rank_without_a_free_file_descriptor_is_not_ok():
    with ExitStack() as held:
        for _ in range(16):
            held.callback(os.close, os.eventfd(0))
        stage = held.enter_context(Stage(transport="tcp"))
        with ExitStack() as undo:
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            undo.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
            # poll() refuses more descriptors than the limit, on which ZeroMQ aborts. So it cannot
            # be tiny.
            resource.setrlimit(resource.RLIMIT_NOFILE, (16, limits[1]))
            with pytest.raises(OSError, match="Too many open files"):
                os.eventfd(0)
            health = stage.decode.health()
        assert not health["ok"] and "raise ulimit -n" in health["obstacles"][0]
        until(lambda: stage.decode.health()["ok"], "files being free again")


@contextmanager
def blocked_in(call, library):
    """Meanwhile, another thread is inside this method of a NIXL agent."""
    has_entered = threading.Event()
    may_return = threading.Event()

    def block():
        if threading.current_thread() is caller:
            has_entered.set()
            may_return.wait(LIMIT_S)

    caller = threading.Thread(target=call)
    library.on_call = block
    caller.start()
    try:
        assert has_entered.wait(LIMIT_S)
        yield
    finally:
        may_return.set()
        caller.join()


@pytest.mark.parametrize("which", ["reading", "older generation", "replaced"])
def test_a_stuck_call_counts_in_every_agent_that_peers_share_but_a_slow_close_does_not(
    monkeypatch, which
):
    library = Library(monkeypatch)
    monkeypatch.setattr(nixl.agent, "STUCK_S", -1)
    monkeypatch.setattr(nixl.NixlTransport, "_find_links", lambda *given: ("rdma",))
    with Stage(transport="nixl", options=OPTIONS) as stage:
        endpoint = stage.prefill if which == "replaced" else stage.decode
        transport = endpoint.transport
        agent = transport.take_agent()
        if which == "reading":
            agent = transport.reading_agent(0)
        elif which == "older generation":
            transport.open_generation(1)
        else:
            transport.renewal.replace_now()
            until(lambda: transport.agent is not agent, "the next agent")
        with blocked_in(agent.progress, library):
            assert not endpoint.health()["ok"]
        with blocked_in(agent.close, library):
            assert endpoint.health()["ok"]
