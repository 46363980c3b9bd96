"""The watcher in vLLM with NixlConnector. A single server decides which answers are wrong."""

import asyncio
import contextlib
import re
import signal
import time
from datetime import datetime
from importlib import import_module

import pytest
import requests
from engines.watch.stock_vllm import StockPair

# isort: split
import vllm
from engines.support.asking import alone
from engines.watch.watching import (
    after_shutdown,
    ended_outages,
    failures,
    followed,
    kinds,
    loads_the_watcher,
    restart_in_turn,
    slowed,
    suspended,
    switched_on,
    traffic,
    under,
    unnoticed_changes,
    validated,
)
from packaging.version import Version
from tools.confirm.on_vllm import DEPLOYMENTS

from kvpoll.engines.watch.recorder import used_names
from kvpoll.engines.watch.recorder.vllm_metrics import CHECKED, MISSING, READ_S, WRITE_S, WRONG
from kvpoll.harness.servers.server import Refused, prompt, running
from kvpoll.harness.workers.ports import free_port

COUNT = 16
LEASE_S = 30
ORDINARY_LENGTHS = [length for length in range(4, 80) if length % 32 not in (0, 31)]
"""Blocks have 32 tokens. The other lengths meet NixlConnector's bugs with windows and chunks."""

IS_NEWEST = Version(vllm.__version__).release >= (0, 36)


def model_of(name, folder):
    DEPLOYMENTS[name].make(folder / "model")
    return folder / "model"


@pytest.fixture(scope="module")
def window_model(tmp_path_factory):
    return model_of("window", tmp_path_factory.mktemp("window"))


def logged_ids(pair):
    return re.findall(r"kvpoll watch: request '(\S+)' may decode", pair.decode.log.read_text())


def is_wrong(pair, tokens, name, params=None):
    """Serve a prompt under this name, and compare the answer with a single server's."""

    async def ask():
        lease = params or await pair.first(tokens)
        return await pair.decode.complete(tokens, COUNT, lease, request_id=name)

    return pair.tokens(asyncio.run(ask())) != alone(pair, tokens, COUNT)


def names_in(ids):
    """vLLM puts a prefix and a suffix around the name that a client has given."""
    return sorted(re.search(r"name\d+", request_id)[0] for request_id in ids)


def wrong_names(pair, lengths):
    names = {f"name{number:03}": length for number, length in enumerate(lengths)}
    return [name for name, length in names.items() if is_wrong(pair, prompt(length, name), name)]


@pytest.mark.ci
def test_the_wrong_answers_of_a_window_model_are_named(window_model, tmp_path):
    with running(StockPair(window_model, tmp_path)) as pair:
        wrong = wrong_names(pair, (23, 63, 64, 70, 95))
        report = validated(pair.recordings)
        time.sleep(2 * READ_S)
        assert names_in(logged_ids(pair)) == ["name001", "name004"]
        assert report["wrong_kv"] == logged_ids(pair)
        # One wrong position does not always change the tokens.
        assert wrong
        assert set(wrong) <= {"name001", "name004"}
        assert f"\n{WRONG} 2.0\n" in requests.get(f"{pair.decode.url}/metrics", timeout=30).text
        assert report["paired"] == 5


@pytest.mark.skipif(not IS_NEWEST, reason="chunked attention runs on a CPU from 0.36 on")
def test_exactly_the_wrong_answers_with_chunked_attention_are_named(tmp_path):
    with running(StockPair(model_of("chunked", tmp_path), tmp_path)) as pair:
        wrong = wrong_names(pair, (32, 63, 64, 65, 96, 128))
        report = validated(pair.recordings)
        assert wrong == ["name002", "name005"]
        assert names_in(report["wrong_kv"]) == wrong
        assert kinds(report) == ["unloaded_chunk"]


def test_a_repeated_decode_leg_is_named(window_model, tmp_path):
    with running(StockPair(window_model, tmp_path)) as pair:
        tokens = prompt(24)
        params = asyncio.run(pair.first(tokens))
        assert not is_wrong(pair, tokens, "name000", params)
        # Another request takes the blocks that prefill has freed.
        assert not is_wrong(pair, prompt(30, "other"), "name001")
        assert is_wrong(pair, tokens, "name002", params)
        assert names_in(logged_ids(pair)) == ["name002"]
        assert names_in(validated(pair.recordings)["wrong_kv"]) == ["name002"]


DEPLOYED = {
    "plain": {},
    "tp": {"arguments": dict.fromkeys(("prefill", "decode"), ("--tensor-parallel-size", "2"))},
    "pp": {"arguments": {"prefill": ("--pipeline-parallel-size", "2")}},
    "dp": {"arguments": dict.fromkeys(("prefill", "decode"), ("--data-parallel-size", "2"))},
    "rust": {"rust": ("prefill", "decode")},
}
NEED_NEWEST = ("pp", "rust")


@pytest.mark.parametrize("name", DEPLOYED)
def test_healthy_traffic_and_leaving_clients_give_no_alarm(name, model, tmp_path):
    if name in NEED_NEWEST and not IS_NEWEST:
        pytest.skip("0.32 has no Rust frontend on a CPU, and its NixlConnector no pipeline")
    with running(StockPair(model, tmp_path, **DEPLOYED[name])) as pair:
        healthy = traffic(lambda tokens: pair.answer(tokens, 2), ORDINARY_LENGTHS, 24)
        assert validated(pair.recordings)["paired"] == healthy["answered"]
        leaving = traffic(lambda tokens: pair.answer(tokens, 2), ORDINARY_LENGTHS, 40, leaving=0.5)
        assert leaving["left"] > 0
        report = validated(pair.recordings)
        assert (report["verdict"], report["requests"]["failed"]) == ("holds", 0)
        assert logged_ids(pair) == []
        if name != "rust":
            time.sleep(WRITE_S + 2 * READ_S)
            served = requests.get(f"{pair.decode.url}/metrics", timeout=30).text
            assert f"\n{MISSING} 0.0\n" in served
            assert float(re.search(rf"\n{CHECKED} (.*)", served)[1]) >= healthy["answered"]


def test_overload_is_listed_as_waiting_and_is_no_alarm(model, tmp_path):
    async def overload(pair):
        pair.decode.slow_down(1.0)
        answers = [asyncio.create_task(pair.answer(prompt(40, n), 16)) for n in range(12)]
        await asyncio.sleep(15)
        # On a busy machine, prefill passes the last requests on only seconds later.
        for _ in range(10):
            report = await asyncio.to_thread(validated, pair.recordings)
            if report["verdict"] != "holds" or "D0" in [wait["node"] for wait in report["waits"]]:
                break
        pair.decode.slow_down(0)
        await asyncio.gather(*answers)
        return report

    with running(StockPair(model, tmp_path)) as pair:
        asyncio.run(pair.answer(prompt(40), 2))
        during = asyncio.run(overload(pair))
        assert "D0" in [wait["node"] for wait in during["waits"]]
        assert during["verdict"] == "holds"
        assert validated(pair.recordings)["verdict"] == "holds"


@pytest.mark.skipif(not IS_NEWEST, reason="0.32 has no Rust frontend on a CPU")
def test_behind_rust_the_wrong_answer_is_logged_and_counted_in_a_file(window_model, tmp_path):
    with running(StockPair(window_model, tmp_path, rust=("prefill", "decode"))) as pair:
        wrong = wrong_names(pair, (40, 63))
        report = validated(pair.recordings)
        counts = "".join(path.read_text() for path in pair.recordings.glob("*.prom"))
        assert wrong == ["name001"]
        assert len(logged_ids(pair)) == 1
        assert report["wrong_kv"] == logged_ids(pair)
        assert sorted(re.findall(rf"^{WRONG}\S+ (\d+)", counts, re.MULTILINE)) == ["0", "1"]


def test_a_folder_that_cannot_be_written_costs_one_log_line(model, tmp_path):
    (tmp_path / "file").touch()
    with running(StockPair(model, tmp_path, recordings=tmp_path / "file" / "watch")) as pair:
        assert not is_wrong(pair, prompt(40), "name000")
        assert pair.decode.log.read_text().count("kvpoll watch loses events") == 1


def test_a_rolling_restart_gives_no_alarm_and_decode_counts_from_zero(model, tmp_path):
    with running(StockPair(model, tmp_path)) as pair:
        answered = restart_in_turn(pair, lambda tokens: pair.answer(tokens, 2), ORDINARY_LENGTHS)
        report = validated(pair.recordings)
        assert (report["verdict"], report["paired"], report["missing"]) == ("holds", answered, [])
        time.sleep(WRITE_S + 2 * READ_S)
        served = requests.get(f"{pair.decode.url}/metrics", timeout=30).text
        assert f"\n{CHECKED} 10.0\n" in served
        assert f"\n{MISSING} 0.0\n" in served


def test_a_killed_prefill_is_named(model, tmp_path):
    with running(StockPair(model, tmp_path)) as pair:
        asyncio.run(pair.answer(prompt(40), 2))
        lease = asyncio.run(pair.first(prompt(40, "leased")))
        validated(pair.recordings)
        pair.prefill.signal(signal.SIGKILL)
        with pytest.raises(Refused):
            pair.tokens(asyncio.run(pair.decode.complete(prompt(40, "leased"), 2, lease)))
        time.sleep(8)
        report = validated(pair.recordings)
        assert [silence["node"] for silence in report["silent"]] == ["P0"]
        assert (report["outages"], failures(report)) == ([], {"prefill-stopped": 1})


def test_a_proxy_that_drops_the_parameters_and_an_unreachable_prefill_are_named(model, tmp_path):
    async def drop(pair):
        for number in range(3):
            await pair.first(prompt(40, number))
            await pair.decode.complete(prompt(40, number), 4)
            await pair.prefill.complete(prompt(41, number), 1)
            await pair.decode.complete(prompt(41, number), 4)

    with running(StockPair(model, tmp_path)) as pair:
        unreachable = asyncio.run(pair.first(prompt(40, "far"))) | {"remote_port": free_port()}
        with pytest.raises(Refused):
            pair.tokens(asyncio.run(pair.decode.complete(prompt(40, "far"), 2, unreachable)))
        asyncio.run(drop(pair))
        time.sleep(LEASE_S)
        report = validated(pair.recordings)
    assert failures(report) == {"handshake-failed": 1, "parameters-dropped": 6}
    assert [outage["cause"] for outage in report["outages"]] == ["parameters-dropped"]


@pytest.fixture(scope="module")
def shared(model, tmp_path_factory):
    with running(StockPair(model, tmp_path_factory.mktemp("shared"))) as pair:
        asyncio.run(pair.answer(prompt(40), 2))
        with followed(pair.recordings):
            yield pair


@contextlib.contextmanager
def paused(server, mode):
    requests.post(f"{server.url}/pause", params={"mode": mode}, timeout=60).raise_for_status()
    try:
        yield
    finally:
        requests.post(f"{server.url}/resume", timeout=60)


HANGS = [
    (lambda pair: paused(pair.prefill, "keep"), 5, "prefill-paused"),
    (lambda pair: paused(pair.decode, "keep"), 15, "decode-paused"),
    (lambda pair: switched_on(pair.folder / "stall"), 5, "transfer-stalled"),
    (lambda pair: switched_on(pair.folder / "lose"), 5, "completion-lost"),
]
LOOK_ALIKES = {
    "a long prompt": (lambda pair: slowed(pair.prefill, 30), 5),
    "overload": (lambda pair: slowed(pair.decode, 6), 5),
    "clients leave early": (lambda pair: slowed(pair.prefill, 2), 1),
}


@pytest.mark.parametrize(("fault", "patience_s", "cause"), HANGS)
def test_a_hang_is_an_outage_although_the_clients_end_it(shared, fault, patience_s, cause):
    report = under(shared, fault(shared), patience_s)
    assert (report["verdict"], ended_outages(report)) == ("breaks", [cause])


@pytest.mark.parametrize(("fault", "patience_s"), LOOK_ALIKES.values(), ids=LOOK_ALIKES)
def test_what_only_looks_like_a_hang_is_no_outage(shared, fault, patience_s):
    report = under(shared, fault(shared), patience_s)
    assert report["requests"]["abandoned"] >= 5
    assert (report["outages"], report["slow"]) == ([], [])


@pytest.mark.parametrize(("side", "causes"), [("prefill", []), ("decode", ["decode-stopped"])])
def test_a_suspended_server_does_not_pass(shared, side, causes):
    during = {}
    report = under(shared, suspended(shared, side, during), 5)
    assert [outage["cause"] for outage in during["outages"]] == causes
    assert any("it may hang" in text for text in during["missing"]) or causes
    assert report["verdict"] == ("breaks" if causes else "inconclusive")


def test_slow_transfers_are_named_with_their_time_and_size(shared):
    since = datetime.now()
    for number in range(6):
        asyncio.run(shared.answer(prompt(40, f"quick{number}"), 2))
    with switched_on(shared.folder / "slow"):
        for number in range(8):
            asyncio.run(shared.answer(prompt(40, f"slow{number}"), 2))
    report = validated(shared.recordings, since)
    [slow], [pair] = report["slow"], report["transfers"]
    print(slow, pair)
    assert (slow["count"], slow["ongoing"], report["verdict"]) == (8, True, "holds")
    assert pair["transfer_s"]["median"] > 0.3
    assert pair["size_bytes"]["median"] > 0


@pytest.mark.parametrize(
    ("changed", "more", "cause"),
    [
        ({"do_remote_prefill": False}, {}, "load-not-asked"),
        ({}, {"prompt_logprobs": 0}, "prompt-logprobs"),
    ],
)
def test_computing_prompts_again_is_an_outage_unless_they_ask_for_it(shared, changed, more, cause):
    since = datetime.now()
    for number in range(5):
        tokens = prompt(100, f"{cause}{number}")
        params = asyncio.run(shared.first(tokens)) | changed
        asyncio.run(shared.decode.complete(tokens, 2, params, **more))
    report = validated(shared.recordings, since)
    assert (report["requests"]["recomputed"], report["requests"]["cached"]) == (5, 0)
    assert failures(report) == {cause: 5}
    assert [outage["cause"] for outage in report["outages"]] == ([] if more else [cause])


def test_a_prefill_that_was_shut_down_gives_no_alarm(shared):
    """This is the last use of the pair."""
    report = after_shutdown(shared, "prefill")
    assert (report["verdict"], report["silent"]) == ("holds", [])


@pytest.mark.ci
def test_a_changed_signature_turns_the_watcher_off():
    # A server has imported it, which shows what the class inherits.
    import_module("vllm.distributed.kv_transfer.kv_connector.v1.nixl.pull_scheduler")
    assert unnoticed_changes(used_names.VLLM, vllm.__version__) == []


def test_without_the_variable_nothing_of_the_watcher_is_loaded(tmp_path):
    code = "from kvpoll.engines.vllm import plugin; plugin.register()"
    assert loads_the_watcher(code, str(tmp_path))
    assert not loads_the_watcher(code, None)
