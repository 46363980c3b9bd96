"""An adapter's table declares the internals of its engine that it touches, and no others.

The engines' objects have no types here, so this goes by names. A name that the adapter looks up by
a string, imports or patches must be declared: a renaming of those can be silent. A plain attribute
must be declared unless kvpoll, Python or torch has one of the same name.
"""

import ast
import asyncio
import builtins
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


def table_of(engine, monkeypatch):
    monkeypatch.setattr(sglang_releases, "_has_stage_store", lambda: True)
    if engine == "vllm":
        return vllm_releases.INTERNALS
    # Which of these an installed release has decides whether the table lists it.
    with monkeypatch.context() as newest:
        newest.setattr(sglang_releases, "_newer_or", lambda newer, older: f"{newer}|{older}")
        return sglang_releases._internals.__wrapped__()[0]


def declared_names(engine, monkeypatch):
    """Return every word of the names in an adapter's table."""
    table = table_of(engine, monkeypatch)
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
    table = table_of(engine, monkeypatch)
    optional = {*table.harmless, *(each for part in table.features for each in part.purposes)}
    assert optional < table.uses.keys()
    assert {"comparing the weights", "following updates of the weights"} <= (
        table.uses.keys() - optional
    )


def full_names(table, part, purposes):
    """Return the names that a table or one of its features lists, as "module.Class.member"."""
    members = [*part.members, *(name for names in part.if_present.values() for name in names)]
    names = {name.replace(":", ".") for each in members for name in each.split("|")}
    for row in (row for purpose in purposes for row in table.uses[purpose]):
        owner = f"{table.package}.{row.owner.replace(':', '.')}"
        names.update(f"{owner}.{name}" for name in row.names.split())
    return names


def running_code(engine):
    """Return the statements of an adapter, and of what both share, without tables and types."""
    folders = (ADAPTERS, ADAPTERS / "weights", ADAPTERS / engine)
    statements = []
    for path in (path for folder in folders for path in folder.glob("*.py")):
        for node in ast.parse(path.read_bytes()).body:
            defined = getattr(node, "name", None) or ast.unparse(getattr(node, "target", node))
            is_table = path.stem in ("used_names", "signatures") or (
                path.stem == "releases" and re.search(r"_features$|^[A-Z_]+$", defined)
            )
            is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
            if defined in ("SHARDING", "DRAFT_METHODS") or not (is_table or is_for_types):
                statements.append(node)
    return statements


def used_names(statements):
    """Return the names that some code uses, and those whose presence it only tests."""
    nodes = [node for statement in statements for node in ast.walk(statement)]
    tested = [node.args[1] for node in nodes if is_lookup(node) and node.func.id == "hasattr"]
    used = set()
    for node in nodes:
        match node:
            case ast.Attribute(attr=name) | ast.keyword(arg=name) | ast.alias(name=name):
                used.add(name)
            case ast.FunctionDef(name=name):  # It may override one of the engine's.
                used.add(name)
            case ast.Constant(str(text)) if " " not in text and node not in tested:
                used.update(re.findall(r"\w+", text))
    return used, {getattr(node, "value", None) for node in tested}


@pytest.mark.parametrize("engine", ["vllm", "sglang"])
def test_no_server_is_refused_for_a_name_that_the_adapter_does_not_use(engine, monkeypatch):
    """A name that is only a sign of a layout may refuse just the servers with that layout."""
    table = table_of(engine, monkeypatch)
    used, tested = used_names(running_code(engine))
    optional = {*table.harmless, *(each for part in table.features for each in part.purposes)}
    for_all = full_names(table, table, table.uses.keys() - optional)
    for_some = set()
    for feature in table.features:
        if feature.remedy:
            for_some |= full_names(table, feature, feature.purposes)
    unused = [name for name in for_all if name.rpartition(".")[2] not in used]
    unused += [name for name in for_some if name.rpartition(".")[2] not in used | tested]
    assert unused == []


def test_a_name_that_is_only_tested_or_described_is_not_used():
    source = """
def waits(queue):
    'It has _described.'
    return hasattr(queue, "_marker") and queue.read(by_name=getattr(queue, "looked_up"))
"""
    used, tested = used_names(ast.parse(source).body)
    assert (used, tested) == ({"waits", "read", "by_name", "looked_up"}, {"_marker"})


WITHOUT_SIGNATURE = {
    # Attributes and classes, and a function that SGLang assigns.
    "sampling_params", "skip_reading_prefix_cache", "prefix_cache_hit_limit", "has_failed_kv_load",
    "router", "EngineCoreOutput", "LogitsProcessors", "RequestError", "TransferBackend", "AbortReq",
    "KVTransferError", "KVTransferMetric", "PPConsensusStore", "add_disagg_transfer_backend_choices",
    # Each model has its own.
    "load_weights",
    # The adapters have functions of the same names.
    "method", "remaining_window_tokens", "is_idle", "selector",
}  # fmt: skip


@pytest.mark.parametrize(("engine", "patches"), [("vllm", vllm_patches), ("sglang", sglang_hooks)])
def test_each_function_that_is_patched_or_given_arguments_has_a_signature(
    engine, patches, monkeypatch
):
    table = table_of(engine, monkeypatch)
    listed = full_names(table, table, table.uses) | {
        name.replace(":", ".") for name in table.imports()
    }
    features = list(table.features)
    if engine == "sglang":
        features += [sglang_releases.RUST_SAMPLES, sglang_releases.RUST_ABORTS]
        listed.update(f"sglang.srt.{name}" for name in sglang_releases.PLUGIN_MEMBERS)
    for feature in features:
        listed |= full_names(table, feature, ())
    headers = {header for each in table.signatures.values() for header in each}
    checked = {header for name in listed for header in table.signatures_of(name)}
    assert headers == checked, "a signature counts only for a name that is listed"

    relied_on = {
        target.rpartition(".")[2]
        for row in patches.PATCHES.rows
        for target in row.targets
        if row.when != watch.VARIABLE
    }
    for node in (node for statement in running_code(engine) for node in ast.walk(statement)):
        if isinstance(node, ast.Call) and (node.args or node.keywords):
            name = getattr(node.func, "attr", None) or getattr(node.func, "id", "")
            if name not in own_attributes() and name not in dir(builtins):
                relied_on.add(name)
    relied_on &= {name.rpartition(".")[2] for name in listed}
    lacking = relied_on - {header.partition("(")[0] for header in headers}
    assert lacking - WITHOUT_SIGNATURE == set(), f"add them to {engine}/signatures.py"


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
