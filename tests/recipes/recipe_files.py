"""Reads the disaggregated deployments of a recipe in the YAML format of srt-slurm."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from kvpoll.spec.source import BadInput

SIDES = ("prefill", "decode")
BYTES_MAX = 1 << 20

Table = dict[str, Any]


class Server(NamedTuple):
    """Describes one side of a deployment.

    model: every name that the recipe gives to the model, in one string.
    flags: the engine's flags, spelt with dashes and without the leading two.
    connector: the recipe's short form of vLLM's ``--kv-transfer-config``.
    """

    side: str
    model: str
    flags: Table
    environment: dict[str, str]
    connector: str | None

    def arguments(self) -> Iterator[list[str]]:
        """Yield each flag with its values, as on a command line."""
        for name, value in self.flags.items():
            if value is True:
                yield [f"--{name}"]
            elif isinstance(value, list):
                yield [f"--{name}", *map(str, value)]
            elif isinstance(value, dict):
                yield [f"--{name}", json.dumps(value)]
            elif value is not False and value is not None:
                yield [f"--{name}", str(value)]


def deployments(path: Path, engine: str) -> list[list[Server]]:
    """Return prefill and decode of each deployment of an engine in a file. Raises BadInput."""
    try:
        if path.stat().st_size > BYTES_MAX:
            raise BadInput("the file is larger than 1 MiB; move it out of the folder")
        content = path.read_bytes()
        # A repository has other YAML files too, some with tags that only their own tool reads.
        # Dropping the zero bytes finds the key in UTF-16 as well.
        if f"{engine}_config".encode() not in content.replace(b"\0", b""):
            return []
        found = []
        for recipe in _variants(_table(yaml.safe_load(content))):
            flags = _table(recipe, "backend", f"{engine}_config")
            if any(side in flags for side in SIDES):
                found.append([_server(recipe, _table(flags, side), side) for side in SIDES])
        return found
    except (OSError, yaml.YAMLError, RecursionError) as error:
        problem = " ".join(str(error).split())
        raise BadInput(f"the file cannot be read ({problem}); correct it") from None


def _table(value: Any, *keys: str) -> Table:
    """Return the mapping below these keys, which is empty if it is absent."""
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise BadInput(f"found a {type(value).__name__} where a recipe has a mapping; correct it")
    return _table(value.get(keys[0]), *keys[1:]) if keys else value


def _server(recipe: Table, given: Table, side: str) -> Server:
    flags = {str(name).replace("_", "-"): value for name, value in given.items()}
    variables = _table(recipe, "backend", f"{side}_environment") | _table(recipe, "environment")
    connector = flags.pop("connector", None) or recipe["backend"].get("connector", "nixl")
    names = [_table(recipe, "model").get("path"), flags.get("served-model-name")]
    return Server(
        side=side,
        model=" ".join(str(name) for name in names if name),
        flags=flags,
        environment={str(name): str(value) for name, value in variables.items()},
        connector=connector,
    )


def _variants(document: Table) -> list[Table]:
    """Return the recipes of a file, which may consist of a ``base`` and its overrides."""
    if "base" not in document:
        return [document]
    overrides = []
    for name in map(str, document):
        if name.startswith("override_"):
            overrides.append(_table(document, name))
        elif name.startswith("zip_override_"):
            overrides += _unzipped(_table(document, name))
    return [_merged(_table(document, "base"), override) for override in overrides or [{}]]


def _unzipped(value: Any) -> list[Any]:
    """Return one override for each position of the lists in it. A single value applies to all."""
    if not isinstance(value, dict):
        return value if isinstance(value, list) else [value]
    columns = {name: _unzipped(inner) for name, inner in value.items()}
    lengths = {1, *map(len, columns.values())}
    if len(lengths) > 2 or 0 in lengths:
        raise BadInput("the lists of a zip_override differ in length; make them equal")
    return [
        {name: column[row % len(column)] for name, column in columns.items()}
        for row in range(max(lengths))
    ]


def _merged(base: Any, override: Any) -> Any:
    """Apply an override, in which null removes a key."""
    if not (isinstance(base, dict) and isinstance(override, dict)):
        return override
    kept = {name: value for name, value in base.items() if name not in override}
    changed = {name: value for name, value in override.items() if value is not None}
    return kept | {name: _merged(base.get(name), value) for name, value in changed.items()}
