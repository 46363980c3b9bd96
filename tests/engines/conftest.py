"""A tiny model for the servers of both engines, and what they import from here."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

collect_ignore_glob = ["test_*vllm*.py"] if find_spec("vllm") is None else []
collect_ignore_glob += (
    ["test_sglang.py", "test_*s_sglang.py", "test_guide_sglang.py", "test_newest_sglang.py"]
    if find_spec("sglang") is None
    else []
)
collect_ignore = (
    ["day", "combinations/test_first_row.py"] if find_spec("vllm") is None and find_spec("sglang") is None else []
)
collect_ignore += ["test_example_search.py"] if find_spec("transformers") is None else []
if find_spec("sglang") is not None:  # before transformers, which remembers a missing torchvision that SGLang 1.0 needs
    import kvpoll.staging.servers.cpu_stubs  # noqa: F401
# Servers import their injected faults from here, and kvpoll from where the tests do.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(Path(__file__).parent), os.environ.get("PYTHONPATH")]))


@pytest.fixture(scope="session")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from kvpoll.staging.servers.model import make

    folder = tmp_path_factory.mktemp("model")
    make(folder)
    return folder


@pytest.fixture
def other_decode(pair: Any) -> Iterator[Callable[..., None]]:
    """Replaces decode for a test by one with these arguments, and a name of its own: the usual one lives on."""
    usual, options = pair.decode, pair.options

    def start(*arguments: str) -> None:
        pair.options = {**options, "name": "D1"}
        pair.decode = pair.start("decode", *arguments)
        pair.decode.wait_ready()

    yield start
    if pair.decode is not usual:
        pair.decode.close()
    pair.decode, pair.options = usual, options
