"""``close`` and ``drain`` return although a transport hangs, and memory in use stays allocated."""

import gc
import threading
import weakref

import numpy as np
import pytest
from support.endpoint_stage import LAYOUT, LIMIT_S, Stage
from support.nixl_double import OPTIONS, Library
from support.waiting import until

from kvpoll.runtime import DecodeEndpoint, Settings
from kvpoll.runtime.api import rank_endpoint
from kvpoll.runtime.transports import make
from kvpoll.runtime.transports.interface import Copies, Region, Tag, TransportError
from kvpoll.runtime.transports.nixl import NixlAgent
from kvpoll.runtime.transports.tcp import TcpTransport
from kvpoll.runtime.transports.tcp import transport as tcp
from kvpoll.runtime.transports.tcp.owner import ReceivingLane
from kvpoll.runtime.transports.writing import posting_transport
from kvpoll.spec.vocabulary import Incarnation

ROOM = Incarnation(room=1, attempt=0, epoch=0)


class Hang:
    """Makes a method block until ``end``."""

    def __init__(self, monkeypatch):
        self._monkeypatch = monkeypatch
        self.has_begun = threading.Event()
        self._is_over = threading.Event()
        self.end = self._is_over.set

    def at(self, kind, name):
        method = getattr(kind, name)

        def hang(*arguments):
            self.has_begun.set()
            assert self._is_over.wait(LIMIT_S), "nothing has returned meanwhile"
            return method(*arguments)

        self._monkeypatch.setattr(kind, name, hang)


@pytest.fixture
def hang(monkeypatch):
    monkeypatch.setattr(rank_endpoint, "ORDERLY_LIMIT_S", 0.2)
    monkeypatch.setattr(rank_endpoint, "CLOSE_LIMIT_S", 0.4)
    monkeypatch.setattr(rank_endpoint, "TRANSPORT_LIMIT_S", 0.1, raising=False)
    monkeypatch.setattr(posting_transport, "CLOSE_LIMIT_S", 0.2, raising=False)
    monkeypatch.setattr(tcp, "CLOSE_LIMIT_S", 0.05)
    hang = Hang(monkeypatch)
    yield hang
    hang.end()


def registered(name, node, **options):
    """Return a transport, its descriptor, and a weak reference to memory that only it keeps."""
    memory = np.zeros(4096, np.uint8)
    transport = make(name, node, 0, lambda: None, lambda *_: None, **options)
    descriptor = transport.register([Region(memory.ctypes.data, memory.nbytes, keep=memory)])
    return transport, descriptor, weakref.ref(memory)


def is_allocated(memory):
    gc.collect()
    return memory() is not None


def test_an_endpoint_closes_although_a_users_transport_hangs(hang, caplog):
    class Mine(TcpTransport):
        pass

    hang.at(Mine, "close")
    endpoint = DecodeEndpoint(Settings(LAYOUT, transport=Mine))
    endpoint.close()
    pool = weakref.ref(endpoint.pool)
    del endpoint
    assert "is still closing, and keeps the KV memory" in caplog.text
    assert is_allocated(pool)
    hang.end()
    until(lambda: not is_allocated(pool), "the release of the pool")


def test_a_transport_closes_although_its_library_hangs(hang, monkeypatch):
    Library(monkeypatch)
    hang.at(NixlAgent, "close")
    transport, _, memory = registered("nixl", "D", **OPTIONS)
    transport.close()
    del transport
    assert is_allocated(memory)
    hang.end()
    until(lambda: not is_allocated(memory), "the release of the memory")


def test_memory_stays_allocated_if_its_agent_cannot_be_destroyed(monkeypatch):
    def fail(agent):
        raise TransportError("the agent is still referenced")

    Library(monkeypatch)
    monkeypatch.setattr(NixlAgent, "close", fail)
    transport, _, memory = registered("nixl", "D", **OPTIONS)
    transport.close()
    del transport
    assert is_allocated(memory)


def test_an_agent_that_starts_during_close_is_destroyed_too(hang, monkeypatch):
    library = Library(monkeypatch)
    transport, _, _ = registered("nixl", "D", **OPTIONS)
    hang.at(NixlAgent, "register")
    fence = threading.Thread(target=transport.open_generation, args=(1,))
    fence.start()
    assert hang.has_begun.wait(LIMIT_S)
    transport.close()
    hang.end()
    fence.join()
    until(lambda: not library.agents, "the end of both agents")


@pytest.mark.parametrize(
    ("side", "kind", "method"),
    [("P", tcp.TcpPeer, "begin"), ("D", ReceivingLane, "_place")],
    ids=["sending", "receiving"],
)
def test_a_thread_that_outlasts_close_keeps_its_memory(hang, side, kind, method):
    hang.at(kind, method)
    transports, descriptors, memories = {}, {}, {}
    for node in "PD":
        transports[node], descriptors[node], memories[node] = registered("tcp", node)
    transports["D"].accept(ROOM, lambda target, nbytes: True)
    copies = Copies(source=np.array([0]), target=np.array([0]), nbytes=np.array([64]))
    peer = transports["P"].connect(descriptors["D"], "D", 0)
    transports["P"].post(peer, copies, Tag(ROOM, 0))
    assert hang.has_begun.wait(LIMIT_S)

    transports.pop(side).close()
    until(lambda: "kvpoll-close" not in thread_names(), "the end of the shutdown")
    assert is_allocated(memories[side])
    hang.end()
    until(lambda: not is_allocated(memories[side]), "the release of the memory")
    transports.popitem()[1].close()


def thread_names():
    return {thread.name for thread in threading.enumerate()}


@pytest.mark.parametrize(("name", "options"), [("tcp", {}), ("shm", {}), ("nixl", OPTIONS)])
def test_a_healthy_close_leaves_no_thread_and_no_memory(monkeypatch, caplog, name, options):
    Library(monkeypatch)
    with Stage(transport=name, options=options) as stage:
        stage.served()
        pools = [weakref.ref(each.pool) for each in (stage.prefill, stage.decode)]
    assert "kvpoll-close" not in thread_names()
    assert "still closing" not in caplog.text
    del stage
    assert not any(map(is_allocated, pools))


def test_a_drain_ends_although_the_endpoints_thread_hangs(hang, monkeypatch):
    monkeypatch.setattr(rank_endpoint, "STATUS_LIMIT_S", 0.1)
    hang.at(TcpTransport, "revoke")
    with Stage(transport="tcp") as stage:
        _, target = stage.ready()
        target.abort()
        assert hang.has_begun.wait(LIMIT_S)
        assert not stage.decode.drain(timeout_s=0.1)
        hang.end()
