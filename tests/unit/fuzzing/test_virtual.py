"""Virtual processes: programs give the same results on them as on the operating system, and faults
act as signals do.
"""

import asyncio
import os
import queue
import random
import select
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import requests
import zmq
import zmq.asyncio
from aiohttp import web

from kvpoll.fuzzing.system import messages
from kvpoll.fuzzing.system.forks import Child
from kvpoll.fuzzing.system.namespace import isolated
from kvpoll.fuzzing.virtual import patches, private
from kvpoll.fuzzing.virtual.kernel import Kernel

ADDRESS = "tcp://127.0.0.1:5555"
LOCAL = threading.local()
OWNER = None


def raised(call, *arguments, **more):
    try:
        return call(*arguments, **more)
    except Exception as error:
        return type(error).__name__


def threads(clock=time.monotonic):
    began, lock, LOCAL.name = clock(), threading.RLock(), "main"
    with lock, lock, ThreadPoolExecutor(2) as pool:
        yield pool.submit(lambda: (lock.acquire(timeout=0.05), hasattr(LOCAL, "name"))).result()
        yield pool.submit(lambda: threading.current_thread() is threading.main_thread()).result()
    yield (
        raised(queue.SimpleQueue().get, timeout=0.05),
        threading.Event().wait(0.05),
        clock() - began >= 0.149,
    )
    bell = os.eventfd(0)
    threading.Timer(0.01, os.eventfd_write, (bell, 3)).start()
    yield select.select([bell], [], [])[0] == [bell], os.eventfd_read(bell), LOCAL.name


def blocked_coroutines():
    """One thread's coroutine runs while that of another blocks its loop."""

    async def block(seconds):
        own = asyncio.current_task()
        time.sleep(seconds)
        return asyncio.current_task() is own

    with ThreadPoolExecutor(2) as pool:
        yield from pool.map(lambda seconds: asyncio.run(block(seconds)), (0.05, 0.02))


def streams():
    yield raised(socket.create_connection, ("127.0.0.1", 5555))
    server = socket.create_server(("127.0.0.1", 5555))
    yield raised(socket.create_server, ("127.0.0.1", 5555))
    near, (far, _) = socket.create_connection(("127.0.0.1", 5555), 0.05), server.accept()
    yield raised(near.recv, 1)
    far.sendall(b"one\ntwo")
    far.close()
    yield near.makefile("rb").readlines()


def http():
    async def echo(request):
        await asyncio.sleep(float(request.query["delay"]))
        return web.json_response(await request.json())

    def serve():
        asyncio.set_event_loop(loop := asyncio.new_event_loop())
        (app := web.Application()).router.add_put("/echo", echo)
        web.run_app(
            app,
            host="127.0.0.1",
            port=5555,
            loop=loop,
            handle_signals=False,
            print=lambda _: up.set(),
        )

    up, session = threading.Event(), requests.Session()
    session.trust_env = False
    threading.Thread(target=serve, daemon=True).start()
    up.wait()
    yield session.put("http://127.0.0.1:5555/echo?delay=0", json=[1]).json()
    yield raised(session.put, "http://127.0.0.1:5555/echo?delay=60", json=[], timeout=0.05)


def pipelines():
    context = zmq.Context()
    push, pull = context.socket(zmq.PUSH), context.socket(zmq.PULL)
    yield raised(push.send, b"", zmq.DONTWAIT)
    monitor = push.get_monitor_socket(zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED)
    push.connect(ADDRESS)
    push.send_multipart([b"queued", b"early"])
    push.send_pyobj({"a": 1})
    pull.bind(ADDRESS)
    yield (
        pull.recv(copy=False).bytes,
        pull.rcvmore,
        pull.recv(),
        pull.recv_pyobj(),
        pull.poll(10),
        pull.last_endpoint,
    )
    pull.close()
    yield [monitor.recv_multipart()[0][:2] for _ in range(2)]


def replies():
    async def answer():
        with zmq.asyncio.Context().socket(zmq.ROUTER) as router:
            router.bind(ADDRESS)
            frames = await router.recv_multipart()
            await router.send_multipart([*frames, b"%d" % await router.poll(10)])
            await router.recv_multipart()

    threading.Thread(target=asyncio.run, args=(answer(),), daemon=True).start()
    with zmq.Context().socket(zmq.REQ) as client:
        client.connect(ADDRESS)
        client.send(b"question")
        yield raised(client.send, b"again"), client.recv_multipart()
        client.rcvtimeo = client.linger = 50
        client.send(b"unanswered")
        yield raised(client.recv)


def on_kernel(story):
    def run():
        private.module(sys.modules[__name__])
        patches.install()
        return story(Kernel())

    return list(isolated(run))


def test_programs_give_the_same_results_as_on_the_operating_system():
    programs = (threads, blocked_coroutines, streams, http, pipelines, replies)

    def results_of(program, kernel, _requests):
        results = []
        kernel.start("P0", lambda: results.extend(program()))
        for _ in range(100):
            kernel.advance(0.01)
        yield results + kernel["P0"].errors

    def story(kernel):
        # Installing the patches takes longer than a program, so each program gets a fork of the
        # patched process.
        for program in programs:
            child = Child(partial(results_of, program, kernel))
            yield program.__name__, child.receive()
            child.close()

    assert dict(on_kernel(story)) == {
        program.__name__: list(isolated(program)) for program in programs
    }


def test_a_process_has_its_own_globals_and_obeys_pauses_message_faults_and_kills():
    got = []

    def count():
        global OWNER
        OWNER = os.environ["OWNER"] = "sender"
        (push := zmq.Context().socket(zmq.PUSH)).connect(ADDRESS)
        try:
            for number in range(100):
                push.send_pyobj(number)
                time.sleep(1)
        finally:
            got.append("cleaned up")

    def receive():
        (pull := zmq.Context().socket(zmq.PULL)).bind(ADDRESS)
        while OWNER is None and "OWNER" not in os.environ:
            got.append(pull.recv_pyobj())

    def story(kernel):
        kernel.start("D0", receive)
        kernel.start("P0", count)
        signal, pause = kernel["P0"].signal, kernel["D0"].pause
        modes = [(signal, each) for each in (messages.DELAY, messages.DROP, messages.PASS)]
        for act, argument in [*modes, (pause, True), (pause, False), (kernel.kill, "P0")]:
            act(argument)
            kernel.advance(1)
            yield got
            got.clear()

    assert on_kernel(story) == [[], [], [0, 2], [], [3, 4], []]


def test_a_seed_decides_how_threads_interleave():
    def story(_):
        for seed in (1, 1, 2):
            kernel, order, lock = Kernel(), [], threading.Lock()

            def work(name, order=order, lock=lock):
                for _ in range(50):
                    with lock:
                        order.append(name)

            kernel.order = random.Random(seed)
            kernel.start("P0", lambda: threading.Thread(target=work, args="a").start() or work("b"))
            kernel.settle()
            yield "".join(order)

    first, again, other = on_kernel(story)
    assert (
        first == again != other
        and sorted(first) == sorted(other)
        and "ab" in first
        and "ba" in first
    )
