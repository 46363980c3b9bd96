"""Real servers whose decode publishes pages a step after their allocation: 1.0's way on CUDA."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec

import pytest

if find_spec("sglang") is None or version("sglang") < "1":
    pytest.skip("needs SGLang 1.0: make test-pair ENGINE=sglang", allow_module_level=True)

from engines.sglang.support.legs import has_traced
from engines.support.asking import alone, answered, is_free
from support.waiting import until

from kvpoll.harness.servers.server import prompt, running
from kvpoll.harness.servers.sglang import SGLangPair

pytestmark = pytest.mark.ci

COUNT = 6


@pytest.fixture(scope="module")
def pair(model, tmp_path_factory):
    folder = tmp_path_factory.mktemp("pair")
    (folder / "deferred").touch()
    mistake = "engines.sglang.injected.deferred_publish"
    with running(SGLangPair(model, folder, mistake=mistake)) as started:
        yield started


def deferred(pair):
    return (pair.folder / "deferred").read_text().split()


def test_concurrent_requests_get_the_right_tokens(pair):
    prompts = {f"r{length}": prompt(length, "deferred") for length in (1, 16, 17, 100, 301)}
    with ThreadPoolExecutor(len(prompts)) as pool:
        answers = list(pool.map(lambda rid: answered(pair, prompts[rid], COUNT, rid=rid), prompts))
    assert answers == [alone(pair, each, COUNT) for each in prompts.values()]
    assert set(prompts) <= set(deferred(pair))


@pytest.mark.parametrize("side", ["decode", "prefill"])
def test_an_abort_between_allocation_and_publish_frees_both_sides(pair, side):
    room = pair.meeting()["bootstrap_room"]
    hold = pair.folder / "defer"
    hold.touch()
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(answered, pair, prompt(100, side), COUNT, room=room, rid=side)
        until(lambda: side in deferred(pair))
        until(lambda: has_traced(pair.folder, "prefill", room))
        asyncio.run(pair.abort(side, side))
        assert "abort" in answer.result(60).lower()
    hold.unlink()
    assert is_free(pair.decode)
    assert is_free(pair.prefill)
    assert answered(pair, prompt(50, side), COUNT) == alone(pair, prompt(50, side), COUNT)
