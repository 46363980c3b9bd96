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

PAGES, PAGE = 64, 1 << 16


def outcome(call, *arguments):
    try:
        return call(*arguments)
    except Exception as error:
        return type(error).__name__


def eventually(read, pending=False):
    for _ in range(3000):
        if (value := read()) != pending:
            break
        time.sleep(0.01)
    return value


class Nixl:
    def __init__(self, name, pool):
        self.agent, self.address = import_module("nixl._api").nixl_agent(name), pool.ctypes.data
        self.agent.register_memory([(self.address, pool.nbytes, 0, "")], "DRAM")

    def card(self):
        return self.agent.get_agent_metadata(), self.address

    def meet(self, card):
        self.peer, self.remote = self.agent.add_remote_agent(card[0]), card[1]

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
        outcome(self.agent.transfer, handle := self.handle(pages, *more))
        return handle

    def result(self, handle):
        return eventually(partial(outcome, self.agent.check_xfer_state, handle), "PROC")

    def succeeds(self, handle):
        return self.result(handle) == "DONE"


class Mooncake:
    def __init__(self, name, pool):
        self.engine, self.address = (
            import_module("mooncake.engine").TransferEngine(),
            pool.ctypes.data,
        )
        assert self.engine.initialize("127.0.0.1", "P2PHANDSHAKE", "tcp", "") == 0
        assert self.engine.register_memory(self.address, pool.nbytes) == 0

    def card(self):
        return f"127.0.0.1:{self.engine.get_rpc_port()}", self.address

    def meet(self, card):
        self.peer, self.remote = card

    def batch(self, pages):
        return (
            self.peer,
            *([at + page * PAGE for page in pages] for at in (self.address, self.remote)),
            [PAGE] * len(pages),
        )

    def post(self, pages):
        return self.engine.batch_transfer_async_write(*self.batch(pages))

    def succeeds(self, number):
        return bool(number) and self.engine.get_batch_transfer_status([number]) == 0


class Pair:
    """``own`` is in the story's process, and its pool holds ones. The peer's holds zeros, and the
    story can read it.
    """

    def __init__(self, library):
        self.ours, self.theirs = (
            np.frombuffer(mmap.mmap(-1, PAGES * PAGE), np.uint8).reshape(PAGES, -1) for _ in "ab"
        )
        self.ours[:] = 1
        self.start_peer(partial(library, "peer", self.theirs))
        self.own = library("own", self.ours)
        self.own.meet(self.ask("card"))
        assert self.own.succeeds(self.own.post([0]))

    def landed(self):
        return np.flatnonzero(self.theirs.all(1)).tolist()[1:]


class RealPair(Pair):
    def start_peer(self, make):
        self.child = Child(
            lambda names: (getattr(peer, name)() for peer in [make()] for name in names)
        )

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
        """The bytes reach the socket of a paused peer, and then the writer's connection
        is reset.
        """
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


def nixl_calls(pair):
    own, agent = pair.own, pair.own.agent
    yield own.peer, agent.check_remote_metadata("peer"), outcome(agent.send_notif, "nobody", b"x")
    yield (
        own.result(own.post([1, 3], "WRITE", b"written")),
        pair.ask("notifications"),
        pair.landed(),
    )
    yield (
        own.result(own.post([5], "READ", b"read")),
        pair.ask("notifications"),
        bool(pair.ours[5].any()),
    )
    yield agent.send_notif("peer", b"alone"), pair.ask("notifications")
    yield (
        [outcome(own.handle, pages) for pages in ([PAGES], [])],
        outcome(agent.check_xfer_state, own.handle([1])),
    )
    local = agent.prep_xfer_dlist("NIXL_INIT_AGENT", own.descriptors(own.address, range(4)))
    strided = agent.prep_xfer_dlist(
        "peer", np.array([[own.remote, PAGE, 0, 8 * PAGE, 4]], np.uint64), "DRAM"
    )
    short = agent.prep_xfer_dlist("peer", own.descriptors(own.remote, range(4), 8))
    for ours, remote, theirs in (
        ([0], strided, [4]),
        ([], strided, []),
        ([0, 1], strided, [0]),
        ([0], short, [0]),
    ):
        yield outcome(agent.make_prepped_xfer, "WRITE", local, ours, remote, theirs)
    agent.transfer(handle := agent.make_prepped_xfer("WRITE", local, [0], strided, [2]))
    yield (
        own.result(handle),
        pair.landed(),
        outcome(agent.prep_xfer_dlist, "peer", own.descriptors(8, [0])),
    )
    yield [outcome(agent.remove_remote_agent, "peer") for _ in "ab"], outcome(own.handle, [1])
    yield outcome(agent.make_prepped_xfer, "WRITE", local, [0], strided, [2])


def mooncake_calls(pair):
    own, engine = pair.own, pair.own.engine
    yield engine.batch_transfer_sync_write(*own.batch([1, 3])), pair.landed()
    yield engine.batch_transfer_sync_read(*own.batch([5])), bool(pair.ours[5].any())
    yield engine.send_probe(own.peer), engine.send_probe("127.0.0.1:1") < 0
    yield engine.batch_transfer_sync_write("127.0.0.1:1", *own.batch([1])[1:])
    yield (
        engine.batch_transfer_sync_write(*own.batch([])),
        engine.batch_transfer_sync_write(*own.batch([1])[:3], []),
    )
    yield (
        engine.register_memory(own.address, PAGE),
        engine.batch_register_memory([own.address], [PAGE]),
    )
    yield engine.transfer_sync_write(own.peer, own.address, own.remote + PAGES * PAGE, PAGE)


def a_released_handle_still_lands(pair):
    agent = pair.own.agent
    with pair.link("transfer_slow", 1):
        handle = pair.own.post([1])
        time.sleep(0.2)
        yield (
            agent.check_xfer_state(handle),
            outcome(agent.transfer, handle),
            agent.release_xfer_handle(handle),
        )
        yield pair.landed()
    yield eventually(pair.landed, [])


def a_call_blocks_fails_and_lands_later(pair):
    with pair.link("transfer_slow", 8):
        yield pair.own.engine.batch_transfer_sync_write(*pair.own.batch([1])), pair.landed()
    yield eventually(pair.landed, [])


def a_stalled_transfer_reads_its_source_late(pair):
    with pair.link("transfer_slow", 1):
        handle = pair.own.post(range(1, PAGES))
        time.sleep(0.2)
        pair.ours[:] = 2
    yield pair.own.succeeds(handle), int(pair.theirs.max())


def a_broken_link_fails_a_transfer(pair):
    with pair.link("transfer_fail", 0):
        yield pair.own.succeeds(pair.own.post([1])), pair.landed()


def a_transfer_completes_in_part(pair):
    with pair.link("transfer_partial", 0.1):
        yield pair.own.succeeds(pair.own.post(range(1, PAGES))), 0 < len(pair.landed()) < PAGES - 1


def a_dead_peer_receives_nothing(pair):
    pair.kill()
    time.sleep(0.2)
    yield pair.own.succeeds(pair.own.post([1])), pair.landed()


def a_dead_peer_is_a_disconnect(pair):
    agent = pair.own.agent
    with pair.link("transfer_slow", 1):
        handle = pair.own.post([1])
        pair.kill()
    yield (
        pair.own.result(handle),
        agent.check_remote_metadata("peer"),
        outcome(agent.send_notif, "peer", b"x"),
    )


def a_broken_link_is_a_disconnect(pair):
    with pair.link("transfer_fail", 0.1):
        yield pair.own.result(pair.own.post([1])), pair.own.agent.check_remote_metadata("peer")
    pair.own.meet(pair.ask("card"))
    yield (
        outcome(pair.own.agent.transfer, pair.own.handle([2])),
        pair.own.agent.remove_remote_agent("peer"),
    )
    pair.own.meet(pair.ask("card"))
    yield pair.own.result(pair.own.post([3])), pair.landed()


def a_failed_write_lands_later(pair):
    pair.own.succeeds(pair.own.post([0] * PAGES))  # the socket's buffer grows
    with pair.fails_unread(lambda: pair.own.post([1])) as handle:
        yield pair.own.result(handle), pair.landed()
    yield eventually(lambda: bool(pair.theirs[1].any()))


def on_real_library(library, story):
    os.environ.update(UCX_TLS="tcp", UCX_NET_DEVICES="lo", MC_FORCE_TCP="1")
    return story(RealPair(library))


def on_stand_in(library, story):
    modules.install()
    patches.install()
    kernel, results = Kernel(), []
    VirtualPair.cluster = type(
        "Bare", (EngineCluster,), dict.fromkeys(EngineCluster.__abstractmethods__)
    )(Case(), kernel)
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
    monkeypatch.setenv(
        "MC_TRANSFER_TIMEOUT", "5" if story is a_call_blocks_fails_and_lands_later else "30"
    )
    virtual, real = (
        list(isolated(partial(run, library, story))) for run in (on_stand_in, on_real_library)
    )
    assert virtual == real != []


def store_calls(_):
    """Puts and gets in parts: of new, existing and missing keys, with other sizes, and after a
    reset.
    """
    store, pool = (
        import_module("mooncake.store").MooncakeDistributedStore(),
        np.zeros(1 << 26, np.uint8),
    )
    pool[:256], at = np.arange(256), pool.ctypes.data
    put, get = store.batch_put_from_multi_buffers, store.batch_get_into_multi_buffers
    yield store.setup("127.0.0.1", "P2PHANDSHAKE", 1 << 24, 1 << 24, "tcp", "", "127.0.0.1:50051")
    yield store.register_buffer(at, pool.nbytes)
    yield put(["a", "b"], [[at + 8, at], [at + 16]], [[4, 4], [8]]), put(["a"], [[at + 100]], [[8]])
    yield store.batch_is_exist(["a", "c"])
    yield get(["a", "c", "b"], [[at + 300, at + 304], [at + 310], [at + 320]], [[2, 6], [8], [4]])
    yield get(["b"], [[at + 330]], [[12]]), pool[300:342].tolist()
    yield store.remove_all(), store.remove_all(force=True), store.batch_is_exist(["a"])
    yield put(["leased", "idle"], [[at], [at]], [[8], [8]]), store.batch_is_exist(["leased"])
    yield put(["large"], [[at + (n << 20) for n in range(32)]], [[1 << 20] * 32])
    time.sleep(2)  # the master evicts every 10 ms; polling for that would lease the object
    yield store.batch_is_exist(["large", "leased", "idle"])
    yield store.unregister_buffer(at), store.unregister_buffer(at), store.close()


@pytest.mark.engines
def test_the_stand_in_for_the_store_gives_the_results_of_a_real_master():
    def on_real_store():
        os.environ["MC_FORCE_TCP"] = "1"
        program = Path(import_module("mooncake").__file__).with_name("mooncake_master")
        with subprocess.Popen([program, "--rpc_address=127.0.0.1", "--rpc_port=50051"]) as master:
            try:
                eventually(
                    lambda: (
                        outcome(lambda: socket.create_connection(("127.0.0.1", 50051)).close())
                        is None
                    )
                )
                return list(store_calls(None))
            finally:
                master.kill()

    def story(pair):
        modules.provide({"mooncake.store": mooncake_store})
        return store_calls(pair)

    assert list(isolated(partial(on_stand_in, Mooncake, story))) == list(isolated(on_real_store))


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
    classes = {
        mooncake.TransferEngine: import_module("mooncake.engine").TransferEngine,
        mooncake_store.MooncakeDistributedStore: import_module(
            "mooncake.store"
        ).MooncakeDistributedStore,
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
