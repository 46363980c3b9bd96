"""Chooses the driver for what a user wants to test."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from kvpoll.fuzzing.backend.backend_driver import BackendCluster
from kvpoll.fuzzing.backend.built_in import BUILT_IN
from kvpoll.fuzzing.backend.declaration import Backend, BackendClasses
from kvpoll.fuzzing.given import Flags, given_of, paths_in
from kvpoll.fuzzing.playing.cluster import Cluster, cannot_run
from kvpoll.fuzzing.sglang.driver import sglang_over
from kvpoll.fuzzing.vllm.catalogue import DECLARED
from kvpoll.fuzzing.vllm.declaration import Connector
from kvpoll.fuzzing.vllm.driver import vllm_over
from kvpoll.spec.source import BadInput, nearest

LACKING: Final = {
    "ascend": "a stand-in for memfabric_hybrid, and the KV pools of an NPU",
    "fake": "KV to check: it reports Success without a transfer",
}
"""SGLang's backends that the fuzzer cannot run, with what it lacks."""


def driver_of(backend: Any, schedulers: bool | None = None) -> type[Cluster]:
    """The driver for what ``fuzz`` was given. Raises BadInput.

    schedulers: whether an SGLang backend runs under SGLang's schedulers. By default the built-in
    ones and their subclasses do, and those that declare ``libraries``. Others may use a transfer
    library that has no stand-in.
    """
    if isinstance(backend, type) and issubclass(backend, Cluster):
        return backend
    if is_connector(backend):
        if schedulers is False:
            raise BadInput(
                "a vLLM connector always runs under vLLM's scheduler; leave out --no-schedulers"
            )
        return vllm_connector(backend)
    suite = _suite(backend)
    if schedulers is None:
        is_built_in = isinstance(suite, tuple(BUILT_IN.values()))
        schedulers = is_built_in or bool(suite.libraries)
    if schedulers:
        return sglang_over(suite)
    return type("Driver", (BackendCluster,), {"suite": suite})


def schedulers_over(backend: Any) -> type[Cluster]:
    """The driver that runs a backend under SGLang's schedulers. Raises BadInput."""
    return driver_of(backend, schedulers=True)


def without_schedulers(backend: Any) -> type[Cluster]:
    """The driver that calls an SGLang backend itself, in real processes over its real library.

    Raises BadInput.
    """
    return driver_of(backend, schedulers=False)


def vllm_connector(
    config: str | Mapping[str, Any] | type[Connector],
    decode: str | Mapping[str, Any] | None = None,
    declared: Sequence[type[Connector]] = (),
) -> type[Cluster]:
    """The driver for a vLLM connector. Raises BadInput.

    * config: its name, ``--kv-transfer-config`` as JSON text or a dictionary, or a subclass of
      ``Connector``.
    * decode: decode's configuration, if it differs.
    * declared: the declarations of a MultiConnector's members.
    """
    declarations = [config, *declared] if isinstance(config, type) else declared
    for declaration in declarations:
        if not (_is_subclass(declaration, Connector) and "kv_connector" in declaration.config):
            raise BadInput(
                f"{declaration!r} declares no connector; derive it from Connector, "
                "and name kv_connector in its config"
            )
    prefill = _config(config.config if isinstance(config, type) else config)
    decode_config = None if decode is None else _config(decode)
    return vllm_over(prefill, decode_config, declarations)


def configured(
    backend: Any,
    flags: Flags = (),
    *,
    prefill_flags: Flags = (),
    decode_flags: Flags = (),
    fields: str | Mapping[str, Any] = "",
) -> type[Cluster]:
    """The driver that runs a backend with your configuration, which is saved in each finding.

    Raises BadInput.

    * flags: for both engines, as one command line or a list of words.
    * prefill_flags, decode_flags: for one side.
    * fields: added to each request, as in the engine's HTTP API; JSON text or a dictionary.
    """
    driver = driver_of(backend)
    given = given_of(flags, prefill_flags, decode_flags, fields)
    given_paths = paths_in(given.words("prefill"), given.words("decode"))
    return type("Driver", (driver,), {"given": given, "paths": (*driver.paths, *given_paths)})


def is_connector(backend: Any) -> bool:
    """Whether this names a vLLM connector, and not an SGLang backend."""
    if isinstance(backend, str):
        is_json = backend.lstrip().startswith("{")
        is_class_name = backend.isidentifier() and "Connector" in backend
        return is_json or is_class_name
    return isinstance(backend, Mapping) or _is_subclass(backend, Connector)


def _is_subclass(value: object, base: type) -> bool:
    """Like ``issubclass``, but False for a value that is no class."""
    return isinstance(value, type) and issubclass(value, base)


def _config(given: Any) -> dict[str, Any]:
    example = """as in '{"kv_connector": "NixlConnector"}'"""
    if isinstance(given, str):
        try:
            given = {"kv_connector": given} if given.isidentifier() else json.loads(given)
        except (ValueError, RecursionError) as error:
            raise BadInput(
                f"the connector's configuration is not JSON ({error}); quote it {example}"
            ) from None
    if not isinstance(given, Mapping) or not isinstance(given.get("kv_connector"), str):
        raise BadInput(f"the connector's configuration names no kv_connector; give one, {example}")
    return dict(given)


def _suite(backend: Any) -> Backend:
    if isinstance(backend, str):
        if backend in LACKING:
            raise cannot_run(backend, LACKING[backend])
        if backend not in BUILT_IN:
            raise BadInput(f"unknown backend {backend!r}{nearest(backend, [*BUILT_IN, *DECLARED])}")
        backend = BUILT_IN[backend]
    if isinstance(backend, BackendClasses):
        classes = backend
        backend = type("Given", (Backend,), {"classes": lambda self: classes})
    suite = backend() if _is_subclass(backend, Backend) else backend
    if not isinstance(suite, Backend):
        raise BadInput(
            f"{backend!r} is no backend; give BackendClasses or a subclass of BackendConformance "
            "for SGLang, or a subclass of Connector or a --kv-transfer-config with kv_connector "
            "and kv_connector_module_path for vLLM"
        )
    return suite
