"""Chooses the driver for what a user wants to test."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from kvpoll.spec.source import BadInput, nearest
from kvpoll.testing.backend import BackendClasses, BackendConformance
from kvpoll.testing.fuzzing.backend.backend_driver import BackendCluster
from kvpoll.testing.fuzzing.playing.cluster import Cluster
from kvpoll.testing.fuzzing.sglang.driver import sglang_over
from kvpoll.testing.fuzzing.vllm.driver import vllm_over
from kvpoll.testing.sglang_backends import BUILT_IN

CONNECTORS: Final = ("NixlConnector", "NixlPushConnector", "MooncakeConnector", "KvpollConnector")
"""For suggestions. Any name that vLLM knows is accepted."""


def driver_of(backend: Any, schedulers: bool | None = None) -> type[Cluster]:
    """The driver for what ``fuzz`` was given. Raises BadInput.

    schedulers: whether an SGLang backend runs under SGLang's schedulers. By default the built-in ones and their
    subclasses do. Others may use a transfer library that has no stand-in.
    """
    if isinstance(backend, type) and issubclass(backend, Cluster):
        return backend
    if is_connector(backend):
        if schedulers is False:
            raise BadInput("a vLLM connector always runs under vLLM's scheduler; leave out --no-schedulers")
        return vllm_connector(backend)
    suite = _suite(backend)
    if isinstance(suite, tuple(BUILT_IN.values())) if schedulers is None else schedulers:
        return sglang_over(suite)
    return type("Driver", (BackendCluster,), {"suite": suite})


def schedulers_over(backend: Any) -> type[Cluster]:
    """The driver that runs a backend under SGLang's schedulers. Raises BadInput."""
    return driver_of(backend, schedulers=True)


def without_schedulers(backend: Any) -> type[Cluster]:
    """The driver that calls an SGLang backend itself, in real processes over its real library. Raises BadInput."""
    return driver_of(backend, schedulers=False)


def vllm_connector(config: str | Mapping[str, Any], decode: str | Mapping[str, Any] | None = None) -> type[Cluster]:
    """The driver for a vLLM connector. Raises BadInput.

    config: its name, or ``--kv-transfer-config`` as JSON text or a dictionary. decode: decode's, if it differs.
    """
    configs = _config(config), None if decode is None else _config(decode)
    return vllm_over(*configs)


def is_connector(backend: Any) -> bool:
    """Whether this names a vLLM connector, and not an SGLang backend."""
    if isinstance(backend, str):
        return backend.lstrip().startswith("{") or (backend.isidentifier() and "Connector" in backend)
    return isinstance(backend, Mapping)


def _config(given: Any) -> dict[str, Any]:
    example = """as in '{"kv_connector": "NixlConnector"}'"""
    if isinstance(given, str):
        try:
            given = {"kv_connector": given} if given.isidentifier() else json.loads(given)
        except (ValueError, RecursionError) as error:
            raise BadInput(f"the connector's configuration is not JSON ({error}); quote it {example}") from None
    if not isinstance(given, Mapping) or not isinstance(given.get("kv_connector"), str):
        raise BadInput(f"the connector's configuration names no kv_connector; give one, {example}")
    return dict(given)


def _suite(backend: Any) -> BackendConformance:
    if isinstance(backend, str):
        if backend not in BUILT_IN:
            raise BadInput(f"unknown backend {backend!r}{nearest(backend, [*BUILT_IN, *CONNECTORS])}")
        backend = BUILT_IN[backend]
    if isinstance(classes := backend, BackendClasses):
        backend = type("Given", (BackendConformance,), {"classes": lambda self: classes})
    suite = backend() if isinstance(backend, type) and issubclass(backend, BackendConformance) else backend
    if not isinstance(suite, BackendConformance):
        raise BadInput(
            f"{backend!r} is no backend; give BackendClasses or a subclass of BackendConformance for SGLang, or a "
            "--kv-transfer-config with kv_connector and kv_connector_module_path for vLLM"
        )
    return suite
