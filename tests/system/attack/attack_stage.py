"""What is attacked: real servers, endpoints and processes. All that is made here is ended with the
attack.
"""

import contextlib
import socket

import numpy as np
from support.waiting import until

from kvpoll.harness.workers.worker import Worker
from kvpoll.runtime import (
    BootstrapServer,
    DecodeEndpoint,
    KVPoll,
    Layout,
    PrefillEndpoint,
    Settings,
)
from kvpoll.spec.protocol import load

PROTOCOL = load()
REFERENCE = PROTOCOL.profile("reference")
SMALL = Layout((0, 1), pages=64, page_tokens=4, heads=2, head_dim=16, rows=8, weights="test")
LARGE = Layout((0, 1), pages=64, page_tokens=16, heads=8, head_dim=64, rows=8, weights="test")
SOON = {"heartbeat_interval_s": 0.2, "heartbeat_max_failure": 10}
WAIT_S = 20.0
AT_END = contextlib.ExitStack()


def new_server(port=0, **given):
    return AT_END.enter_context(BootstrapServer(PROTOCOL, REFERENCE, port=port, **given))


def new_prefill(bootstrap=None, layout=SMALL, **given):
    """Registered; at a server of its own, unless one is named."""
    prefill = AT_END.enter_context(
        PrefillEndpoint(
            Settings(layout, bootstrap or new_server().address, skip_checks=["prompt"], **given)
        )
    )
    prefill.wait_registered(WAIT_S)
    return prefill


def new_decode(layout=SMALL, **given):
    return AT_END.enter_context(DecodeEndpoint(Settings(layout, skip_checks=["prompt"], **given)))


def pair(**both):
    return new_prefill(**both), new_decode(**both)


def spawn(function, *arguments):
    """A worker that runs ``function(report, *arguments)``, and its first report."""
    worker = Worker(function.__name__, limit_s=2 * WAIT_S)
    AT_END.callback(worker.kill)
    worker.start(function, *arguments)
    return worker, worker.receive()


def reaches(transfer, poll=KVPoll.WaitingForInput):
    found = transfer.wait(poll, timeout_s=WAIT_S)
    assert found == poll, (
        f"{transfer} is not {poll.name}: {transfer.failure}; {transfer.endpoint.health()}"
    )
    return transfer


def ready(prefill, decode, room, pages=(1,)):
    """Both ends of a request whose decode has published and whose prefill may send."""
    source, target = prefill.admit(room), decode.admit(room, prefill.name)
    assert reaches(target).publish(pages)
    return reaches(source), target


def finish(source, target, pages=(1,)):
    """Such a request succeeds, its bytes arrive, and nothing is left of it."""
    value = source.pair[0] % 255 + 1
    fill(source.endpoint, pages, value)
    source.send(pages, last=True)
    reaches(target, KVPoll.Success)
    assert holding(target.endpoint, pages, value) == len(pages)
    reaches(source, KVPoll.Success).release()
    target.release()
    until(lambda: source.is_over and target.is_over, "the request is over")


def request(prefill, decode, room, pages=(1,)):
    finish(*ready(prefill, decode, room, pages), pages)


def fill(endpoint, pages, value):
    for plane in endpoint.pool.layout.planes:
        for page in pages:
            endpoint.pool.put(
                *plane, page, np.full(endpoint.pool.layout.page_bytes, value, np.uint8)
            )


def holding(endpoint, pages, value):
    """How many of these pages have this value in every byte."""
    pool = endpoint.pool
    return sum(
        all((pool.get(*plane, page) == value).all() for plane in pool.layout.planes)
        for page in pages
    )


def metric(endpoint, name, **labels):
    return endpoint.metrics.registry.get_sample_value(
        f"kvpoll_{name}", {"node": endpoint.node, **labels}
    )


def control_port(endpoint):
    return int(endpoint.host.plane.endpoint.rpartition(":")[2])


def tcp_port(transport):
    return transport._receiver.port


def connect(port, host="127.0.0.1"):
    return AT_END.enter_context(socket.create_connection((host, port), WAIT_S))
