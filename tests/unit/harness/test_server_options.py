"""``kvpoll doctor --hosts`` finds kvpoll's options wherever a vLLM server does."""

from __future__ import annotations

import json
from typing import Any

import pytest
from support.transfer_flags import FORMS

from kvpoll.commands.verbs import read
from kvpoll.harness.qualification.server import read_server
from kvpoll.harness.qualification.server_flags import ServerFlags, read_flags
from kvpoll.spec.source import BadInput

FLAG = "--kv-transfer-config"
EXTRA = "kv_connector_extra_config"
KVPOLL = {"kv_connector": "KvpollConnector", EXTRA: {"transport": "tcp", "name": "inner"}}
OTHER = {"kv_connector": "OffloadingConnector", EXTRA: {"name": "other"}}


class KvpollConnector:
    """Stands in for the connector, which needs vLLM."""


class Derived(KvpollConnector):
    """An operator's subclass."""


def from_module(name: str, module: str = __name__) -> dict[str, Any]:
    return KVPOLL | {"kv_connector": name, "kv_connector_module_path": module}


def multi(*members: object, name: str = "MultiConnector") -> dict[str, Any]:
    return {"kv_connector": name, EXTRA: {"connectors": members}}


def typed(*words: str) -> ServerFlags:
    given = read(["doctor", "--hosts", "localhost", "localhost", *words])
    assert not given.names
    return read_flags(given.kv_transfer_config or (), given.disaggregation_ib_device, given.config)


def options(config: object) -> dict[str, Any]:
    return read_server(typed(FLAG, json.dumps(config)), {}, "127.0.0.1").options


@pytest.mark.parametrize(
    "config",
    [
        multi(KVPOLL, OTHER),
        multi(OTHER, KVPOLL),
        multi(OTHER, multi(OTHER, KVPOLL)),
        multi(OTHER, KVPOLL, name="PdConnector"),
        from_module("Derived"),
        multi(from_module("Any", "typing"), from_module("Derived")),
    ],
)
def test_the_options_are_those_of_the_connector_alone(config: object) -> None:
    assert options(config) == options(KVPOLL) and options(config)["name"] == "inner"


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (multi(OTHER, "KvpollConnector"), "whole value"),
        (from_module("Any", "typing"), "whole value"),
        (from_module("Derived", "not_installed"), "can be imported here"),
        (multi(KVPOLL | {EXTRA: "tcp"}), "give a JSON object"),
        (multi(KVPOLL | {EXTRA: {"transprot": "tcp"}}), "transprot"),
    ],
)
def test_a_configuration_without_valid_options_is_refused(config: object, message: str) -> None:
    with pytest.raises(BadInput, match=message):
        options(config)


@pytest.mark.parametrize(("words", "config"), FORMS)
def test_each_form_of_the_flag_is_read_as_vllm_does(words, config):
    assert typed(*words) == ServerFlags(config)


def test_the_command_line_overrides_the_file_of_flags(tmp_path):
    pytest.importorskip("yaml")
    file = tmp_path / "server.yaml"
    file.write_text("port: 8000\nkv_transfer_config:\n  kv_connector: KvpollConnector\n")
    assert typed("--config", str(file)) == ServerFlags({"kv_connector": "KvpollConnector"})
    assert typed(FLAG, "{}", "--config", str(file)) == ServerFlags({})
    file.write_text("kv-transfer-config.kv_port: 1\nkv-transfer-config.kv_role: kv_both\n")
    assert typed("--config", str(file), f"{FLAG}.kv_port=2") == ServerFlags(
        {"kv_port": 2, "kv_role": "kv_both"}
    )
    file.write_text("disaggregation-ib-device: {0: mlx5_0}\n")
    assert typed("--config", str(file)) == ServerFlags(ib_device='{"0": "mlx5_0"}')
    assert typed("--config", str(file), "--disaggregation-ib-device", "a").ib_device == "a"


@pytest.mark.parametrize(
    ("text", "message"),
    [(None, "cannot be read"), ("", "has no flags"), ("- a", "has no flags"), ("a: [", "no YAML")],
)
def test_a_bad_file_of_flags_is_refused(tmp_path, text, message):
    pytest.importorskip("yaml")
    file = tmp_path / "server.yaml"
    if text is not None:
        file.write_text(text)
    with pytest.raises(BadInput, match=message):
        typed("--config", str(file))
