"""`kvpoll doctor --pair` on vLLM, with NixlConnector and with kvpoll's connector."""

import contextlib
import signal
import time

import pytest
import requests

# sets the environment of vLLM's import
from engines.pair_check.vllm_pairs import CheckedPair

# isort: split
from engines.pair_check.checking import checked
from engines.support.routers import start_router
from engines.watch.stock_vllm import StockPair
from engines.watch.watching import switched_on, validated
from support import processes
from support.pair_servers import proxy

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import ServerGroup, running

OTHER_ROPE = ("--hf-overrides", '{"rope_parameters": {"rope_type": "default", "rope_theta": 500}}')


@pytest.fixture(scope="module", params=["nixl", "kvpoll"])
def pair(request, model, tmp_path_factory):
    with running(CheckedPair(model, tmp_path_factory.mktemp("pair"), request.param)) as started:
        yield started


@contextlib.contextmanager
def replaced(pair, name, *arguments, **options):
    usual, usual_options = getattr(pair, name), pair.options
    pair.options = {"name": f"D{len(pair.started)}"}
    try:
        with running(pair.start(name, *arguments, **options)) as other:
            setattr(pair, name, other)
            yield
    finally:
        setattr(pair, name, usual)
        pair.options = usual_options


def test_the_watcher_finds_a_pair_healthy_after_the_decoys(model, tmp_path):
    with running(StockPair(model, tmp_path)) as watched:
        checked(watched, status=0)
        report = validated(watched.recordings)
    assert (report["verdict"], report["moved"], report["paired"]) == ("holds", 5, 5)


def test_load_is_not_blamed_for_a_paused_prefill_or_stalled_reads(model, tmp_path):
    with running(StockPair(model, tmp_path)) as stock:
        requests.post(f"{stock.prefill.url}/pause", params={"mode": "keep"}, timeout=60)
        assert "It is paused" in checked(stock, "--limit-s", "10", status=1)["transfer"]
        requests.post(f"{stock.prefill.url}/resume", timeout=60)
        with switched_on(tmp_path / "stall"):
            assert "waits for the KV" in checked(stock, "--limit-s", "35", status=1)["transfer"]


def test_a_healthy_pair_passes_and_counts_no_failure(pair):
    notes = checked(pair, status=0)
    assert notes["servers"].startswith("vLLM 0.")
    assert ("other prompts" in notes["transfer"]) == (pair.connector == "nixl")
    assert "On average, a transfer" in notes["transfer"]
    time.sleep(2)
    for server in pair.servers:
        assert set(+server.transfers()) == ({"ok"} if pair.connector == "kvpoll" else set())
        assert server.held() == 0


def test_the_router_passes(pair):
    with ServerGroup() as group:
        router = start_router(
            group, "vllm", pair.folder, {pair.prefill.url: None}, [pair.decode.url]
        )
        assert "loaded the KV" in checked(pair, "--router", router.url, status=0)["router"]


def test_dropped_parameters_are_found(pair):
    with proxy(pair.decode.url, dropped="kv_transfer_params") as url:
        assert "drops kv_transfer_params" in checked(pair, "--router", url, status=1)["router"]
        assert "no KV moved" in checked(pair, decode_url=url, status=1)["transfer"]


@pytest.mark.parametrize("name", ["prefill", "decode"])
def test_a_missing_connector_is_found(pair, name):
    with replaced(pair, name, has_connector=False):
        assert "has no connector" in checked(pair, status=1)["transfer"]


@pytest.mark.parametrize("difference", ["weights", "rope"])
def test_another_model_is_found(pair, difference, tmp_path):
    make(tmp_path, seed=12)
    flags, model = (OTHER_ROPE, None) if difference == "rope" else ((), tmp_path)
    with replaced(pair, "decode", *flags, model=model):
        notes = checked(pair, status=1)
    if pair.connector == "nixl":
        assert "different weights or settings" in notes["scores"]
    else:
        assert "_mismatch" in notes["transfer"]


def test_truncated_reads_are_found(pair):
    if pair.connector != "nixl":
        pytest.skip("the fault is in NIXL")
    (pair.folder / "truncate").touch()
    try:
        assert "arrives wrong or incomplete" in checked(pair, status=1)["scores"]
    finally:
        (pair.folder / "truncate").unlink()


def test_the_api_key_is_used(pair):
    with replaced(pair, "decode", "--api-key", "sesame"):
        command = processes.kvpoll("doctor", "--pair", pair.prefill.url, pair.decode.url)
        assert "needs an API key" in processes.run(command, status=2).stderr
        checked(pair, "--api-key", "sesame", status=0)


def test_a_slow_pair_gets_no_verdict(pair):
    pair.decode.slow_down(4)
    try:
        assert "load can explain" in checked(pair, "--limit-s", "25", status=4)["transfer"]
    finally:
        pair.decode.slow_down(0)


def test_a_killed_prefill_is_found(pair):
    pair.prefill.signal(signal.SIGKILL)
    assert "no response from prefill" in checked(pair, status=1)["servers"]
