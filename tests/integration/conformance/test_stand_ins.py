"""The fuzzer's stand-ins for NIXL and Mooncake do only what the real libraries do.

Each story runs on the stand-in in virtual processes, and on the real library over TCP in real ones,
and must give the same results. The stand-in's faults are compared with what a stalled or broken
link does to the real library.
"""

import ast
import contextlib
import inspect
import mmap
import os
import signal
import socket
import subprocess
import time
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from kvpoll.fuzzing.case import Case, Fault
from kvpoll.fuzzing.libraries import interface, modules, mooncake, mooncake_store, nixl
from kvpoll.fuzzing.libraries.fabric import Armed
from kvpoll.fuzzing.playing.engine_cluster import EngineCluster
from kvpoll.fuzzing.system.forks import Child
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.virtual import patches
from kvpoll.fuzzing.virtual.kernel import Kernel

PAGES = 64
PAGE = 1 << 16


def outcome(call, *arguments):
    """Return the result of a call, or the name of its exception."""
    try:
        return call(*arguments)
    except Exception as error:
        return type(error).__name__


def eventually(read, pending=False):
    """Return the first value other than ``pending``, or ``pending`` after 30 s."""
    for _ in range(3000):
        value = read()
        if value != pending:
            break
        time.sleep(0.01)
    return value


class Nixl:
    def __init__(self, name, pool):
        self.agent = import_module("nixl._api").nixl_agent(name)
        self.address = pool.ctypes.data
        self.agent.register_memory([(self.address, pool.nbytes, 0, "")], "DRAM")

    def metadata(self):
        return self.agent.get_agent_metadata(), self.address

    def add_peer(self, metadata):
        agent_metadata, self.remote = metadata
        self.peer = self.agent.add_remote_agent(agent_metadata)

    def notifications(self):
        return eventually(self.agent.get_new_notifs, {})

    def descriptors(self, address, pages, size=PAGE):
        return self.agent.get_xfer_descs(
            [(address + page * PAGE, size, 0) for page in pages], "DRAM"
        )

    def handle(self, pages, operation="WRITE", notification=b""):
        sides = [self.descriptors(address, pages) for address in (self.address, self.remote)]
        return self.agent.initialize_xfer(operation, *sides, self.peer, notification)

    def post(self, pages, *more):
        handle = self.handle(pages, *more)
        outcome(self.agent.transfer, handle)
        return handle

    def result(self, handle):
        return eventually(partial(outcome, self.agent.check_xfer_state, handle), "PROC")

    def succeeds(self, handle):
        return self.result(handle) == "DONE"


class Mooncake:
    def __init__(self, name, pool):
        self.engine = import_module("mooncake.engine").TransferEngine()
        self.address = pool.ctypes.data
        assert self.engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
        assert self.engine.register_memory(self.address, pool.nbytes) == 0

    def metadata(self):
        return f"127.0.0.1:{self.engine.get_rpc_port()}", self.address

    def add_peer(self, metadata):
        self.peer, self.remote = metadata

    def batch(self, pages):
        """Return the arguments of a batch call that moves these pages."""
        local = [self.address + page * PAGE for page in pages]
        remote = [self.remote + page * PAGE for page in pages]
        return self.peer, local, remote, [PAGE] * len(pages)

    def post(self, pages):
        return self.engine.batch_transfer_async_write(*self.batch(pages))

    def succeeds(self, number):
        return bool(number) and self.engine.get_batch_transfer_status([number]) == 0


def shared_pool():
    return np.frombuffer(mmap.mmap(-1, PAGES * PAGE), np.uint8).reshape(PAGES, -1)


class Pair:
    """Two connected users of a library. ``own`` is in the story's process.

    Its pool, ``ours``, holds ones. The peer's, ``theirs``, holds zeros, and the story can read it.
    """

    def __init__(self, library):
        self.ours = shared_pool()
        self.theirs = shared_pool()
        self.ours[:] = 1
        self.start_peer(partial(library, "peer", self.theirs))
        self.own = library("own", self.ours)
        self.own.add_peer(self.ask("metadata"))
        assert self.own.succeeds(self.own.post([0]))

    def landed(self):
        """Return the pages that have arrived whole, except page 0, which opened the connection."""
        return np.flatnonzero(self.theirs.all(1)).tolist()[1:]


class RealPair(Pair):
    def start_peer(self, make):
        def answer(names):
            peer = make()
            for name in names:
                yield getattr(peer, name)()

        self.child = Child(answer)

    def ask(self, name):
        self.child.send(name)
        return self.child.receive()

    def kill(self):
        self.child.close()

    @contextlib.contextmanager
    def link(self, kind, for_s):
        """Drop all packets, or reset all connections, at once or after a megabyte."""
        reset = "meta l4proto tcp tcp flags & rst == 0 reject with tcp reset"
        rule = {
            "transfer_slow": "drop",
            "transfer_fail": reset,
            "transfer_partial": f"quota over 1 mbytes {reset}",
        }[kind]
        table = f"table inet link {{ chain in {{ type filter hook input priority 0; {rule}; }}; }}"
        subprocess.run(["nft", table], check=True)
        yield
        subprocess.run(["nft", "delete table inet link"], check=True)

    @contextlib.contextmanager
    def fails_unread(self, post):
        """Let the bytes reach the socket of a paused peer, then reset the writer's connection."""
        os.kill(self.child.pid, signal.SIGSTOP)
        os.waitpid(self.child.pid, os.WUNTRACED)
        handle = post()
        time.sleep(0.5)
        with self.link("transfer_fail", 0):
            _meets_the_reset = post()
            yield handle
        os.kill(self.child.pid, signal.SIGCONT)


class VirtualPair(Pair):
    def start_peer(self, make):
        self.cluster.kernel.start("D0", lambda: self.start(make()))
        time.sleep(0.01)

    def start(self, peer):
        self.peer = peer
        self.cluster.memory.watch("kv", lambda page: (), [(peer.address, PAGE, PAGES)])

    def ask(self, name):
        return getattr(self.peer, name)()

    def kill(self):
        self.cluster.kernel.kill("D0")

    @contextlib.contextmanager
    def link(self, kind, for_s):
        self.cluster.fabric.armed.append(Armed(Fault(kind, "decode", for_s), "D0", 0, lambda: None))
        yield
        assert not self.cluster.fabric.armed

    @contextlib.contextmanager
    def fails_unread(self, post):
        with self.link("transfer_late", 1):
            yield post()


# --- the stories, each of which yields what it observes -------------------------------------------


def nixl_calls(pair):
    own = pair.own
    agent = own.agent
    yield own.peer
    yield agent.check_remote_metadata("peer")
    yield outcome(agent.send_notif, "nobody", b"x")

    # A write, a read, and a notification on its own.
    yield own.result(own.post([1, 3], "WRITE", b"written"))
    yield pair.ask("notifications")
    yield pair.landed()
    yield own.result(own.post([5], "READ", b"read"))
    yield pair.ask("notifications")
    yield bool(pair.ours[5].any())
    yield agent.send_notif("peer", b"alone")
    yield pair.ask("notifications")

    # A page outside the pool, no page, and a transfer that was never posted.
    yield outcome(own.handle, [PAGES])
    yield outcome(own.handle, [])
    yield outcome(agent.check_xfer_state, own.handle([1]))

    # Prepared lists: an index beyond the end, no index, unequal counts, and unequal sizes.
    local = agent.prep_xfer_dlist("NIXL_INIT_AGENT", own.descriptors(own.address, range(4)))
    strided = agent.prep_xfer_dlist(
        "peer", np.array([[own.remote, PAGE, 0, 8 * PAGE, 4]], np.uint64), "DRAM"
    )
    short = agent.prep_xfer_dlist("peer", own.descriptors(own.remote, range(4), 8))
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [0], strided, [4])
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [], strided, [])
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [0, 1], strided, [0])
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [0], short, [0])

    # A valid strided write, and a list of unregistered memory.
    handle = agent.make_prepped_xfer("WRITE", local, [0], strided, [2])
    agent.transfer(handle)
    yield own.result(handle)
    yield pair.landed()
    yield outcome(agent.prep_xfer_dlist, "peer", own.descriptors(8, [0]))

    # The peer is removed twice, and then used.
    yield outcome(agent.remove_remote_agent, "peer")
    yield outcome(agent.remove_remote_agent, "peer")
    yield outcome(own.handle, [1])
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [0], strided, [2])


def mooncake_calls(pair):
    own = pair.own
    engine = own.engine
    yield engine.batch_transfer_sync_write(*own.batch([1, 3]))
    yield pair.landed()
    yield engine.batch_transfer_sync_read(*own.batch([5]))
    yield bool(pair.ours[5].any())
    yield engine.send_probe(own.peer)

    # A peer that does not exist.
    peer, local, remote, lengths = own.batch([1])
    yield engine.send_probe("127.0.0.1:1") < 0
    yield engine.batch_transfer_sync_write("127.0.0.1:1", local, remote, lengths)

    # An empty batch, and one without lengths.
    yield engine.batch_transfer_sync_write(peer, [], [], [])
    yield engine.batch_transfer_sync_write(peer, local, remote, [])

    # Memory that is registered already, and a write beyond the peer's pool.
    yield engine.register_memory(own.address, PAGE)
    yield engine.batch_register_memory([own.address], [PAGE])
    yield engine.transfer_sync_write(peer, own.address, own.remote + PAGES * PAGE, PAGE)


def a_released_handle_still_lands(pair):
    agent = pair.own.agent
    with pair.link("transfer_slow", 1):
        handle = pair.own.post([1])
        time.sleep(0.2)
        yield agent.check_xfer_state(handle)
        yield outcome(agent.transfer, handle)
        yield agent.release_xfer_handle(handle)
        yield pair.landed()
    yield eventually(pair.landed, [])


def a_call_blocks_fails_and_lands_later(pair):
    with pair.link("transfer_slow", 8):
        yield pair.own.engine.batch_transfer_sync_write(*pair.own.batch([1]))
        yield pair.landed()
    yield eventually(pair.landed, [])


def a_stalled_transfer_reads_its_source_late(pair):
    with pair.link("transfer_slow", 1):
        handle = pair.own.post(range(1, PAGES))
        time.sleep(0.2)
        pair.ours[:] = 2
    yield pair.own.succeeds(handle)
    yield int(pair.theirs.max())


def a_broken_link_fails_a_transfer(pair):
    with pair.link("transfer_fail", 0):
        yield pair.own.succeeds(pair.own.post([1]))
        yield pair.landed()


def a_transfer_completes_in_part(pair):
    with pair.link("transfer_partial", 0.1):
        yield pair.own.succeeds(pair.own.post(range(1, PAGES)))
        yield 0 < len(pair.landed()) < PAGES - 1


def a_dead_peer_receives_nothing(pair):
    pair.kill()
    time.sleep(0.2)
    yield pair.own.succeeds(pair.own.post([1]))
    yield pair.landed()


def a_dead_peer_is_a_disconnect(pair):
    agent = pair.own.agent
    with pair.link("transfer_slow", 1):
        handle = pair.own.post([1])
        pair.kill()
    yield pair.own.result(handle)
    yield agent.check_remote_metadata("peer")
    yield outcome(agent.send_notif, "peer", b"x")


def a_broken_link_is_a_disconnect(pair):
    own = pair.own
    with pair.link("transfer_fail", 0.1):
        yield own.result(own.post([1]))
        yield own.agent.check_remote_metadata("peer")

    # The peer is added again without being removed first.
    own.add_peer(pair.ask("metadata"))
    yield outcome(own.agent.transfer, own.handle([2]))

    yield own.agent.remove_remote_agent("peer")
    own.add_peer(pair.ask("metadata"))
    yield own.result(own.post([3]))
    yield pair.landed()


def a_failed_write_lands_later(pair):
    pair.own.succeeds(pair.own.post([0] * PAGES))  # This makes the socket's buffer grow.
    with pair.fails_unread(lambda: pair.own.post([1])) as handle:
        yield pair.own.result(handle)
        yield pair.landed()
    yield eventually(lambda: bool(pair.theirs[1].any()))


def on_real_library(library, story):
    os.environ.update(UCX_TLS="tcp", UCX_NET_DEVICES="lo", MC_FORCE_TCP="1")
    return story(RealPair(library))


def on_stand_in(library, story):
    modules.install()
    patches.install()
    kernel = Kernel()
    results = []
    # The stories need only a cluster's fabric and memory, so its abstract methods stay empty.
    no_engine = dict.fromkeys(EngineCluster.__abstractmethods__)
    bare_cluster = type("BareCluster", (EngineCluster,), no_engine)
    VirtualPair.cluster = bare_cluster(Case(), kernel)
    kernel.start("P0", lambda: results.extend(story(VirtualPair(library))))
    while not kernel["P0"].main.is_done:
        kernel.advance(0.01)
    return results + kernel["P0"].errors


BOTH = (
    a_stalled_transfer_reads_its_source_late, a_broken_link_fails_a_transfer, a_transfer_completes_in_part,
    a_dead_peer_receives_nothing,
)  # fmt: skip
STORIES = {
    Nixl: (
        nixl_calls,
        a_released_handle_still_lands,
        a_dead_peer_is_a_disconnect,
        a_broken_link_is_a_disconnect,
        a_failed_write_lands_later,
        *BOTH,
    ),
    Mooncake: (mooncake_calls, a_call_blocks_fails_and_lands_later, *BOTH),
}


@pytest.mark.engines
@pytest.mark.parametrize(
    ("library", "story"), [(library, each) for library in STORIES for each in STORIES[library]]
)
def test_the_stand_in_gives_the_results_of_the_real_library(library, story, monkeypatch):
    timeout_s = "5" if story is a_call_blocks_fails_and_lands_later else "30"
    monkeypatch.setenv("MC_TRANSFER_TIMEOUT", timeout_s)
    virtual = list(isolated(partial(on_stand_in, library, story)))
    real = list(isolated(partial(on_real_library, library, story)))
    assert real != []
    assert virtual == real


def store_calls():
    """Yield the results of puts and gets whose values consist of several buffers."""
    store = import_module("mooncake.store").MooncakeDistributedStore()
    pool = np.zeros(1 << 26, np.uint8)
    pool[:256] = np.arange(256)
    at = pool.ctypes.data
    put = store.batch_put_from_multi_buffers
    get = store.batch_get_into_multi_buffers
    yield store.setup("127.0.0.1", "P2PHANDSHAKE", 1 << 24, 1 << 24, "tcp", "", "127.0.0.1:50051")
    yield store.register_buffer(at, pool.nbytes)

    # New keys, and one that exists.
    yield put(["a", "b"], [[at + 8, at], [at + 16]], [[4, 4], [8]])
    yield put(["a"], [[at + 100]], [[8]])
    yield store.batch_is_exist(["a", "c"])

    # Gets in other parts, of a missing key, and into buffers that are too small and too large.
    yield get(["a", "c", "b"], [[at + 300, at + 304], [at + 310], [at + 320]], [[2, 6], [8], [4]])
    yield get(["b"], [[at + 330]], [[12]])
    yield pool[300:342].tolist()

    yield store.remove_all()
    yield store.remove_all(force=True)
    yield store.batch_is_exist(["a"])

    # A value that is larger than the store starts an eviction. A lookup has leased one key.
    yield put(["leased", "idle"], [[at], [at]], [[8], [8]])
    yield store.batch_is_exist(["leased"])
    yield put(["large"], [[at + (n << 20) for n in range(32)]], [[1 << 20] * 32])
    time.sleep(2)  # The master evicts every 10 ms. Polling for that would lease the object.
    yield store.batch_is_exist(["large", "leased", "idle"])

    yield store.unregister_buffer(at)
    yield store.unregister_buffer(at)
    yield store.close()


def is_master_listening():
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", 50051)) == 0


@pytest.mark.engines
def test_the_stand_in_for_the_store_gives_the_results_of_a_real_master():
    def on_real_store():
        os.environ["MC_FORCE_TCP"] = "1"
        program = Path(import_module("mooncake").__file__).with_name("mooncake_master")
        with subprocess.Popen([program, "--rpc_address=127.0.0.1", "--rpc_port=50051"]) as master:
            try:
                eventually(is_master_listening)
                return list(store_calls())
            finally:
                master.kill()

    def story(pair):
        modules.provide({"mooncake.store": mooncake_store})
        return store_calls()

    virtual = list(isolated(partial(on_stand_in, Mooncake, story)))
    real = list(isolated(on_real_store))
    assert virtual == real


def nixl_differences():
    """Yield the calls whose declaration does not fit the source of NIXL's ``nixl_agent``."""
    real = import_module("nixl._api").nixl_agent
    (source,) = ast.parse(inspect.getsource(real)).body
    bodies = {node.name: ast.unparse(node) for node in source.body if hasattr(node, "name")}
    bindings = inspect.getmodule(real).nixlBind
    assert bindings.nixlNoTelemetryError
    for name, behavior in nixl.agent_calls(bindings).items():
        is_native = "self.agent." in bodies[name] or "handle.release()" in bodies[name]
        if is_native != behavior.can_block:
            yield name


def mooncake_differences():
    """Yield the calls that Mooncake's bindings lack, or whose failure has another type there."""
    real_engine = import_module("mooncake.engine").TransferEngine
    real_store = import_module("mooncake.store").MooncakeDistributedStore
    classes = {
        mooncake.TransferEngine: real_engine,
        mooncake_store.MooncakeDistributedStore: real_store,
    }
    for stand_in, real in classes.items():
        for name, behavior in interface.INTERFACES[stand_in].items():
            signature = getattr(real, name).__doc__.lower()
            if behavior.failure:
                result = behavior.failure(mock.Mock(), ["key"])
                if f"-> {type(result).__name__}" not in signature:
                    yield name


@pytest.mark.engines
@pytest.mark.parametrize("differences", [nixl_differences, mooncake_differences])
def test_the_declared_calls_fit_the_real_library(differences):
    assert list(isolated(differences)) == []
