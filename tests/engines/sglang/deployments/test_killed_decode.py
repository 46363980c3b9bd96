"""A decode is killed behind the stock router, which answers a client only after prefill."""

import signal
from concurrent.futures import ThreadPoolExecutor

import requests
from engines.sglang.support.legs import load, traced
from engines.support.asking import is_free
from engines.support.routers import start_router
from support.waiting import until

from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

LIMIT_S = 60
"""Far below prefill's timeout of 300 s."""


def generate(router, tokens, count):
    sampling = {"max_new_tokens": count, "ignore_eos": True}
    body = {"input_ids": prompt(tokens), "sampling_params": sampling}
    return requests.post(f"{router.url}/generate", json=body, timeout=LIMIT_S)


def has_keep_alive(pair):
    return any(
        step["fact"] == "KeepAliveReceived" for step in traced(pair.folder, "prefill", "Stepped")
    )


def test_a_request_that_waited_for_decodes_memory_fails_at_once(model, tmp_path):
    arguments = {"decode": ["--max-total-tokens", "1024"]}
    pair = SGLangPair(model, tmp_path, arguments=arguments, has_single=False)
    with running(pair), ThreadPoolExecutor(2) as pool:
        prefills = {pair.prefill.url: pair.meeting()["bootstrap_port"]}
        router = start_router(
            pair, "sglang", tmp_path, prefills, [pair.decode.url], "--disable-retries"
        )
        pair.decode.slow_down(0.2)
        generating = pool.submit(generate, router, 300, 400)
        until(lambda: load(pair.decode)["num_running_reqs"])
        waiting = pool.submit(generate, router, 800, 4)
        until(lambda: has_keep_alive(pair))

        pair.decode.signal(signal.SIGKILL)

        assert generating.result().status_code == 502
        assert waiting.result().status_code == 502
        assert "cause=decode_lost" in pair.prefill.log.read_text()
        assert is_free(pair.prefill)
