"""Ordinary requests through the engine's router, with Rust frontends on one or both servers."""

import re
from importlib.util import find_spec

import pytest
from engines.support.asking import is_free
from engines.support.routers import BEHIND_SGLANG_ROUTER, start_router
from tools.combinations.cases import CASES, Client
from tools.combinations.results import RIGHT
from tools.combinations.run import outcome

from kvpoll.harness.servers.server import USUAL, running

ENGINE = "vllm" if find_spec("vllm") else "sglang"
if ENGINE == "vllm":
    from kvpoll.harness.servers.vllm import BEHIND_RUST, VLLM, VLLMPair
else:
    from kvpoll.harness.servers.sglang import BEHIND_RUST, SGLang, SGLangPair

LIMIT_S = 60
SOON_S = 10
"""Far below every timeout."""

SGLANG_FLAGS = ["--served-model-name", "tiny", "--grammar-backend", "xgrammar"]
SIDES = ("prefill", "decode")
WARNING = re.compile(r"kvpoll lacks safeguards behind the Rust frontend: .*")

LEFT_OUT = {
    "vllm": {
        "Structured output": "Triton's interpreter cannot run its kernel",
        "Echo with logprobs": "no connector serves it, also behind Python",
    },
    "sglang": {
        "Prompt of token IDs": "the router rejects it",
        "Responses": "the router rejects it",
        "Streamed responses": "the router rejects it",
        "Echo with logprobs": "the router drops the prompt's logprobs",
        "Chat with n=3": "the Rust frontend rejects the router's list of rooms",
        "Streamed completion with n=2": "the Rust frontend ignores top_k; see test_sglang.py",
        "List of prompts with n=2": "likewise",
    },
}[ENGINE]
"""The cases that cannot be compared here, whatever the connector, and why."""


def single_server(model, folder, launch):
    if ENGINE == "vllm":
        return VLLM("single", model, folder, {}, [], launch)
    return SGLang("single", model, folder, SGLANG_FLAGS, {}, launch=launch, has_tokenizer=True)


def start_pair(model, folder, rust):
    if ENGINE == "vllm":
        return VLLMPair(model, folder, policy="fail", rust=rust)
    return SGLangPair(
        model,
        folder,
        variables=BEHIND_SGLANG_ROUTER,
        arguments=dict.fromkeys(SIDES, SGLANG_FLAGS),
        has_single=False,
        rust=rust,
    )


@pytest.fixture(scope="module", params=[SIDES, ("prefill",), ("decode",)], ids="+".join)
def pair(request, chat_model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("pair")
    started = start_pair(chat_model, folder, request.param)
    # Decode's frontend words the answer.
    launch = BEHIND_RUST if "decode" in started.rust else USUAL
    with running(started), running(single_server(chat_model, folder, launch)) as single:
        port = started.meeting()["bootstrap_port"] if ENGINE == "sglang" else None
        flags = ["--disable-retries", "--disable-circuit-breaker"]
        prefills = {started.prefill.url: port}
        started.router = start_router(
            started, ENGINE, folder, prefills, [started.decode.url], *flags
        )
        started.reference = single
        yield started


@pytest.mark.parametrize("case", [case for case in CASES if case not in LEFT_OUT])
def test_the_answer_is_a_single_servers_and_no_memory_stays_held(pair, case):
    ask = CASES[case]
    wanted = ask(Client(pair.reference.url, case, LIMIT_S))
    assert outcome(lambda: ask(Client(pair.router.url, case, LIMIT_S)), wanted) == RIGHT
    assert is_free(pair.prefill, SOON_S)
    assert is_free(pair.decode, SOON_S)


@pytest.mark.parametrize("side", SIDES)
def test_only_a_server_behind_rust_warns_and_does_so_once(pair, side):
    warnings = WARNING.findall(getattr(pair, side).log.read_text())
    assert len(warnings) == (1 if side in pair.rust else 0)
