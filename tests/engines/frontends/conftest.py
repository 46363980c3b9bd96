"""The model of these tests."""

import json

import pytest
from tools.combinations.cases import CHAT_TEMPLATE


@pytest.fixture(scope="session")
def chat_model(tmp_path_factory):
    """It has Qwen3's architecture, with which SGLang can run DP attention."""
    from kvpoll.harness.servers.model import make

    folder = tmp_path_factory.mktemp("chat-model")
    make(folder, kind="qwen3")
    # SGLang's Rust frontend reads a template only from this file.
    path = folder / "tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"chat_template": CHAT_TEMPLATE}))
    return folder
