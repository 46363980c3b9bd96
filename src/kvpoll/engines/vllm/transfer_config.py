"""Finds kvpoll in vLLM's ``--kv-transfer-config``, which may nest connectors. It needs no vLLM."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pkgutil import resolve_name
from typing import Any, Final

from kvpoll.spec.source import BadInput

CONNECTOR: Final = "KvpollConnector"
EXTRA: Final = "kv_connector_extra_config"

Config = Mapping[str, Any]
"""The fields of a ``KVTransferConfig``."""


def own_members(config: Config) -> list[Config]:
    """Return the configurations of kvpoll's connector, or of its subclasses. Raises BadInput."""
    found = list(members(config))
    named = [member for member in found if member.get("kv_connector") == CONNECTOR]
    return named or list(filter(_is_subclass, found))


def options_of(member: Config) -> dict[str, Any]:
    """Return the ``kv_connector_extra_config`` of one connector. Raises BadInput."""
    extra = member.get(EXTRA) or {}
    if not isinstance(extra, dict):
        raise BadInput(f"{EXTRA} is {extra!r}; give a JSON object")
    return extra


def members(config: Config) -> Iterator[Config]:
    """Yield a configuration, and all inside it. MultiConnector has subclasses with other names."""
    yield config
    listed = options_of(config).get("connectors")
    for inner in listed if isinstance(listed, list) else ():
        if isinstance(inner, dict):
            yield from members(inner)


def _is_subclass(member: Config) -> bool:
    """Import a connector as vLLM does, since nothing else shows its base classes."""
    module = member.get("kv_connector_module_path")
    if module:
        with suppress(ImportError, AttributeError, ValueError):
            bases = resolve_name(f"{module}:{member.get('kv_connector')}").__mro__
            return any(base.__name__ == CONNECTOR for base in bases)
    return False
