"""A tiny model, the pair of servers that tests share, and what servers import from here."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from support.processes import WITH_SUPPORT

HAS_VLLM = find_spec("vllm") is not None
HAS_SGLANG = find_spec("sglang") is not None

collect_ignore = []
if not HAS_VLLM:
    collect_ignore += ["vllm", "watch/test_on_vllm.py", "pair_check/test_on_vllm.py"]
    collect_ignore += ["frontends/test_vllm.py", "frontends/test_vllm_sidecar.py"]
if not HAS_SGLANG:
    collect_ignore += ["sglang/test_serving.py", "sglang/deployments"]
    collect_ignore += ["frontends/test_sglang.py", "watch/test_on_sglang.py"]
    collect_ignore += ["pair_check/test_on_sglang.py"]
if not HAS_VLLM and not HAS_SGLANG:
    collect_ignore += ["both/test_day.py", "both/test_first_combination.py", "frontends", "watch"]
if find_spec("transformers") is None:
    collect_ignore += ["transformers"]

if HAS_SGLANG:
    # This must precede transformers, which remembers a missing torchvision that SGLang 1.0 needs.
    import kvpoll.harness.servers.cpu_stubs
if HAS_VLLM:
    # Some tests run vLLM's scheduler in this process.
    import kvpoll.harness.servers.plain_cpu  # noqa: F401

# Servers import their injected faults from the tests' packages.
os.environ.update(WITH_SUPPORT)


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from kvpoll.harness.servers.model import make

    folder = tmp_path_factory.mktemp("model")
    make(folder)
    return folder


@pytest.fixture(scope="session")
def pair(model: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """The pair of the installed engine that all files share. It has served one request.

    A test must leave it as it found it. One that kills a server, or needs other flags, starts a
    pair of its own.
    """
    from engines.support.asking import answered

    from kvpoll.harness.servers.server import prompt, running

    folder = tmp_path_factory.mktemp("shared")
    if HAS_VLLM:
        from kvpoll.harness.servers.vllm import VLLMPair

        started = VLLMPair(model, folder)
    else:
        from engines.sglang.support.legs import ADMIN_KEY

        from kvpoll.harness.servers.sglang import SGLangPair

        flags = [*ADMIN_KEY, "--abort-on-priority-when-disabled"]
        started = SGLangPair(model, folder, arguments={"prefill": flags, "decode": flags})
    with running(started):
        tokens = answered(started, prompt(40, "warm-up"), 2)
        assert isinstance(tokens, list), tokens
        yield started


@pytest.fixture
def other_decode(pair: Any) -> Iterator[Callable[..., None]]:
    """Replaces decode for a test by one with these arguments, and a name of its own: the usual one
    lives on.
    """
    usual, options = pair.decode, pair.options

    def start(*arguments: str) -> None:
        pair.options = {**options, "name": "D1"}
        pair.decode = pair.start("decode", *arguments)
        pair.decode.wait_ready()

    yield start
    if pair.decode is not usual:
        pair.decode.close()
    pair.decode, pair.options = usual, options
