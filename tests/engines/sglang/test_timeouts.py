"""A healthy request on real SGLang servers does not time out, however long it queues or computes.

The servers run with short timeouts, set through SGLang's own variables, and with fast heartbeats.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

if find_spec("sglang") is None:
    pytest.skip("needs SGLang: make test-adapter ENGINE=sglang", allow_module_level=True)

import psutil
from engines.sglang.support.legs import leg, slow_down
from engines.sglang.support.models import gpt_oss
from engines.support.asking import alone, answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import Rejected, prompt, running
from kvpoll.harness.servers.sglang import PAGE_TOKENS, SGLangPair
from kvpoll.spec.adapters import ADAPTERS
from kvpoll.spec.protocol import REFERENCE, load
from kvpoll.spec.source import BadInput

COUNT = 8
PREFIX = "SGLANG_DISAGGREGATION_"
TIMEOUT_S = 8
HEARTBEAT_S = 0.5
"""A killed peer is lost after 1.5 s at most, and a paused one after about 8 s."""


class SmallCache(SGLangPair):
    """Decode has a KV cache of 512 tokens."""

    def start(self, name: str, *more: str) -> Any:
        own = ["--max-total-tokens", "512", "--num-reserved-decode-tokens", "8"]
        return super().start(
            name, *more, "--disaggregation-ib-device", "mlx5_0", *(own if name == "decode" else [])
        )


@pytest.fixture(scope="module")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SGLangPair]:
    variables = {f"{PREFIX}{name}_TIMEOUT": str(TIMEOUT_S) for name in ("BOOTSTRAP", "WAITING")}
    variables[f"{PREFIX}THREAD_POOL_SIZE"] = "4"
    options = {"numbers": {"heartbeat_interval_s": HEARTBEAT_S}}
    with running(
        SmallCache(model, tmp_path_factory.mktemp("pair"), options=options, variables=variables)
    ) as found:
        assert answered(found, prompt(40), COUNT) == alone(found, prompt(40), COUNT)
        yield found


def served_s(pair: SGLangPair, asked: list[int]) -> float:
    """Send a request and check its tokens. Returns how long it took."""
    start_s = time.monotonic()
    got = answered(pair, asked, COUNT)
    took_s = time.monotonic() - start_s
    assert got == alone(pair, asked, COUNT)
    return took_s


def test_the_settings_of_a_recipe_that_have_no_effect_are_named(pair: SGLangPair) -> None:
    for server in (pair.prefill, pair.decode):
        named = " ".join(
            line for line in server.log.read_text().splitlines() if "kvpoll does not use" in line
        )
        assert [
            named.count(each)
            for each in ("--disaggregation-ib-device", "THREAD_POOL_SIZE", "_TIMEOUT")
        ] == [
            1,
            1,
            0,
        ]


def test_a_request_arrives_during_a_long_prefill_step(
    pair: SGLangPair, step_s: float = TIMEOUT_S - 2
) -> None:
    """Prefill's scheduler has not read the request, so no keep-alive covers it."""
    with ThreadPoolExecutor(2) as pool:
        with slow_down(pair.prefill, step_s):
            first = pool.submit(served_s, pair, prompt(60, "step"))
            until(pair.decode.held)
            time.sleep(0.5)
            second = pool.submit(served_s, pair, prompt(60, "arrives"))
        assert first.result() > step_s and second.result() > step_s - 2


def test_a_request_waits_for_decodes_memory(
    pair: SGLangPair, wait_s: float = 1.5 * TIMEOUT_S
) -> None:
    with ThreadPoolExecutor(1) as pool, slow_down(pair.decode, wait_s / 40):
        occupant = pool.submit(answered, pair, prompt(300, "occupant"), 44)
        until(pair.decode.held)
        assert served_s(pair, prompt(300, "waits")) > wait_s
        assert occupant.result() == alone(pair, prompt(300, "occupant"), 44)


def test_prefill_computes_for_longer_than_the_timeout(
    pair: SGLangPair, step_s: float = 1.5 * TIMEOUT_S
) -> None:
    with slow_down(pair.prefill, step_s):
        assert served_s(pair, prompt(60, "computes")) > step_s


@pytest.mark.parametrize("paused", ["decode", "prefill", "prefill's scheduler"])
def test_a_short_pause_fails_nothing(
    pair: SGLangPair, paused: str, pause_s: float = 7 * HEARTBEAT_S
) -> None:
    main = psutil.Process((pair.decode if paused == "decode" else pair.prefill).pid)
    processes = [main, *main.children(recursive=True)]
    if paused.endswith("scheduler"):
        processes = [
            each
            for each in processes
            if any(file.path.endswith(".jsonl") for file in each.open_files())
        ]
    assert processes
    with ThreadPoolExecutor(1) as pool, slow_down(pair.prefill, 2.0):
        took_s = pool.submit(served_s, pair, prompt(60, paused))
        until(pair.decode.held)
        try:
            for each in processes:
                each.suspend()
            time.sleep(pause_s)
            assert not took_s.done()
        finally:
            for each in processes:
                each.resume()
        assert took_s.result() > pause_s


@pytest.mark.parametrize(
    ("side", "cause"), [("decode", "waiting_timeout"), ("prefill", "bootstrap_timeout")]
)
def test_sglangs_variables_end_a_request_that_only_one_side_got(
    pair: SGLangPair, side: str, cause: str
) -> None:
    start_s = time.monotonic()
    assert cause in leg(pair, getattr(pair, side), prompt(60, side), COUNT, **pair.meeting())
    assert TIMEOUT_S <= time.monotonic() - start_s < 2 * TIMEOUT_S
    assert is_free(pair.prefill, 5) and is_free(pair.decode, 5)


def test_prefill_fails_at_once_a_request_that_decode_has_already_aborted(pair: SGLangPair) -> None:
    asked, more = prompt(60, "gone"), {"rid": "gone", **pair.meeting()}
    with ThreadPoolExecutor(1) as pool:
        on_decode = pool.submit(leg, pair, pair.decode, asked, COUNT, **more)
        until(pair.decode.held)
        asyncio.run(pair.abort("decode", "gone"))
        assert "aborted" in on_decode.result()
    assert is_free(pair.decode, 5)
    assert "aborted" in leg(pair, pair.prefill, asked, COUNT, **more)


@pytest.mark.parametrize("flag", ["", "--disable-radix-cache", "--pp-size 2"])
def test_a_prompt_beyond_prefills_budget_fails_on_arrival(model, tmp_path, flag):
    flags = {"prefill": ["--max-total-tokens", "256", *flag.split()]}
    is_rounded = flag == "--disable-radix-cache" or version("sglang").startswith("1.")
    longest = 256 - PAGE_TOKENS - (PAGE_TOKENS if is_rounded else 2)
    with running(SGLangPair(model, tmp_path, arguments=flags, has_single=False)) as small:
        with pytest.raises(Rejected, match=str(longest)):
            asyncio.run(small.answer(prompt(longest + 1), 2))
        assert len(answered(small, prompt(longest), 2)) == 2
        assert is_free(small.decode)


@pytest.mark.parametrize("stages", [1, 2])
def test_only_a_prompt_that_an_idle_window_pool_refuses_fails(tmp_path, stages):
    gpt_oss(tmp_path / "model")
    shared = ["--attention-backend", "intel_amx", "--mem-fraction-static", "0.5"]
    small_window_pool = ["--swa-full-tokens-ratio", "0.1", "--chunked-prefill-size", "-1"]
    flags = {"prefill": [*shared, *small_window_pool, "--pp-size", str(stages)], "decode": shared}
    started = SGLangPair(tmp_path / "model", tmp_path, arguments=flags, has_single=False)
    with running(started) as small, ThreadPoolExecutor(2) as pool:
        # Only decode's leg fails by itself. No router cancels prefill's here.
        meeting = small.meeting()
        sides = (small.prefill, small.decode)
        for error in pool.map(lambda side: leg(small, side, prompt(600), 2, **meeting), sides):
            assert "does not fit into prefill's empty pools" in error
        # One of these waits for the other's pages, for longer than the grace period.
        small.prefill.slow_down(6)
        answers = list(pool.map(lambda name: answered(small, prompt(300, name), 2), "ab"))
        assert [len(answer) for answer in answers] == [2, 2], answers
        assert small.prefill.slowed_passes() == 2 * stages


def numbers_with(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], given: dict[str, Any]
) -> dict[str, Any]:
    """The adapter's numbers, which must keep the limits of the protocol."""
    from kvpoll.engines.sglang import timeouts

    for name, value in variables.items():
        monkeypatch.setenv(PREFIX + name, value)
    found = timeouts.numbers(given)
    load().sound(load().changed(load().profile(REFERENCE), values=found))
    return found


@pytest.mark.parametrize(
    ("variables", "given", "expected"),
    [
        ({}, {}, (300, 285, 300, 310, 330)),
        ({"BOOTSTRAP_TIMEOUT": "600", "WAITING_TIMEOUT": "900"}, {}, (600, 570, 900, 910, 930)),
        ({"BOOTSTRAP_TIMEOUT": "600", "WAITING_TIMEOUT": "900"}, {"bootstrap_timeout_s": 100, "waiting_timeout_s": "20"}, (100, 95, 20, 30, 330)),
        ({"BOOTSTRAP_TIMEOUT": "60"}, {"admission_timeout_s": 95, "announced_timeout_s": 30}, (100, 95, 300, 30, 330)),
        ({"DEFERRED_DECODE_KV_RELEASE_TIMEOUT": "1", "BOOTSTRAP_ENTRY_CLEANUP_INTERVAL": "1"}, {}, (300, 285, 300, 310, 330)),
    ],
)  # fmt: skip
def test_timeouts_come_from_the_options_then_from_sglang(
    monkeypatch: pytest.MonkeyPatch,
    variables: dict[str, str],
    given: dict[str, Any],
    expected: tuple[int, ...],
) -> None:
    timers = ("bootstrap", "admission", "waiting", "announced", "tombstone")
    names = [f"{name}_timeout_s" for name in timers]
    timeouts = dict(zip(names, expected, strict=True))
    assert numbers_with(monkeypatch, variables, given) == pytest.approx(
        {**ADAPTERS["sglang"].numbers, **timeouts}
    )


@pytest.mark.parametrize(
    ("interval", "failures", "given", "expected"),
    [
        ("5", "4", {}, (5, 4)),
        ("0.1", "0", {}, (2, 1)),
        ("5", "4", {"heartbeat_interval_s": 1}, (1, 4)),
    ],
)
def test_heartbeat_variables_have_sglangs_lower_limits(
    monkeypatch: pytest.MonkeyPatch,
    interval: str,
    failures: str,
    given: dict[str, Any],
    expected: tuple[int, int],
) -> None:
    found = numbers_with(
        monkeypatch, {"HEARTBEAT_INTERVAL": interval, "HEARTBEAT_MAX_FAILURE": failures}, given
    )
    assert (found["heartbeat_interval_s"], found["heartbeat_max_failure"]) == expected


@pytest.mark.ci
def test_a_bad_timeout_is_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(BadInput, match="waiting_timeout_s must be a non-negative number"):
        numbers_with(monkeypatch, {}, {"waiting_timeout_s": "soon"})
    with pytest.raises(BadInput, match=f"{PREFIX}WAITING_TIMEOUT is -1"):
        numbers_with(monkeypatch, {"WAITING_TIMEOUT": "-1"}, {})
