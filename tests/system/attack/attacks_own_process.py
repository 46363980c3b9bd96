"""What an engine's own process and machine do to an endpoint: full disks, signals and closing."""

import asyncio
import contextlib
import itertools
import os
import resource
import signal
import socket
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

from support.waiting import until
from system.attack import attack_stage as stage
from system.attack.attack_stage import SMALL, SOON, new_decode, new_prefill, reaches, request

from kvpoll.runtime import DecodeTransfer, KVPoll, Layout
from kvpoll.runtime.control.plane import ControlPlane
from kvpoll.runtime.hosting.loop import Loop
from kvpoll.runtime.system import wakeups

LONG = Layout((0,), pages=50_000, page_tokens=1, heads=1, head_dim=8, rows=8, weights="test")


def traced_decode(**given):
    return new_decode(trace=Path(tempfile.mkdtemp(), "trace.jsonl"), **given)


@contextlib.contextmanager
def full_disk(endpoint):
    """A limit of file sizes stands for it. It lasts for the block, and until the trace has run into
    it.
    """
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (endpoint.settings.trace.stat().st_size, limits[1]))
    yield
    until(lambda: "OSError" in str(endpoint.health()["defects"]), "the trace finds the disk full")
    resource.setrlimit(resource.RLIMIT_FSIZE, limits)


def assert_closed(endpoint):
    assert f"kvpoll {endpoint.node}" not in [thread.name for thread in threading.enumerate()], (
        "its thread is left"
    )
    with socket.socket() as probe:
        assert probe.connect_ex(("127.0.0.1", stage.control_port(endpoint))), (
            "its port still answers"
        )


def admit_two(report, address):
    prefill = new_prefill(address, numbers=SOON)
    report([prefill.admit(room).rid for room in (1, 2)])
    signal.pause()


def d02_full_disk_stops_failure_detection():
    """A trace's disk was full while a prefill died: neither that death was noticed nor any later
    one.
    """
    decode = traced_decode(numbers=SOON)
    for room, disk in ((1, full_disk), (2, contextlib.nullcontext)):
        address = stage.new_server().address
        prefill, _ = stage.spawn(admit_two, address)
        target = reaches(decode.admit(room, address))
        target.publish([2 * room, 2 * room + 1])
        # from now on only the failure detector writes
        assert target.wait(timeout_s=0.5) != KVPoll.Failed
        with disk(decode):
            prefill.kill()
        reaches(target, KVPoll.Failed)


def d03_d14_closed_loop_drops_messages():
    """One client's asyncio loop closed as it was woken, and the messages behind its Success were
    thrown away.
    """

    class Unlucky(asyncio.SelectorEventLoop):
        def call_soon_threadsafe(self, *arguments, **given):
            self.close()  # as its own thread may, at the worst moment
            return super().call_soon_threadsafe(*arguments, **given)

    (prefill, decode), loop = stage.pair(layout=replace(SMALL, rows=16)), Unlucky()
    pairs = [stage.ready(prefill, decode, page + 1, [page]) for page in range(8)]
    client = loop.create_task(pairs[0][1].reached())
    loop.run_until_complete(asyncio.sleep(0))
    # In one turn of prefill's loop, so that the answers travel together, as under load.
    prefill.do(lambda: [source.send([page], last=True) for page, (source, _) in enumerate(pairs)])
    until(
        lambda: all(target.poll() == KVPoll.Success for _, target in pairs),
        "all eight requests succeed",
    )
    until(lambda: loop.is_closed() and not client.done(), "the loop is closed under its client")
    assert not decode.health()["defects"], decode.health()


def d04_full_disk_breaks_protocol():
    """While a trace's disk was full, 0 of 20 requests succeeded and 19 were never over."""
    layout = replace(SMALL, rows=64)
    prefill, decode = new_prefill(layout=layout), traced_decode(layout=layout)
    request(prefill, decode, 1)
    with full_disk(decode):
        for room in range(2, 22):
            request(prefill, decode, room, [room])
    request(prefill, decode, 40, [40])


def d08_close_leaves_thread():
    """``close`` left thread and port when giving up a request raised, as the trace of a full disk
    did.
    """
    decode = traced_decode()
    target = decode.admit(1, stage.new_server().address)
    until(
        lambda: "503" in (decode.host.last_answer or ""), "decode has asked for prefill, and waits"
    )
    assert target.wait(timeout_s=0.3) == KVPoll.Bootstrapping
    with full_disk(decode):
        decode.close()
    assert_closed(decode)
    assert target.failure == "endpoint_closed"


def d09_no_advertise_for_endpoints():
    """No endpoint could listen on all interfaces, as one in a container must."""
    both = {"secret": os.urandom(32), "transport": "tcp"}
    decode = new_decode(
        host="0.0.0.0", advertise="127.0.0.9", allowed_prefills=["127.0.0.0/8"], **both
    )
    assert decode.host.plane.endpoint.startswith("tcp://127.0.0.9:")
    stage.connect(stage.control_port(decode), "127.0.0.10")
    request(new_prefill(**both), decode, 1)


def d13_close_races_with_admit():
    """``close`` beside a router that names ever new engines ended the thread halfway: sockets and
    requests stayed.
    """
    errors = []
    threading.excepthook = errors.append

    def route(decode, transfers, stop):
        for room in itertools.takewhile(lambda _: not stop.is_set(), itertools.count(1)):
            transfers.append(decode.admit(room, f"127.0.0.11:{1000 + room % 60_000}"))

    for _ in range(40):
        decode, transfers, stop = new_decode(), [], threading.Event()
        router = threading.Thread(target=route, args=(decode, transfers, stop), daemon=True)
        router.start()
        until(transfers.__len__, "the router begins")
        time.sleep(0.05)
        before = len(transfers)
        decode.close()
        stop.set()
        router.join()
        assert not errors, errors
        assert len(transfers) > before, "nothing was admitted beside close"
        assert_closed(decode)
        assert {transfer.poll() for transfer in transfers} == {KVPoll.Failed}
        # or it keeps every round's endpoint, and garbage collection stops all threads for seconds
        stage.AT_END.close()


def serve_long_prompts(report, address, within):
    decode, pages = new_decode(LONG), list(range(LONG.pages))

    def leave(number, frame):
        if within in (None, frame.f_code.co_name):
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            decode.close()
            assert_closed(decode)
            os._exit(0)

    def waking(*arguments, write=wakeups.signal):
        """A signal often comes at the system call that wakes the endpoint's thread; here it is
        waited for.
        """
        write(*arguments)
        if within == "waking" and threading.current_thread() is threading.main_thread():
            wakeups.signal = write
            time.sleep(stage.WAIT_S)

    def giving(*arguments, give=DecodeTransfer._give):
        """``publish`` holds its lock too briefly for a signal to hit by chance."""
        give(*arguments)
        time.sleep(stage.WAIT_S if within == "giving" else 0)

    wakeups.signal, DecodeTransfer._give = waking, giving
    signal.signal(signal.SIGTERM, leave)
    report(None)
    for room in itertools.count(1):
        target = reaches(decode.admit(room, address))
        target.publish(pages)
        target.abort()
        target.release()
        target.wait_pages_returned(5)


def d15_close_in_signal_handler():
    """``close`` in a SIGTERM handler waited for a lock that its own thread held in ``publish``: 3
    of 6 engines hung.
    """
    prefill = new_prefill(layout=LONG)
    # Three are struck wherever they are, the others again and again until they are within this
    # function.
    for number, within in enumerate((None, None, None, "giving", "_as_array", "waking")):
        engine, _ = stage.spawn(serve_long_prompts, prefill.name, within)
        time.sleep(0.5 + 0.0137 * number)
        until(
            lambda engine=engine: engine.signal(signal.SIGTERM) or engine.status is not None,
            f"engine {number} ends",
            12,
        )
        assert engine.status == 0, f"engine {number} did not end by its handler"


def close_under_signals(report):
    plane, close = ControlPlane("N", 1), os.close
    loop = Loop(plane)
    # as the processes of a cluster do
    signal.signal(signal.SIGTERM, lambda number, frame: loop.stop())
    signal.raise_signal(signal.SIGTERM)
    loop.run(plane.receive)
    plane.clear_wake()  # as the loop's last sleep does

    def interrupted(file):
        os.close = close
        close(file)
        report("the second signal comes")
        signal.raise_signal(signal.SIGTERM)

    os.close = interrupted
    plane.close()


def d15b_second_sigterm_in_close():
    """A second SIGTERM, while the control plane closed what wakes it, hung the processes of `kvpoll
    up`.
    """
    process, _ = stage.spawn(close_under_signals)
    process.wait(15)
    assert process.status == 0, "it hangs in close, or has raised"
