"""Real servers that hand over the first token give the answers of a single server.

On a CPU, vLLM has its V1 model runner in 0.31 and 0.32, and V2 in the releases that need Triton.
"""

import asyncio
import json
import math
import re
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import requests
import torch
from engines.support.asking import counting, first_tokens, is_free, metric
from engines.support.routers import start_router
from engines.vllm.injected import fused_sampler, gpu_startup
from engines.vllm.support.models import eagle, write_adapter
from engines.vllm.support.sidecar import sidecar
from support.waiting import until

from kvpoll.engines.uses import release_of
from kvpoll.engines.vllm import releases
from kvpoll.harness.servers.model import exact, make
from kvpoll.harness.servers.server import Launch, ServerGroup, prompt, running
from kvpoll.harness.servers.vllm import VLLM, VLLMPair

EOS = 2
HAS_V1 = release_of(releases.version()) < (0, 33)
SEEDED = "seed" if HAS_V1 else "ok"
ENDS = {"logit_bias": {EOS: 100}}
THREE_WORDS = {"logit_bias": {7: 100, 10: 100, 9: 100}, "max_tokens": 6}
QWEN3 = {"temperature": 0.6, "top_p": 0.95, "top_k": 20}
"""The sampling defaults of a popular model."""

CASES = {
    "greedy": ({}, ["ok"]),
    "whole blocks": ({"prompt": prompt(64)}, ["ok"]),
    "streamed": ({"stream": True, "stream_options": {"include_usage": True}}, ["ok"]),
    "echo": ({"echo": True}, ["ok"]),
    "seed": ({"temperature": 1.5, "seed": 5}, [SEEDED]),
    "penalties": (THREE_WORDS | {"frequency_penalty": 2, "presence_penalty": 2}, ["ok"]),
    "repetition": (THREE_WORDS | {"repetition_penalty": 1.9}, ["ok"]),
    "EOS": (ENDS, ["ok"]),
    "ignored EOS": (ENDS | {"ignore_eos": True}, ["ok"]),
    "min_tokens": (ENDS | {"min_tokens": 2}, ["ok"]),
    "min_tokens and seed": (ENDS | {"min_tokens": 1, "temperature": 1, "seed": 3}, [SEEDED]),
    "top-p and EOS": (QWEN3 | ENDS, ["ok"]),
    "top-p and min_tokens": (QWEN3 | {"logit_bias": {EOS: 100, 7: 50}, "min_tokens": 2}, ["ok"]),
    "top-p and seed": (QWEN3 | {"temperature": 2, "seed": 4}, [SEEDED]),
    "stop token": ({"logit_bias": {7: 100}, "stop_token_ids": [7]}, ["ok"]),
    "stop string": ({"logit_bias": {7: 100}, "stop": ["w7"]}, ["ok"]),
    "stop string of two": ({"logit_bias": {7: 100}, "stop": ["w7 w7"]}, ["ok"]),
    "one token": ({"max_tokens": 1}, ["ok"]),
    "logprobs": ({"logprobs": 1}, ["logprobs"]),
    "samples": ({"temperature": 2, "seed": 9, "n": 2}, [SEEDED, "not_loaded"]),
    "two prompts": ({"prompt": [prompt(40), prompt(41)]}, ["ok", "not_loaded"]),
}
"""What each request adds to a plain one, and the reasons that decode counts for it."""

FEW = ["greedy", "whole blocks", "penalties", "EOS", "min_tokens", "top-p and EOS"]


@pytest.fixture(scope="module")
def small(tmp_path_factory):
    folder = tmp_path_factory.mktemp("small")
    make(folder, num_hidden_layers=2)
    (folder / "chat_template.jinja").write_text("{{ messages[0].content }}")
    return folder


@contextmanager
def deployed(model, folder, prefill, decode, **options):
    """Yield a pair with these flags. Its ``url`` is that of a proxy that sets ``min_tokens``."""
    flags = {"prefill": prefill, "decode": decode}
    connector = "engines.vllm.injected.gated_connector:GatedConnector"
    with (
        running(VLLMPair(model, folder, connector, options, arguments=flags)) as pair,
        sidecar(pair.prefill.url, pair.decode.url, "go", sets_min_tokens=True) as pair.url,
    ):
        yield pair


def answer(url, **more):
    """Return the choices of a completion, without what is rounded, and its usage."""
    body = {"model": "tiny", "prompt": prompt(40), "max_tokens": 4, "temperature": 0}
    body |= {"return_token_ids": True, "cache_salt": str(time.monotonic_ns())} | more
    response = requests.post(f"{url}/v1/completions", json=body, timeout=300)
    assert response.ok, response.text
    texts = re.findall(r"^data: (\{.*)", response.text, re.MULTILINE) or [response.text]
    chunks = [json.loads(text) for text in texts]
    choices = {}
    for part in (part for chunk in chunks for part in chunk["choices"]):
        choice = choices.setdefault(part["index"], {"token_ids": [], "text": ""})
        choice["token_ids"] += part["token_ids"]
        choice["text"] += part["text"]
        choice["ending"] = (part["finish_reason"], part["stop_reason"])
        choice["logprobs"] = part["logprobs"] and part["logprobs"]["tokens"]
    usage = chunks[-1]["usage"]
    return choices, (usage["prompt_tokens"], usage["completion_tokens"], usage["total_tokens"])


def tokens(url, **more):
    choices, _ = answer(url, **more)
    return choices[0]["token_ids"]


def assert_exact(pair, url, names, reason=None, **more):
    """Compare cases with prefill alone. reason: what decode counts, if not the case's own."""
    reasons = Counter(reason or own for name in names for own in CASES[name][1])
    with counting(pair.decode, reasons, read=first_tokens):
        for name in names:
            body = CASES[name][0] | more
            assert answer(url, **body) == answer(pair.prefill.url, **body), name
    assert is_free(pair.prefill) and is_free(pair.decode)
    assert "internal_error" not in pair.prefill.log.read_text() + pair.decode.log.read_text()


@pytest.mark.ci
def test_the_shared_pair_hands_over(pair):
    with sidecar(pair.prefill.url, pair.decode.url, "go", sets_min_tokens=True) as url:
        assert_exact(pair, url, ["EOS", "min_tokens", "top-p and EOS"])


class TestPlainModel:
    @pytest.fixture(scope="class", params=["--async-scheduling", "--no-async-scheduling"])
    @classmethod
    def pair(cls, request, small, tmp_path_factory):
        flags = [request.param]
        with deployed(
            small, tmp_path_factory.mktemp("plain"), flags, flags, tokenize_once=True
        ) as pair:
            yield pair

    def test_the_first_two_tokens_have_independent_noise(self, pair):
        """It comes first, while both servers' generators have drawn equally often."""
        sampling = {"temperature": 2, "max_tokens": 2, "ignore_eos": True}
        answers = [tokens(pair.url, **sampling) for _ in range(10)]
        assert sum(first == second for first, second in answers) <= 1, answers

    def test_the_samples_of_a_prompt_have_independent_noise(self, pair):
        """Prefill draws the first and decode the second. Equal generators would repeat five."""
        sampling = {"temperature": 2, "max_tokens": 1, "ignore_eos": True, "n": 2}
        responses = [answer(pair.url, **sampling)[0] for _ in range(10)]
        of_prefill = {choices[0]["token_ids"][0] for choices in responses}
        of_decode = {choices[1]["token_ids"][0] for choices in responses}
        assert len(of_prefill & of_decode) < 4, (of_prefill, of_decode)

    def test_behind_todays_sidecar_which_strips_min_tokens(self, pair):
        with sidecar(pair.prefill.url, pair.decode.url, "go") as url:
            assert_exact(pair, url, ["EOS", "top-p and EOS", "top-p and seed"])
            assert_exact(pair, url, ["min_tokens"], "min_tokens")

    def test_each_leg_has_the_cut_of_its_own_min_tokens(self, pair):
        """The two best tokens are 7 and EOS without the mask, and 7 and 9 with it."""
        count = 60
        asked = prompt(5)
        with torch.no_grad():
            logits = exact(pair.model)(torch.tensor([asked])).logits[0, -1]
        wanted = {7: 50.02, EOS: 50.01, 9: 50.0}
        bias = {token: logit - float(logits[token]) for token, logit in wanted.items()}
        body = {"temperature": 1, "top_k": 2, "logit_bias": bias, "ignore_eos": False}

        async def both_legs():
            there = {"do_remote_decode": True}
            first = await pair.prefill.complete(asked, 1, there, min_tokens=1, **body)
            second = await pair.decode.complete(asked, 1, first["kv_transfer_params"], **body)
            return pair.tokens(first) + pair.tokens(second)

        with counting(pair.decode, {"ok": count}, read=first_tokens), ThreadPoolExecutor(4) as pool:
            drawn = list(pool.map(lambda _: asyncio.run(both_legs()), range(count)))
        for leg, other in enumerate((9, EOS)):
            counts = Counter(each[leg] for each in drawn)
            assert counts.keys() == {7, other}
            assert abs(counts[7] - count / 2) < 3.5 * math.sqrt(count) / 2

    def test_in_a_mixed_batch_each_request_gets_its_own_token(self, pair):
        def forced(token):
            sampling = QWEN3 if token % 3 else {}
            asked = {"prompt": prompt(token), "logit_bias": {token: 100}, "max_tokens": 1}
            return tokens(pair.url, **asked, **sampling)[0]

        wanted = [31, 12, 25, 10, 18, 14]
        beside = {"temperature": 2, "seed": 1, "max_tokens": 6, "ignore_eos": True}
        before = pair.prefill.slowed_passes()
        with counting(pair.decode, {"ok": 6}, read=first_tokens), ThreadPoolExecutor(7) as pool:
            pair.prefill.slow_down(0.5)
            other = pool.submit(tokens, pair.prefill.url, **beside)
            until(lambda: pair.prefill.slowed_passes() > before)
            got = list(pool.map(forced, wanted))
            pair.prefill.slow_down(0)
        assert got == wanted
        assert other.result() == tokens(pair.prefill.url, **beside)

    def test_behind_an_older_sidecar(self, pair):
        assert_exact(pair, pair.url, CASES)
        metrics = requests.get(f"{pair.decode.url}/metrics", timeout=30).text
        times_s = re.findall(r"^vllm:request_\w+_time_seconds_sum.* (\S+)", metrics, re.MULTILINE)
        assert times_s and all(0 <= float(time_s) < 1000 for time_s in times_s)

    def test_behind_the_router(self, pair, tmp_path):
        with ServerGroup() as group:
            prefills = {pair.prefill.url: None}
            router = start_router(group, "vllm", tmp_path, prefills, [pair.decode.url])
            assert_exact(pair, router.url, [*FEW, "streamed", "stop string", "seed"])
            # The router sets prefill's min_tokens, whose mask would move the cut of min_p.
            assert_exact(pair, router.url, ["EOS"], temperature=1, min_p=0.1)
            assert_exact(pair, router.url, ["top-p and min_tokens", "top-p and seed"])
            with counting(pair.decode, {"ok": 1}, read=first_tokens):
                chat(router.url, **QWEN3)
            with counting(pair.decode, {"ok": 1}, read=first_tokens):
                assert chat(router.url)["choices"] == chat(pair.prefill.url)["choices"]

    def test_with_tokenize_once_decode_answers_the_chat_of_prefill(self, pair):
        there = {"do_remote_decode": True}
        told = chat(pair.prefill.url, max_tokens=1, kv_transfer_params=there)["kv_transfer_params"]
        other = chat(pair.decode.url, "w99", kv_transfer_params=told)
        assert other["choices"] == chat(pair.prefill.url)["choices"]

    def test_eos_is_as_likely_as_the_model_says(self, pair):
        """The mask of the proxy would give 0, and a second draw after EOS 1/4."""
        count = 120
        asked = prompt(5)
        with torch.no_grad():
            logits = exact(pair.model)(torch.tensor([asked])).logits[0, -1]
        to_one_half = -float(logits.softmax(0)[EOS].logit())
        body = {"prompt": asked, "temperature": 1, "max_tokens": 1}
        body["logit_bias"] = {EOS: to_one_half}
        with counting(pair.decode, {"ok": count}, read=first_tokens), ThreadPoolExecutor(4) as pool:
            answers = list(pool.map(lambda _: tokens(pair.url, **body), range(count)))
        print(f"{answers.count([EOS])} of {count} answers are EOS")
        assert abs(answers.count([EOS]) - count / 2) < 3.5 * math.sqrt(count) / 2

    def test_a_proxy_may_append_the_token_that_it_has_masked(self, pair):
        body = ENDS | {"min_tokens": 1, "ignore_eos": False}
        there = {"do_remote_decode": True}
        first = asyncio.run(pair.prefill.complete(prompt(40), 1, there, **body))
        longer = {"prompt": prompt(40) + pair.tokens(first)}
        with counting(pair.decode, {"longer_prompt": 1}, read=first_tokens):
            told = first["kv_transfer_params"]
            rest = tokens(pair.decode.url, **longer, **ENDS, kv_transfer_params=told)
        assert pair.tokens(first) + rest == tokens(pair.prefill.url, **body)

    def test_a_failed_transfer_gives_no_token_of_its_prompt(self, pair):
        told = asyncio.run(pair.first(prompt(40, "another")))
        with counting(pair.decode, {"not_loaded": 1}, read=first_tokens):
            got = answer(pair.decode.url, kv_transfer_params=told, ignore_eos=True)
        assert got == answer(pair.prefill.url, ignore_eos=True)

    def test_a_preemption_beside_a_request_with_logprobs(self, pair):
        body = CASES["penalties"][0] | {"max_tokens": 12}
        beside = {"logprobs": 1, "max_tokens": 20, "ignore_eos": True}
        before = pair.decode.slowed_passes()
        pair.decode.slow_down(0.3)
        with ThreadPoolExecutor(2) as pool:
            with counting(pair.decode, {"ok": 1}, read=first_tokens):
                other = pool.submit(answer, pair.decode.url, **beside)
                until(lambda: pair.decode.slowed_passes() > before)
                got = pool.submit(answer, pair.url, **body)
            reset = f"{pair.decode.url}/reset_prefix_cache?reset_running_requests=true"
            # vLLM may answer 500, because it frees blocks only after their step.
            requests.post(reset, timeout=60)
            until(lambda: metric(pair.decode, "num_preemptions") or got.done())
            pair.decode.slow_down(0)
        assert metric(pair.decode, "num_preemptions")
        assert got.result() == answer(pair.prefill.url, **body)
        assert other.result() == answer(pair.prefill.url, **beside)


def chat(url, content="w7 w8 w9", **more):
    body = {"model": "tiny", "messages": [{"role": "user", "content": content}]}
    body |= {"max_tokens": 4, "temperature": 0} | more
    return requests.post(f"{url}/v1/chat/completions", json=body, timeout=300).json()


SEED_FLAGS = ["--seed", "42", "--max-num-batched-tokens", "32"]
NOISY = {"temperature": 2, "top_k": 500, "max_tokens": 2, "ignore_eos": True}


def seeded_run(model, folder, launch):
    """Check the samples of two equal servers. Returns an answer of both, and one of prefill."""
    folder.mkdir()
    transfer = {
        "kv_connector": "KvpollConnector",
        "kv_connector_module_path": "kvpoll.engines.vllm",
        "kv_role": "kv_both",
    }
    with (
        running(VLLM("prefill", model, folder, transfer, SEED_FLAGS, launch)) as prefill,
        running(VLLM("decode", model, folder, transfer, SEED_FLAGS, launch)) as decode,
        sidecar(prefill.url, decode.url, "go", sets_min_tokens=True) as url,
        counting(decode, {"ok": 7, "not_loaded": 6}, read=first_tokens),
    ):
        split = tokens(url, **NOISY)
        alone = tokens(prefill.url, **NOISY)
        tokens(decode.url, **NOISY)  # Both servers have now served equally many requests.
        samples = [answer(url, **NOISY, n=2)[0] for _ in range(6)]
    starts = [choice["token_ids"][0] for choices in samples for choice in choices.values()]
    assert len(set(starts)) > 9, starts
    return split, alone


def test_a_seed_repeats_a_run_on_other_ports_and_in_either_order_of_startup(small, tmp_path):
    is_late = release_of(releases.version()) >= (0, 36)
    second_launch = Launch(main=gpu_startup.serve) if is_late else Launch()
    split, alone = seeded_run(small, tmp_path / "first", Launch())
    assert seeded_run(small, tmp_path / "second", second_launch) == (split, alone)
    with running(VLLM("single", small, tmp_path, {}, SEED_FLAGS)) as without_kvpoll:
        tokens(without_kvpoll.url, **NOISY | {"max_tokens": 1})
        assert tokens(without_kvpoll.url, **NOISY) == alone


def test_with_a_fused_sampler_a_request_without_a_transfer_keeps_its_noise(small, tmp_path):
    launch = Launch(main=fused_sampler.serve)
    _, alone = seeded_run(small, tmp_path / "pair", launch)
    with running(VLLM("single", small, tmp_path, {}, SEED_FLAGS, launch)) as without_kvpoll:
        runs_at_start = without_kvpoll.log.read_text().count(fused_sampler.LOGGED)
        tokens(without_kvpoll.url, **NOISY | {"max_tokens": 1})
        assert tokens(without_kvpoll.url, **NOISY) == alone
        assert without_kvpoll.log.read_text().count(fused_sampler.LOGGED) > runs_at_start


def test_with_ignore_min_tokens_a_truncated_sample_is_handed_over(small, tmp_path):
    with deployed(small, tmp_path, [], [], ignore_min_tokens=True) as pair:
        router = start_router(pair, "vllm", tmp_path, {pair.prefill.url: None}, [pair.decode.url])
        assert_exact(pair, router.url, ["seed", "EOS"], temperature=1, min_p=0.1)
        assert_exact(pair, router.url, ["min_tokens"], "min_tokens")


@pytest.mark.parametrize("sides", ["both", "decode"])
def test_speculation(model, tmp_path, sides):
    flags = eagle(tmp_path / "draft")
    with deployed(model, tmp_path, flags if sides == "both" else [], flags) as pair:
        assert_exact(pair, pair.url, ["greedy", "whole blocks", "one token"], presence_penalty=1)
        with counting(pair.decode, {"ok": 1}, read=first_tokens):
            answer(pair.url, **QWEN3, max_tokens=1)
        [first] = tokens(pair.prefill.url, max_tokens=1)
        assert_exact(pair, pair.url, ["greedy"], stop_token_ids=[first])
        with counting(pair.decode, {"seed": 1}, read=first_tokens):
            answer(pair.url, **CASES["seed"][0])
        assert metric(pair.decode, "spec_decode_num_drafts")


def test_lora(small, tmp_path):
    adapter = write_adapter(tmp_path / "adapter", 1)
    flags = ["--dtype", "bfloat16", "--enable-lora", "--lora-modules", f"tuned={adapter}"]
    with deployed(small, tmp_path, flags, flags) as pair:
        assert_exact(pair, pair.url, ["greedy", "whole blocks", "EOS"], model="tuned")
        assert tokens(pair.url, model="tuned")[0] != tokens(pair.url)[0]


@pytest.mark.parametrize("kind", ["tensor", "pipeline"])
def test_a_parallel_prefill_that_computes_in_chunks(small, tmp_path, kind):
    flags = [f"--{kind}-parallel-size", "2", "--max-num-batched-tokens", "32"]
    with deployed(small, tmp_path, flags, []) as pair:
        assert_exact(pair, pair.url, FEW)
