"""Reads a server's flags in the forms that vLLM's and SGLang's parsers accept. It needs neither."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from decimal import Decimal
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvpoll.engines import recipes
from kvpoll.spec import file_limits
from kvpoll.spec.source import BadInput

TRANSFER_FLAG: Final = re.compile(r"--kv[-_]transfer[-_]config(\.[^=]*)?")
"""vLLM's flag for the whole configuration, or with dots for one key in it."""

_SIZE: Final = re.compile(r"\b(\d+(?:\.\d+)?)([kmgtKMGT])\b")
_STRING_OR_SIZE: Final = re.compile(rf'"(?:[^"\\]|\\.)*"|{_SIZE.pattern}')

Flag = tuple[str, str]
"""A flag as it was typed, and its value."""


class ServerFlags(NamedTuple):
    """What a server's command line says about its transfers.

    * transfer_config: vLLM's ``--kv-transfer-config``.
    * ib_device: SGLang's ``--disaggregation-ib-device``.
    """

    transfer_config: dict[str, Any] | None = None
    ib_device: str | None = None


def read_flags(transfer: Iterable[Flag], ib_device: str | None, file: Path | None) -> ServerFlags:
    """Combine the command line with the ``--config`` file, which it overrides. Raises BadInput.

    transfer: the flags that match ``TRANSFER_FLAG``, in their order.
    """
    stored = _flags_in(file) if file else []
    config = _transfer_config(
        [*(flag for flag in stored if TRANSFER_FLAG.fullmatch(flag[0])), *transfer]
    )
    devices = [
        value for name, value in stored if name.replace("_", "-") == "--disaggregation-ib-device"
    ]
    return ServerFlags(config, ib_device or next(reversed(devices), None))


def _transfer_config(flags: list[Flag]) -> dict[str, Any] | None:
    """As in vLLM, dotted flags replace a whole value, wherever they stand."""
    dotted = [(name, text) for name, text in flags if "." in name]
    if not dotted:
        if not flags:
            return None
        return recipes.json_object(_with_plain_numbers(flags[-1][1]), "--kv-transfer-config")
    config: dict[str, Any] = {}
    for name, text in dotted:
        value: Any = text.split(",") if name.endswith("+") else _value_of(text)
        for key in reversed(name.removesuffix("+").split(".")[1:]):
            value = {key: value}
        _merge(config, value)
    return config


def _value_of(text: str) -> Any:
    try:
        return json.loads(_with_plain_numbers(text) if _SIZE.fullmatch(text) else text)
    except (ValueError, RecursionError):
        return text


def _merge(config: dict[str, Any], more: dict[str, Any]) -> None:
    for key, value in more.items():
        match config.get(key), value:
            case dict(earlier), dict():
                _merge(earlier, value)
            case list(earlier), list():
                earlier.extend(value)
            case _:
                config[key] = value


def _with_plain_numbers(text: str) -> str:
    """Expand the sizes outside the strings of a JSON text: 8k is 8,000, and 8K is 8,192."""

    def expand(found: re.Match[str]) -> str:
        number, unit = found.groups()
        if unit is None:
            return found[0]
        base = 1024 if unit.isupper() else 1000
        return str(int(Decimal(number) * base ** ("kmgt".index(unit.lower()) + 1)))

    return _STRING_OR_SIZE.sub(expand, text)


def _flags_in(file: Path) -> list[Flag]:
    """Return the flags that the keys of a YAML file stand for."""
    try:
        yaml = import_module("yaml")  # Both engines depend on it, and kvpoll does not.
    except ImportError:
        raise BadInput(
            "--config needs PyYAML; run this where the server runs, or pip install pyyaml"
        ) from None
    try:
        settings = yaml.safe_load(file_limits.SETTINGS.text(file))
        if not isinstance(settings, dict):
            raise BadInput(f"{file}: has no flags; give the file of the server's --config")
        return [
            (f"--{key}", value if isinstance(value, str) else json.dumps(value))
            for key, value in settings.items()
            if re.match("kv.transfer.config|disaggregation.ib.device", str(key))
        ]
    except OSError as error:
        raise BadInput(f"{file}: cannot be read: {error.strerror}; check the path") from None
    except BadInput:
        raise
    except (yaml.YAMLError, ValueError, TypeError, RecursionError) as error:
        raise BadInput(
            f"{file}: is no YAML of flags: {error}; give the file of the server's --config"
        ) from None
