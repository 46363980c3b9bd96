"""Reads the options of the server that a test process stands in for, as its adapter would."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any, NamedTuple

from kvpoll.engines import recipes
from kvpoll.engines.vllm import transfer_config
from kvpoll.harness.qualification.server_flags import ServerFlags
from kvpoll.runtime.system.addresses import WILDCARDS, advertised, is_loopback
from kvpoll.spec.source import BadInput


class Server(NamedTuple):
    """The configuration of a serving engine.

    * engine: "vllm" or "sglang".
    * source: where its options came from, or "" if they are assumed.
    """

    engine: str
    source: str
    options: dict[str, Any]
    warnings: list[str]


def read_server(own_flags: ServerFlags, flags: Mapping[str, Any], address: str) -> Server:
    """The server on this host, from vLLM's ``--kv-transfer-config`` or SGLang's variable.

    Raises BadInput.

    * own_flags: those that the server gets too.
    * flags: options from the command line, which take precedence.
    * address: this host's in ``--hosts``.
    """
    vllm_config, ib_device = own_flags
    if vllm_config is not None:
        engine = "vllm"
        source = "--kv-transfer-config"
        given = _vllm_options(vllm_config)
    elif recipes.VARIABLE in os.environ:
        engine = "sglang"
        source = recipes.VARIABLE
        given = recipes.json_object(os.environ[source], source)
    else:
        has_vllm = find_spec("vllm") or any(name.startswith("VLLM_") for name in os.environ)
        is_vllm = has_vllm and not ib_device and not find_spec("sglang")
        engine = "vllm" if is_vllm else "sglang"
        source = ""
        given = {"host": _assumed_host(address, "advertise" in flags)}
    if engine == "vllm" and ib_device:
        raise BadInput(
            "--disaggregation-ib-device is SGLang's flag; with --kv-transfer-config, "
            "set device_name in it"
        )
    own = given.get("options")
    added = flags.get("options")
    given = {**given, **flags}
    # The server's other transport options still apply.
    if isinstance(own, dict) and isinstance(added, dict):
        given["options"] = own | added
    if engine == "vllm":
        return Server(engine, source, *recipes.of_vllm(given))
    return Server(engine, source, *recipes.of_sglang(given, ib_device))


def _vllm_options(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of kvpoll's connector, wherever the configuration has it."""
    members = transfer_config.own_members(config)
    if not members:
        raise BadInput(
            "--kv-transfer-config: give the server's whole value, in which kv_connector is "
            '"KvpollConnector" or a subclass that can be imported here, alone or among the '
            '"connectors" of a MultiConnector'
        )
    # vLLM loads through the first member that offers tokens.
    return transfer_config.options_of(members[0])


def _assumed_host(address: str, is_advertised: bool) -> str:
    """Return the host on which a server without options is assumed to listen.

    The recipes listen on every interface, and so advertise the default route's address. That is
    assumed wherever it makes a difference.
    """
    wildcard = WILDCARDS[":" in address]
    # Without a default route, such a server reports that and does not start.
    with contextlib.suppress(BadInput):
        if not is_loopback(address) and (is_advertised or advertised(wildcard) != address):
            return wildcard
    return address
