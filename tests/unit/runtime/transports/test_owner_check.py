"""A write waits until its owner is known to run, and a successor avoids its predecessor's ports."""

import itertools
from types import SimpleNamespace

import pytest
from support.endpoint_stage import LIMIT_S, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import KVPoll
from kvpoll.runtime.hosting.liveness import Liveness
from kvpoll.runtime.system import own_host
from kvpoll.runtime.transports.agents import owner_check, ports
from kvpoll.runtime.transports.agents.owner_check import RECENT_S, OwnerCheck

BACKENDS = pytest.mark.parametrize("backend", ["UCX", "LIBFABRIC"])


@pytest.fixture
def questions(monkeypatch):
    """The questions that prefill has asked. They reach decode only while ``are_sent``."""
    questions = SimpleNamespace(count=0, are_sent=True)
    ask = Liveness.ask

    def count_and_ask(*arguments):
        questions.count += 1
        if questions.are_sent:
            ask(*arguments)

    monkeypatch.setattr(Liveness, "ask", count_and_ask)
    return questions


def writing_stage(backend):
    return Stage(transport="nixl", options=OPTIONS | {"backend": backend, "fence": True})


@BACKENDS
def test_no_byte_is_written_before_the_owner_has_answered(monkeypatch, questions, backend):
    Library(monkeypatch)
    monkeypatch.setattr(owner_check, "REPEAT_S", 0.02)
    questions.are_sent = False
    with writing_stage(backend) as stage:
        stage.prefill.pool.get(0, "k", 0)[:] = 1
        source, target = stage.ready()
        source.send((0, 1), last=True)
        until(lambda: questions.count > 2, "repeated questions")
        assert not stage.decode.pool.get(0, "k", 0).any()
        questions.are_sent = True
        assert target.wait(timeout_s=LIMIT_S) == KVPoll.Success


@BACKENDS
def test_an_abort_frees_the_pages_of_a_write_that_waits(monkeypatch, questions, backend):
    Library(monkeypatch)
    questions.are_sent = False
    with writing_stage(backend) as stage:
        source, _ = stage.ready()
        source.send((0, 1), last=True)
        until(lambda: questions.count, "the question")
        source.abort()
        source.release()
        assert source.wait_pages_returned(LIMIT_S)


@BACKENDS
def test_a_busy_writer_asks_once(monkeypatch, questions, backend):
    Library(monkeypatch)
    monkeypatch.setattr(owner_check, "REPEAT_S", 600)
    monkeypatch.setattr(owner_check, "RECENT_S", 600)
    with writing_stage(backend) as stage:
        for _ in range(5):
            stage.served()
    assert questions.count == 1


def test_an_answer_from_before_a_pause_of_the_writer_does_not_count(monkeypatch):
    time = SimpleNamespace(now_s=100.0, alive_s=0.0)
    monkeypatch.setattr(owner_check, "clock", SimpleNamespace(wall_s=lambda: time.now_s))
    liveness = SimpleNamespace(ask=lambda *_: None, alive_s=lambda *_: time.alive_s)
    waits = OwnerCheck(liveness, "D", 1).wait(RECENT_S)
    assert next(waits, "over") is None

    time.alive_s = time.now_s
    time.now_s += 10 * RECENT_S
    assert next(waits, "over") is None
    time.alive_s = time.now_s
    assert next(waits, "over") == "over"


@pytest.mark.parametrize(("age_s", "waits_s"), [(0.25, [1.0]), (30, [])])
def test_only_a_very_young_process_waits_before_it_takes_writes(monkeypatch, age_s, waits_s):
    slept_s = []
    monkeypatch.setattr(owner_check.clock, "process_age_s", lambda: age_s)
    monkeypatch.setattr(owner_check, "time", SimpleNamespace(sleep=slept_s.append))
    owner_check.outlast_predecessors_answers()
    assert slept_s == waits_s


@pytest.mark.parametrize(
    ("drawn", "starts", "taken"),
    [([2], 1, 2), ([1, 1, 2], 3, 2), ([1], 1 + ports.PREDECESSOR_ATTEMPTS, 1)],
    ids=["another-port", "the-same-at-first", "the-only-port"],
)
@pytest.mark.parametrize("kept", ["home", "shared memory"])
def test_a_successor_avoids_its_predecessors_port_if_it_can(
    monkeypatch, tmp_path, kept, drawn, starts, taken
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(own_host, "SHARED_MEMORY", tmp_path)
    listening = {}
    monkeypatch.setattr(ports, "listeners", listening.copy)
    draws = itertools.chain([1], itertools.cycle(drawn))
    started = []

    def make():
        started.append(next(draws))
        listening[started[-1]] = 0
        return SimpleNamespace(close=listening.clear)

    ports.UsedPorts("first").start_agent(make, avoids_predecessors=True).close()
    if kept == "home":
        monkeypatch.setattr(own_host, "SHARED_MEMORY", tmp_path / "missing")
    else:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new"))
    ports.UsedPorts("second").start_agent(make, avoids_predecessors=True)
    assert len(started) == 1 + starts
    assert list(listening) == [taken]
