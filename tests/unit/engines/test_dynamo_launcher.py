"""The launcher of Dynamo's SGLang worker: which host Dynamo publishes for prefill. These tests need
no engine.
"""

from __future__ import annotations

import os
from typing import Any

import pytest

from kvpoll.engines.sglang import dynamo
from kvpoll.spec.source import BadInput


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        os, "environ", {name: value for name, value in os.environ.items() if "HOST_IP" not in name}
    )


@pytest.mark.parametrize(
    ("given", "variable", "published"),
    [
        ({}, None, "127.0.0.1"),
        ({"host": "192.0.2.1"}, None, "192.0.2.1"),
        ({"host": "0.0.0.0"}, None, None),
        ({"host": "0.0.0.0", "advertise": "192.0.2.1"}, None, "192.0.2.1"),
        ({"host": "0.0.0.0"}, "192.0.2.2", "192.0.2.2"),
        ({"host": "localhost"}, "127.0.0.1", "127.0.0.1"),
    ],
)
def test_dynamo_publishes_a_host_on_which_kvpoll_listens(
    given: dict[str, Any], variable: str | None, published: str | None
) -> None:
    os.environ.update({"SGLANG_HOST_IP": variable} if variable else {})
    dynamo.publish_host(given, None)
    assert os.environ.get("SGLANG_HOST_IP") == published


@pytest.mark.parametrize("source", ["SGLANG_HOST_IP", "HOST_IP", "--dist-init-addr"])
def test_another_host_is_refused_with_the_remedy(source: str) -> None:
    os.environ.update({source: "192.0.2.1"} if "HOST_IP" in source else {})
    says = rf"to 192\.0\.2\.1 \({source}\), but kvpoll listens on 127\.0\.0\.1; .* secret_file, token_file"
    with pytest.raises(BadInput, match=says):
        dynamo.publish_host({}, None if "HOST_IP" in source else "192.0.2.1:5000")


def test_without_dynamo_the_launcher_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dynamo, "find_spec", lambda name: None)
    with pytest.raises(SystemExit, match=r"pip install 'ai-dynamo\[sglang\]'"):
        dynamo.main()
