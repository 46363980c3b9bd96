"""``kvpoll doctor --hosts`` finds kvpoll's options wherever a vLLM server does."""

from __future__ import annotations

import json
from typing import Any

import pytest

from kvpoll.harness.qualification.server import read_server
from kvpoll.spec.source import BadInput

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


def options(config: object) -> dict[str, Any]:
    return read_server(json.dumps(config), None, {}, "127.0.0.1").options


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
