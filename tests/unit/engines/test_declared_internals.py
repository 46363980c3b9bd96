"""An adapter touches no internal of its engine that its table does not declare.

The engines' objects have no types here, so this goes by names. A name that the adapter looks up by
a string, imports or patches must be declared: a renaming of those can be silent. A plain attribute
must be declared unless kvpoll, Python or torch has one of the same name.
"""

import ast
import asyncio
import collections
import concurrent.futures
import contextlib
import functools
import inspect
import logging
import os
import re
import threading
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from kvpoll.engines import uses, watch
from kvpoll.engines.sglang import hooks as sglang_hooks
from kvpoll.engines.sglang import releases as sglang_releases
from kvpoll.engines.vllm import patches as vllm_patches
from kvpoll.engines.vllm import releases as vllm_releases

ROOT = Path(__file__).resolve().parents[3]
ADAPTERS = ROOT / "src/kvpoll/engines"

LIBRARY_TYPES = (
    str, bytes, list, dict, set, Path, re.Pattern, os.stat_result, collections.deque, contextlib.ExitStack,
    logging.Logger, threading.Timer, threading.Event, threading.Semaphore, asyncio.Future, asyncio.Queue,
    concurrent.futures.Executor, inspect.Signature, torch.Tensor, torch.dtype, torch.nn.Module, torch.cuda.Event,
    torch.cuda.Stream, torch.cuda,
)  # fmt: skip

OF_OTHER_LIBRARIES = {
    "_make", "cache_clear", "co_names", "co_varnames", "f_locals", "fileno", "from_address", "handlers", "is_integer",
    "tobytes", "to_dict", "load_file", "JSONResponse", "add_middleware", "add_route", "NixlConnectorProtocol",
    "maybe_run_restore_standby_mode", "pack", "unpack", "arguments", "bit_length", "default", "default_factory",
    "getrandbits",
}  # fmt: skip
"""Further attributes of Python, NumPy, transformers, safetensors, FastAPI and Dynamo."""

NOT_LOOKED_UP_IN_THE_ENGINE = {
    "modules",
    "num_hidden_layers",
    "rows",
    "the call stack",
    "value",
    "user_middleware",
    "KV_CONNECTOR_PROTOCOLS",
    "iter_content",
}
"""Names that belong to torch, transformers, kvpoll, Python, FastAPI, Dynamo and requests."""

COMPUTED_LOOKUPS = {
    "vllm": {
        "__init__.__getattr__": None,
        "connector._read_options": None,
        "heads._of_modules": None,
        "health.__getattr__": None,
        "internals.check_hooks": None,
        "patches.find": None,
        "patches.having": None,
        "prompts._placeholder_tokens": None,
        "refusals.patch_api": "ADD_MIDDLEWARE",
        "scheduler.defer": "READS_EXTERNAL_KV",
        "token_rules.obstacle": "OBSTACLE_BY_PARAMETER",
        "token_samplers._replaced": None,
        "weights.__init__": "FOLLOWED",
        "weights._in_worker": None,
    },
    "sglang": {
        "caches._attention": None,
        "caches._state_addresses": "STATE_GETTERS",
        "endings.leg_of": "FIELDS",
        "releases.http_workers_app": None,
        "releases.unsupported": "SHARDING",
        "samples._repeat_prompts": None,  # It reads whatever fields the request has.
        "timeouts._variable": None,
    },
}
"""The functions that pass a variable to ``getattr`` or ``hasattr``, each with the constant that has
its values. None stands for a function that has them itself, or that looks into something other than
the engine.
"""


def declared_names(engine, monkeypatch):
    """Return every word of the names in an adapter's table."""
    monkeypatch.setattr(sglang_releases, "_has_stage_store", lambda: True)
    table = (
        vllm_releases.INTERNALS if engine == "vllm" else sglang_releases._internals.__wrapped__()[0]
    )
    names = list(table.imports())
    if engine == "sglang":
        names += sglang_releases.PLUGIN_MEMBERS
    for part in (table, *table.features):
        names += part.members
        names += [name for members in part.if_present.values() for name in members]
    names += [f"{row.owner} {row.names}" for rows in table.uses.values() for row in rows]
    return set(re.findall(r"\w+", " ".join(names)))


@functools.cache
def own_attributes():
    """Return the attributes that the classes of kvpoll and of its libraries have."""
    found = {name for kind in LIBRARY_TYPES for name in dir(kind)} | OF_OTHER_LIBRARIES
    for folder in (ADAPTERS, ROOT / "runtime", ROOT / "spec", ROOT / "statemachine"):
        for path in folder.rglob("*.py"):
            source = path.read_text()
            for class_name in re.findall(r"\nclass (\w+)", source):
                found.update(*uses._defined_names.__wrapped__(source, class_name))
            found.update(re.findall(r"self\.(\w+)", source))
    return found


def is_lookup(node):
    return isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr")


def touched_names(source, engine):
    """Return the names in a file that must be the engine's."""
    nodes = list(ast.walk(ast.parse(source)))
    # Imports for annotations never run, so a release that lacks their names still works.
    never_run = [
        statement
        for node in nodes
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        for statement in node.body
    ]
    found = set()
    imported_elsewhere = set()
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == engine:
            if node not in never_run:
                found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            imported_elsewhere.update(alias.asname or alias.name for alias in node.names)
    for node in nodes:
        if is_lookup(node) and isinstance(node.args[1], ast.Constant):
            found.add(node.args[1].value)
        elif isinstance(node, ast.Attribute) and node.attr not in own_attributes():
            is_of_other_module = (
                re.fullmatch(r"(\w+)[\w.]*|.*", ast.unparse(node.value))[1] in imported_elsewhere
            )
            if not is_of_other_module:
                found.add(node.attr)
    return found


def computed_lookups(source):
    """Return the functions of a file that look up a name which is not a literal."""
    functions = [
        node
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    return {
        function.name
        for function in functions
        if any(
            is_lookup(node) and not isinstance(node.args[1], ast.Constant)
            for node in ast.walk(function)
        )
    }


def values_of(constant, sources):
    """Return the strings in a constant of an adapter. Most of its modules cannot be imported
    without the engine.
    """
    [source] = [each for each in sources if f"\n{constant}: Final" in each]
    assignments = [node for node in ast.parse(source).body if isinstance(node, ast.AnnAssign)]
    [value] = [ast.literal_eval(node.value) for node in assignments if node.target.id == constant]
    return {value} if isinstance(value, str) else set(value)


@pytest.mark.parametrize(("engine", "patches"), [("vllm", vllm_patches), ("sglang", sglang_hooks)])
def test_every_internal_that_an_adapter_touches_is_declared(engine, patches, monkeypatch):
    sources = {path.stem: path.read_text() for path in (ADAPTERS / engine).glob("*.py")}
    # Without one of its internals, the watcher turns itself off. That must not refuse the adapter.
    touched = {
        target.rpartition(".")[2]
        for row in patches.PATCHES.rows
        for target in row.targets
        if "*" not in target and row.when != watch.VARIABLE
    }
    computed = set()
    for module, source in sources.items():
        touched |= touched_names(source, engine)
        computed |= {f"{module}.{function}" for function in computed_lookups(source)}
    if engine == "vllm":  # the check of the connector's hooks lets these be absent
        touched |= vllm_releases.NEWER_HOOKS | vllm_releases.DISPENSABLE_HOOKS
    for constant in filter(None, COMPUTED_LOOKUPS[engine].values()):
        touched |= values_of(constant, sources.values())

    undeclared = touched - declared_names(engine, monkeypatch) - NOT_LOOKED_UP_IN_THE_ENGINE
    undeclared = {name for name in undeclared if not name.startswith(("kvpoll_", "__"))}
    assert not undeclared, f"add {sorted(undeclared)} to {engine}/used_names.py"
    assert computed == COMPUTED_LOOKUPS[engine].keys(), (
        "declare the names that a new function looks up, and list it here"
    )


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_no_server_starts_without_the_names_that_guard_the_weights(engine, monkeypatch):
    monkeypatch.setattr(sglang_releases, "_has_stage_store", lambda: True)
    table = (
        vllm_releases.INTERNALS if engine == "vllm" else sglang_releases._internals.__wrapped__()[0]
    )
    optional = {*table.harmless, *(each for part in table.features for each in part.purposes)}
    assert optional < table.uses.keys()
    assert {"comparing the weights", "following updates of the weights"} <= (
        table.uses.keys() - optional
    )


def test_each_way_to_touch_an_internal_is_seen():
    source = """
import time

if TYPE_CHECKING:
    from vllm.v1 import OnlyAType

def work_around(scheduler, name):
    from vllm.v1 import Imported
    getattr(scheduler, "queue", None)
    scheduler._parked.append(time.monotonic_ns())
    return hasattr(scheduler, name)
"""
    assert touched_names(source, "vllm") == {"Imported", "queue", "_parked"}
    assert computed_lookups(source) == {"work_around"}
