"""`kvpoll doctor --pair` on SGLang, with its own backends and with kvpoll's."""

import contextlib
import re

import pytest

# sets the environment of SGLang's import
from engines.pair_check.sglang_pairs import CheckedPair

# isort: split
from engines.pair_check.checking import checked
from engines.sglang.support.legs import ADMIN_KEY, administer
from engines.support.routers import start_router
from support import processes
from support.waiting import until

from kvpoll.harness.servers.model import make
from kvpoll.harness.servers.server import ServerGroup, running

OTHER_ROPE = '{"rope_parameters": {"rope_type": "default", "rope_theta": 500}}'


@pytest.fixture(scope="module", params=["mooncake", "kvpoll"])
def pair(request, model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("pair")
    with running(CheckedPair(model, folder, request.param, ADMIN_KEY)) as started:
        yield started


@contextlib.contextmanager
def other_decode(pair, *arguments):
    usual = pair.decode
    try:
        with running(pair.start("decode", *arguments)) as pair.decode:
            yield
    finally:
        pair.decode = usual


def test_a_healthy_pair_passes_and_counts_no_failure(pair):
    notes = checked(pair, status=0)
    assert notes["servers"].startswith("SGLang ")
    assert re.search(r"a transfer of \S+ MB took \S+ ms, and the queues", notes["transfer"])
    for server in pair.servers:
        assert set(+server.transfers()) <= {"ok"}
        until(lambda server=server: server.held() == 0, "the pages are free")


def test_swapped_urls_are_bad_input(pair):
    command = processes.kvpoll("doctor", "--pair", pair.decode.url, pair.prefill.url)
    assert "give prefill's URL first" in processes.run(command, status=2).stderr


@pytest.mark.parametrize(("shift", "status"), [(0, 0), (1, 1)])
def test_the_router_needs_the_right_bootstrap_port(pair, shift, status):
    prefills = {pair.prefill.url: int(pair.bootstrap.partition(":")[2]) + shift}
    with ServerGroup() as group:
        router = start_router(group, "sglang", pair.folder, prefills, [pair.decode.url])
        note = checked(pair, "--router", router.url, status=status)["router"]
    assert ("bootstrap port" if shift else "is answered") in note


@pytest.mark.parametrize("setting", ["model_path", "json_model_override_args"])
def test_another_model_is_found(pair, setting, tmp_path):
    make(tmp_path, seed=12)
    value = str(tmp_path) if setting == "model_path" else OTHER_ROPE
    with other_decode(pair, f"--{setting.replace('_', '-')}", value):
        notes = checked(pair, status=1)
    assert f"differ in {setting}" in notes["scores" if pair.is_stock else "transfer"]


def test_a_server_without_disaggregation_is_found(pair):
    with other_decode(pair, "--disaggregation-mode", "null"):
        assert "--disaggregation-mode decode" in checked(pair, status=1)["servers"]


def test_the_api_key_is_used(pair):
    with other_decode(pair, "--api-key", "sesame"):
        command = processes.kvpoll("doctor", "--pair", pair.prefill.url, pair.decode.url)
        assert "needs an API key" in processes.run(command, status=2).stderr
        checked(pair, "--api-key", "sesame", status=0)


@pytest.mark.parametrize("mode", ["abort", "in_place"])
def test_a_paused_prefill_is_found(pair, mode):
    administer(pair.prefill, "pause_generation", mode=mode)
    try:
        note = checked(pair, "--limit-s", "10", status=1)["transfer"]
        assert "prefill takes no requests" in note
    finally:
        administer(pair.prefill, "continue_generation")
        until(lambda: pair.prefill.held() == pair.decode.held() == 0, "the requests have ended")


@pytest.mark.parametrize(("name", "step_s"), [("decode", 5), ("prefill", 35)])
def test_a_slow_pair_gets_no_verdict(pair, name, step_s):
    getattr(pair, name).slow_down(step_s)
    try:
        # A scheduler reports its load only every few steps, so its work may not show.
        note = checked(pair, "--limit-s", "35", status=4)["transfer"]
        assert "load can explain" in note or f"No request runs on {name}" in note
    finally:
        getattr(pair, name).slow_down(0)
        until(lambda: pair.prefill.held() == pair.decode.held() == 0, "the requests have ended")


def test_truncated_writes_and_a_failed_session_are_found(model, tmp_path):
    with running(CheckedPair(model, tmp_path, "mooncake")) as pair:
        (tmp_path / "truncate").touch()
        assert "arrives wrong or incomplete" in checked(pair, status=1)["scores"]
        (tmp_path / "truncate").rename(tmp_path / "fail")
        checked(pair, status=1)
        # SGLang never uses the session again.
        (tmp_path / "fail").unlink()
        assert "cannot write to this decode" in checked(pair, status=1)["transfer"]


def test_a_late_bootstrap_server_is_found(model, tmp_path):
    (tmp_path / "late").touch()
    with running(CheckedPair(model, tmp_path, "mooncake")) as pair:
        until(lambda: "failed to register" in pair.prefill.log.read_text(), "prefill gives up")
        (tmp_path / "late").unlink()
        assert "not registered" in checked(pair, status=1)["transfer"]


def test_a_transfer_that_hangs_is_found(model, tmp_path):
    with running(CheckedPair(model, tmp_path, "mooncake")) as pair:
        (tmp_path / "hold").touch()
        assert "Neither server computes" in checked(pair, status=1)["transfer"]


def test_the_backend_nixl_passes(model, tmp_path):
    with running(CheckedPair(model, tmp_path, "nixl")) as pair:
        assert "with nixl" in checked(pair, status=0)["servers"]
