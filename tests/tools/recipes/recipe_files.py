"""Reads the disaggregated deployments of a recipe in the YAML format of srt-slurm.

Schema 2 describes each server under ``roles``. Schema 1, which has no number, spreads the same
settings over ``backend``.
"""

import json
import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from kvpoll.spec.source import BadInput

SIDES = ("prefill", "decode")
SCHEMAS = ("1", "2")
DEFAULT_ENGINE = "sglang"
BYTES_MAX = 1 << 20

RECIPE_KEY = re.compile(rb"""\b(prefill|decode|extends)["']?\s*:""")
"""A disaggregated recipe has one of these keys."""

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
        # A repository has other YAML files too, some with tags that only their own tool reads.
        # Dropping the zero bytes finds the key in UTF-16 as well.
        if not RECIPE_KEY.search(_content(path).replace(b"\0", b"")):
            return []
        recipes = [_in_schema_2(recipe) for recipe in _variants(_document(path))]
    except (OSError, yaml.YAMLError, RecursionError) as error:
        problem = " ".join(str(error).split())
        raise BadInput(f"the file cannot be read ({problem}); correct it") from None
    return [
        [_server(recipe, side) for side in SIDES] for recipe in recipes if _runs_on(recipe, engine)
    ]


def _content(path: Path) -> bytes:
    if path.stat().st_size > BYTES_MAX:
        raise BadInput("the file is larger than 1 MiB; move it out of the folder")
    return path.read_bytes()


def _document(path: Path, extending: tuple[Path, ...] = ()) -> Table:
    """Read a file. The files that it ``extends`` become its base."""
    if path.resolve() in extending:
        raise BadInput(f"{path.name} extends itself; correct it")
    document = yaml.safe_load(_content(path))
    if not isinstance(document, dict):
        return {"base": {}}
    if str(document.get("schema", 1)) not in SCHEMAS:
        raise BadInput(f"schema {document['schema']} is unknown; use {' or '.join(SCHEMAS)}")
    names = document.pop("extends", None) or []
    inherited: Table = {}
    for name in names if isinstance(names, list) else [names]:
        parent = _document(path.parent / str(name), (*extending, path.resolve()))
        inherited = _merged(inherited, parent["base"])
    return document | {"base": _merged(inherited, document.get("base", document))}


def _in_schema_2(recipe: Table) -> Table:
    """Give a recipe of either schema its ``roles``, each with all settings of its engine."""
    backend = _table(recipe, "backend")
    implied = "vllm" if "vllm_config" in backend else DEFAULT_ENGINE
    shared = {"type": implied} | backend | _engine(recipe)
    roles = _table(recipe, "roles")
    flags = _table(backend, f"{shared['type']}_config")
    if any(side in flags for side in SIDES):
        roles = {
            side: {"args": flags.get(side), "env": backend.get(f"{side}_environment")}
            for side in SIDES
        }
    if not any(side in roles for side in SIDES):
        return {}
    complete = {}
    for side in SIDES:
        role = _table(roles, side)
        complete[side] = role | {"engine": shared | _engine(role)}
    return recipe | {"roles": complete}


def _engine(owner: Table) -> Table:
    """Return the key ``engine`` of a recipe or a role, whose short form is only the type."""
    given = owner.get("engine")
    return {"type": given} if isinstance(given, str) else _table(given)


def _runs_on(recipe: Table, engine: str) -> bool:
    prefill, decode = (_table(recipe, "roles", side, "engine").get("type") for side in SIDES)
    if prefill != engine and engine in unicodedata.normalize("NFKC", str(prefill)).lower():
        raise BadInput(f"the engine {prefill!r} is unknown; did you mean {engine!r}?")
    if prefill != decode and engine in (prefill, decode):
        raise BadInput(f"prefill runs {prefill} and decode {decode}; kvpoll needs one engine")
    return prefill == engine


def _table(value: Any, *keys: str) -> Table:
    """Return the mapping below these keys, which is empty if it is absent."""
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise BadInput(f"found a {type(value).__name__} where a recipe has a mapping; correct it")
    return _table(value.get(keys[0]), *keys[1:]) if keys else value


def _server(recipe: Table, side: str) -> Server:
    role = recipe["roles"][side]
    given = _table(role, "args") | _flags_in(role.get("extra_args") or [])
    flags = {str(name).replace("_", "-"): value for name, value in given.items()}
    variables = _table(role, "env") | _table(recipe, "environment")
    connector = flags.pop("connector", None) or role["engine"].get("connector", "nixl")
    names = [_table(recipe, "model").get("path"), flags.get("served-model-name")]
    return Server(
        side=side,
        model=" ".join(str(name) for name in names if name),
        flags=flags,
        environment={str(name): str(value) for name, value in variables.items()},
        connector=connector,
    )


def _flags_in(words: Any) -> Table:
    """Return the values of each flag in a list of command-line words."""
    if not isinstance(words, list):
        raise BadInput("extra_args is not a list; correct it")
    flags: Table = {}
    values: list[str] = []
    for word in map(str, words):
        if word.startswith("--"):
            name, *values = word.removeprefix("--").split("=", 1)
            flags[name] = values
        else:
            values.append(word)
    return {
        name: values[0] if len(values) == 1 else values or True for name, values in flags.items()
    }


def _variants(document: Table) -> list[Table]:
    """Return the recipes of a file, which consists of a ``base`` and any overrides."""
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
