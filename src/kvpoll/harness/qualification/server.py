"""The server that a qualification stands in for: its options, read by the code that its adapter
uses.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, NamedTuple

from kvpoll.engines import recipes
from kvpoll.runtime.system.addresses import WILDCARDS, advertised, is_loopback
from kvpoll.spec.source import BadInput


class Server(NamedTuple):
    """engine: "vllm" or "sglang". source: where its options came from; "" if they are assumed."""

    engine: str
    source: str
    options: dict[str, Any]
    warnings: list[str]


def read_server(
    vllm_config: str | None, ib_device: str | None, flags: Mapping[str, Any], address: str
) -> Server:
    """The server on this host, from vLLM's ``--kv-transfer-config`` or SGLang's variable. Raises
    BadInput.

    flags: options from the command line, which take precedence. address: this host's in
    ``--hosts``.
    """
    if vllm_config is not None:
        engine, source = "vllm", "--kv-transfer-config"
        config = recipes.json_object(vllm_config, source)
        given = config.get("kv_connector_extra_config") or {}
        if config.get("kv_connector") != "KvpollConnector" or not isinstance(given, dict):
            raise BadInput(
                f"{source}: give the server's whole value, "
                'in which kv_connector is "KvpollConnector"'
            )
    elif recipes.VARIABLE in os.environ:
        engine, source = "sglang", recipes.VARIABLE
        given = recipes.json_object(os.environ[source], source)
    else:
        is_vllm = find_spec("vllm") or any(name.startswith("VLLM_") for name in os.environ)
        engine, source = (
            "vllm" if is_vllm and not ib_device and not find_spec("sglang") else "sglang",
            "",
        )
        given = {"host": _assumed_host(address, "advertise" in flags)}
    if engine == "vllm" and ib_device:
        raise BadInput(
            "--disaggregation-ib-device is SGLang's flag; with --kv-transfer-config, "
            "set device_name in it"
        )
    own, added = given.get("options"), flags.get("options")
    given = {**given, **flags}
    # the server's other transport options still apply
    if isinstance(own, dict) and isinstance(added, dict):
        given["options"] = own | added
    return Server(
        engine,
        source,
        *(recipes.of_vllm(given) if engine == "vllm" else recipes.of_sglang(given, ib_device)),
    )


def _assumed_host(address: str, is_advertised: bool) -> str:
    """Every interface, as in the recipes, where that makes a difference: it advertises the default
    route's address.
    """
    wildcard = WILDCARDS[":" in address]
    # without a default route, such a server says so and does not start
    with contextlib.suppress(BadInput):
        if not is_loopback(address) and (is_advertised or advertised(wildcard) != address):
            return wildcard
    return address
