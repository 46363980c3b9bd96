"""Real SGLang servers release their memory and resume, as between two steps of RL training."""

import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version
from importlib.util import find_spec

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import requests
from engines.sglang.support.legs import ADMIN_KEY, administer, half_sent, leg, load
from engines.support.asking import alone, answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair
from kvpoll.spec.adapters import ADAPTERS

HOLDS_REQUESTS = not version("sglang").startswith("0.")
LOOKUPS_S = ADAPTERS["sglang"].numbers["topology_attempts"]
"""Decode gives up on a prefill that has ended after this time."""

COUNT = 8
FLAGS = ["--enable-memory-saver", *ADMIN_KEY]
DEPLOYMENTS = {
    "tcp": ({}, ["--dp-size", "2"]),
    "mooncake": ({"protocol": "tcp"}, []),
    "nixl": ({}, []),
}
"""The options of each transport, and further flags of prefill."""


@pytest.fixture(scope="module", params=DEPLOYMENTS)
def pair(request, model, tmp_path_factory):
    if request.param != "tcp" and len(socket.if_nameindex()) > 1:
        pytest.skip(
            "the library listens on all interfaces: make check-release ARGS=sglang-memory-saver"
        )
    options, prefill_flags = DEPLOYMENTS[request.param]
    started = SGLangPair(
        model,
        tmp_path_factory.mktemp("pair"),
        options={"transport": request.param, "options": options, "health": "readiness"},
        mistake="engines.sglang.injected.released_memory",
        arguments={"prefill": FLAGS + prefill_flags, "decode": FLAGS},
    )
    with running(started):
        assert_serves(started)
        yield started


def assert_serves(pair):
    for asked in (prompt(150, 1), prompt(40, 2)):
        assert answered(pair, asked, COUNT) == alone(pair, asked, COUNT)


def release(server, tags):
    key = {"Authorization": f"Bearer {ADMIN_KEY[1]}"}
    until(lambda: requests.post(f"{server.url}/flush_cache", headers=key, timeout=60).ok)
    administer(server, "release_memory_occupation", tags=tags)


@contextmanager
def released(*servers, tags=("kv_cache",)):
    for server in servers:
        release(server, tags)
    yield
    for server in servers:
        administer(server, "resume_memory_occupation", tags=tags)


@pytest.mark.parametrize("sides", ["prefill", "decode", "prefill decode"])
def test_a_request_during_the_release_waits_or_fails_and_later_ones_are_served(pair, sides):
    servers = [getattr(pair, side) for side in sides.split()]
    asked = prompt(40)
    if HOLDS_REQUESTS:
        with ThreadPoolExecutor(1) as pool, released(*servers):
            answer = pool.submit(answered, pair, asked, COUNT, rid=f"early {sides}.")
            until(lambda: all(f"early {sides}." in server.log.read_text() for server in servers))
            if sides == "prefill":
                time.sleep(2 * LOOKUPS_S)
        assert answer.result() == alone(pair, asked, COUNT)
    else:
        with released(*servers):
            for server in servers:
                assert "endpoint_closed" in leg(pair, server, asked, COUNT, **pair.meeting())
    assert_serves(pair)
    until(lambda: all(server.is_ready() for server in servers))


@pytest.mark.skipif(not HOLDS_REQUESTS, reason="decode does not wait for this release")
def test_a_request_that_prefill_rejects_during_the_release_ends_with_the_resume(pair):
    meeting = pair.meeting()
    with ThreadPoolExecutor(1) as pool:
        with released(pair.prefill):
            answer = pool.submit(leg, pair, pair.decode, prompt(40), COUNT, **meeting)
            leg(pair, pair.prefill, prompt(40), COUNT, lora_path="unknown", **meeting)
        assert "bad_request" in answer.result(60)


def test_retracted_requests_outlast_the_release(pair):
    asked = prompt(60, "retracted")
    pair.decode.slow_down(0.15)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(answered, pair, asked, 48)
        until(lambda: load(pair.decode)["num_running_reqs"])
        administer(pair.decode, "pause_generation", mode="retract")
        pair.decode.slow_down(0)
        with released(pair.prefill, pair.decode):
            assert not answer.done()
        administer(pair.decode, "continue_generation")
        assert answer.result() == alone(pair, asked, 48)


def test_discarded_weights_are_refused_until_they_are_loaded_again(pair, model):
    with released(pair.prefill, tags=("kv_cache", "weights")):
        pass
    refused = answered(pair, prompt(40), COUNT)
    administer(pair.prefill, "update_weights_from_disk", model_path=str(model))
    assert "weights" in refused
    assert_serves(pair)


def test_a_release_follows_an_abort(pair):
    with half_sent(pair, answered, pair, prompt(100, "abort"), COUNT, rid="half") as answer:
        administer(pair.decode, "abort_request", rid="half")
        assert isinstance(answer.result(), str)
    with released(pair.decode, pair.prefill):
        pass
    assert_serves(pair)


def test_a_release_follows_a_killed_prefill(pair):
    with half_sent(pair, answered, pair, prompt(100, "kill"), COUNT, rid="half") as answer:
        pair.prefill.signal(signal.SIGKILL)
        assert isinstance(answer.result(), str)
    assert is_free(pair.decode)
    with released(pair.decode):
        pair.prefill.close()
        pair.prefill = pair.start("prefill")
        pair.prefill.wait_ready()
    assert_serves(pair)


def test_control_an_adapter_that_ignores_the_release_gives_wrong_tokens_or_crashes(pair):
    """This breaks prefill, so it is the last test of its pair."""
    (pair.folder / "ignore-release").touch()
    with released(pair.prefill, tags=("kv_cache", "weights")):
        pass
    tokens = answered(pair, prompt(40), COUNT)
    assert isinstance(tokens, list) and tokens != alone(pair, prompt(40), COUNT)
    if HOLDS_REQUESTS:
        return
    release(pair.prefill, ["kv_cache"])
    assert isinstance(answered(pair, prompt(150, 3), COUNT), str)
    until(lambda: "Segmentation fault" in pair.prefill.log.read_text())
